"""R28: 100 homes with sessions of an hour, a quarter of them away, train in rounds.

With `liars` a tenth of them lies, once others have found them honest: few of their updates count,
and no honest home is condemned.

Short form: 6 hours of 2 seeds. As written: 50 seeds. One mutant gives all homes equal shares, one
waits for everybody, one can't do without an update that is gone, one believes everybody.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest
from scale import parts

from p2pnet.features.diloco import rounds
from p2pnet.features.diloco.verified_rounds import RoundVerification
from p2pnet.features.sim.scenarios.apart import SCENARIO

LIARS = {"liars": 0.1}


@pytest.mark.parametrize("seeds", parts(10, as_written=50), ids=str)
def test_r28(seeds: range, figure: Callable[[str], None]) -> None:
    reports = [SCENARIO.play(100, seed) for seed in seeds]
    assert [failure for report in reports for failure in report.failures] == []
    figure(reports[0].text())


@pytest.mark.parametrize("seeds", parts(10, as_written=50), ids=str)
def test_r28_liars(seeds: range, figure: Callable[[str], None]) -> None:
    reports = [SCENARIO.play(100, seed, LIARS) for seed in seeds]
    assert [failure for report in reports for failure in report.failures] == []
    figure(reports[0].text())


def test_r28_mutant_that_believes_everybody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RoundVerification, "made", lambda *unit: False)
    assert SCENARIO.play(100, 0, LIARS).failures


def test_r28_mutant_that_divides_a_batch_equally(monkeypatch: pytest.MonkeyPatch) -> None:
    divide_batch = rounds.divide_batch

    def equal(size: int, speeds: Mapping[str, float], **more: int) -> dict[str, int]:
        return divide_batch(size, dict.fromkeys(speeds, 1.0), **more)

    monkeypatch.setattr(rounds, "divide_batch", equal)
    assert SCENARIO.play(100, 0).failures


def test_r28_mutant_that_waits_for_everybody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "PATIENCE", 1e6)
    assert SCENARIO.play(100, 0).failures


def test_r28_mutant_that_needs_every_update(monkeypatch: pytest.MonkeyPatch) -> None:
    handle = rounds.Round.handle

    def never_without(self: rounds.Round, event: rounds.Event, now: float) -> list[rounds.Effect]:
        if isinstance(event, rounds.OuterStepDone) and event.missing:
            event = rounds.Failed(event.peer, "lacks an update")
        return handle(self, event, now)

    monkeypatch.setattr(rounds.Round, "handle", never_without)
    assert SCENARIO.play(100, 0).failures
