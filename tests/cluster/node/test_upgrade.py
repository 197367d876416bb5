"""A node whose files are replaced while it runs, as by pip or `git pull`."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from swarm import COMMAND, START_S, Node, Result, Swarm, run, until

import p2pnet

pytestmark = pytest.mark.more


@dataclass
class Installation:
    """A node that runs from a copy of the package in the directory `site`."""

    site: Path
    swarm: Swarm
    node: Node

    def cli(self, *args: str) -> Result:
        command = [*COMMAND, *args, "--data-dir", str(self.node.data_dir)]
        return run(command, self.swarm.env)


@pytest.fixture
def installed(tmp_path: Path) -> Iterator[Installation]:
    site = tmp_path / "site"
    shutil.copytree(Path(p2pnet.__file__).parent, site / "p2pnet")
    with Swarm(tmp_path, cold=True) as swarm:
        swarm.env |= {"PYTHONPATH": str(site), "PYTHONSAFEPATH": "1"}
        yield Installation(site, swarm, swarm.join("--no-lan", "--no-port-mapping"))


def test_node_keeps_working_and_asks_for_a_restart(installed: Installation) -> None:
    node, package = installed.node, installed.site / "p2pnet"
    (package / "vnode" / "hosting" / "engine.py").write_text(
        "from p2pnet.errors import AddedLater\n"
    )
    (package / "vnode" / "training" / "component.py").unlink()
    assert len(node.client.submit("digits").train("digits:train", epochs=1)) == 1
    until(lambda: "p2pnet was updated" in node.process.err, START_S, "the node says so")
    output = installed.cli("doctor").out
    assert "! program: the local node runs another version of p2pnet" in output
    assert "errors:" not in output


def test_node_with_a_broken_library_stops_hosting(installed: Installation) -> None:
    node = installed.node
    (installed.site / "torch.py").write_text("raise ImportError('undefined symbol')\n")
    node.client.submit("digits")
    reason = node.process.next_event("paused")["reason"]
    assert "needs a restart (ImportError: undefined symbol)" in reason
    until(lambda: not node.client.members()[0]["capabilities"]["hosting"], START_S, "it pauses")
    assert reason in installed.cli("submit", "digits", "--name", "second").sentence()
    doctor = installed.cli("doctor")
    assert doctor.rc == 1
    assert f"✗ program: the local node has paused: {reason}" in doctor.out
    assert "the last: ImportError: undefined symbol" in doctor.out
