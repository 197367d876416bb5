"""R28: 100 workers train in DiLoCo rounds, with one-hour sessions and a quarter of them offline.

In one test, a tenth of them turn faulty once verified: few of their updates are committed, and no
honest worker is quarantined.

Short form: 2 seeds of 6 hours. Full form: 50 seeds. The mutants assign equal shares, wait for every
worker, require every update, or verify nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest
from scale import parts

from p2pnet.rounds.planning import sample_shares
from p2pnet.rounds.swarm.round import (
    Effect,
    Event,
    Failed,
    OuterStepDone,
    Round,
)
from p2pnet.rounds.swarm.verification import RoundVerification
from p2pnet.sim.scenarios.diloco import SCENARIO

FAULTY_HOSTS = {"liars": 0.1}


@pytest.mark.parametrize("seeds", parts(10, as_written=50), ids=str)
@pytest.mark.more
def test_r28(seeds: range, figure: Callable[[str], None]) -> None:
    reports = [SCENARIO.play(100, seed) for seed in seeds]
    assert [failure for report in reports for failure in report.failures] == []
    figure(reports[0].text())


@pytest.mark.parametrize("seeds", parts(10, as_written=50), ids=str)
@pytest.mark.more
def test_r28_faulty_workers(seeds: range, figure: Callable[[str], None]) -> None:
    reports = [SCENARIO.play(100, seed, FAULTY_HOSTS) for seed in seeds]
    assert [failure for report in reports for failure in report.failures] == []
    figure(reports[0].text())


def test_r28_mutant_that_verifies_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RoundVerification, "sample", lambda *report: False)
    failures = SCENARIO.play(100, 0, FAULTY_HOSTS).failures
    assert any("committed updates are wrong" in failure for failure in failures), failures


def test_r28_mutant_that_divides_a_batch_equally(monkeypatch: pytest.MonkeyPatch) -> None:
    divide_batch = sample_shares.divide_batch

    def equal(size: int, speeds: Mapping[str, float], **more: int) -> dict[str, int]:
        return divide_batch(size, dict.fromkeys(speeds, 1.0), **more)

    monkeypatch.setattr(sample_shares, "divide_batch", equal)
    failures = SCENARIO.play(100, 0).failures
    assert any("a round takes" in failure for failure in failures), failures


def test_r28_mutant_that_waits_for_stragglers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pnet.rounds.swarm.round.STRAGGLER_PATIENCE", 1e6)
    failures = SCENARIO.play(100, 0).failures
    assert any("a round takes" in failure for failure in failures), failures


def test_r28_mutant_that_needs_every_update(monkeypatch: pytest.MonkeyPatch) -> None:
    handle = Round.handle

    def never_without(self: Round, event: Event, now: float) -> list[Effect]:
        if isinstance(event, OuterStepDone) and event.missing:
            event = Failed(event.peer, "lacks an update")
        return handle(self, event, now)

    monkeypatch.setattr(Round, "handle", never_without)
    failures = SCENARIO.play(100, 0).failures
    assert any("of the computed samples count" in failure for failure in failures), failures
