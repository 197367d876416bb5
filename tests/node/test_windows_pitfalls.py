"""Windows's policies get the right advice, and its line endings make no other build."""

import pytest

from p2pnet.base import source_code
from p2pnet.inspection.doctor import of_reach
from p2pnet.node.torch_check import cannot_load
from p2pnet.platforms import system
from p2pnet.v1.control_pb2 import CheckReachReply


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ('[WinError 4551] Blockiert. Error loading "shm.dll"', "Smart App Control"),
        (
            "DLL load failed: An Application Control policy has blocked this file",
            "Smart App Control",
        ),
        ('[WinError 126] Error loading "c10.dll"', "Redistributable"),
    ],
)
def test_blocked_dll_is_told_from_a_missing_one(error, advice):
    assert advice in cannot_load(error)


@pytest.mark.parametrize("name", ["Windows", "Linux"])
def test_doctor_names_the_firewall_rule_only_on_windows(name, monkeypatch):
    monkeypatch.setattr(system, "NAME", name)
    finding, _ = of_reach(CheckReachReply(public=True, ports=[{"port": 4001, "tried": 2}]))
    assert ("wf.msc" in finding.advice) == (name == "Windows")


def test_build_ignores_line_endings():
    sources = b"a\n", b"a\r\n", b"b\n"
    unix, windows, other = (source_code._digest({"m": ("m.py", text)}) for text in sources)
    assert unix == windows != other
