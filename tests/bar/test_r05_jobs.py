"""R5, jobs: training jobs finish in time under churn.

Short form: 20 nodes, a quarter of them with sessions of 40 s, for 90 s. Full form: 200 nodes, 20 %
with sessions of 10 min, for 2 h.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from p2pnet.orchestrator.leader_takeover_shell import LeaderTakeoverShell
from p2pnet.sim.scenarios.jobs import SCENARIO

SEED = 3
SHORT = {
    "duration_s": 90.0,
    "every_s": 20.0,
    "steps": 30.0,
    "churning": 0.25,
    "session_s": 40.0,
    "off_s": 20.0,
}
AS_WRITTEN = {
    "duration_s": 7200.0,
    "every_s": 120.0,
    "steps": 300.0,
    "churning": 0.2,
    "session_s": 600.0,
    "off_s": 60.0,
}


@pytest.mark.more
def test_r05_jobs(scale: Any, figure: Callable[[str], None]) -> None:
    nodes, options = (200, AS_WRITTEN) if scale.as_written else (20, SHORT)
    report = SCENARIO.play(nodes, SEED, options)
    figure(report.text())
    assert not report.failures, report.failures
    assert report.figures["sessions that ended"]
    assert float(report.figures["in twice its time"]) >= 0.99


def test_r05_mutant_without_successors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaderTakeoverShell, "_carry_out", lambda *_: None)
    options = {**SHORT, "duration_s": 30.0, "every_s": 5.0, "steps": 10.0, "churning": 0.8}
    report = SCENARIO.play(20, SEED, options)
    assert any("not done" in failure for failure in report.failures)
