"""On Windows, a game on the node's card counts as load. The performance counters are mocked."""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from p2pnet.node import system_load
from p2pnet.platforms import system
from p2pnet.platforms.gpu_counters import GpuCounters

NODE, GAME, BROWSER = (os.getpid() + offset for offset in range(3))


def instance(pid: int, card: int = 1, engine: str = "0_engtype_3D") -> str:
    return f"pid_{pid}_luid_0x00000000_0x{card:08X}_phys_0_eng_{engine}"


@pytest.fixture
def pdh(monkeypatch: pytest.MonkeyPatch) -> Mock:
    module = Mock()
    monkeypatch.setitem(sys.modules, "win32pdh", module)
    monkeypatch.setitem(sys.modules, "pywintypes", SimpleNamespace(error=OSError))
    return module


@pytest.mark.parametrize(
    ("percentages", "load"),
    [
        ({instance(NODE): 95, "_Total": 95}, 0),
        ({instance(NODE): 50, instance(GAME): 45, instance(BROWSER): 5}, 0.5),
        ({instance(NODE): 0, instance(GAME, card=2): 90}, 0),
        ({instance(GAME): 30, instance(GAME, engine="2_engtype_Compute_0"): 60}, 0.6),
        ({instance(BROWSER, engine="3_engtype_VideoDecode"): 80}, 0),
    ],
    ids=["own training", "a game", "another card", "two engines", "a video"],
)
def test_only_other_programs_that_compute_on_the_nodes_card_count(
    pdh: Mock, monkeypatch: pytest.MonkeyPatch, percentages: dict[str, float], load: float
) -> None:
    monkeypatch.setattr(system, "NAME", "Windows")
    monkeypatch.setattr(system_load, "MeteredCheck", Mock())
    pdh.GetFormattedCounterArray.return_value = percentages
    monitor = system_load.MachineMonitor(list, "cuda:0")
    assert [monitor().gpu_busy, monitor().gpu_busy] == [0, load]


def test_missing_counters_are_reported_once_and_tried_again(
    pdh: Mock, caplog: pytest.LogCaptureFixture
) -> None:
    pdh.AddEnglishCounter.side_effect = [OSError("no such object"), OSError("no such object"), 1]
    pdh.GetFormattedCounterArray.return_value = {instance(GAME): 50}
    counters = GpuCounters()
    assert [counters.other_programs_load() for _ in range(4)] == [0, 0, 0, 0.5]
    assert caplog.text.count("no such object") == pdh.OpenQuery.call_count == 1
