"""R32: honest volunteers are never penalized, however slow, paused, different or outdated.

The shipped controller runs among modelled workers: see `year_community` and `year_workers`.
That leaves out arithmetic, transfers, Paxos, gossip, the DHT, datasets and releases. A year of
those would take days to simulate, so one job runs in the simulator of R33.

Short form: 9 volunteers for 6 days with four jobs; one machine joins 4 others. Full form: 50
volunteers for a year; machines of each kind join 1, 4 and 16 others.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import pytest
from real_size_jobs import MODELS, Job, setup_of
from scale import SCALE
from year_story import SLOWER_MAX, Calendar, Year, job_seconds

from benchmarks.community.swarm import Computer
from p2pnet.graph.settings import ALL, SOME
from p2pnet.log import compaction, history, loss_curve
from p2pnet.rounds.community.orchestrator import verification
from p2pnet.rounds.community.orchestrator.backoff import Backoff, Backoffs
from p2pnet.rounds.community.orchestrator.compatibility import Compatibility
from p2pnet.rounds.community.orchestrator.results import Result
from p2pnet.rounds.community.orchestrator.verification_queue import (
    VerificationQueue,
)
from p2pnet.rounds.community.orchestrator.verification_task import (
    Outcome,
    Task,
)
from p2pnet.rounds.orchestrator import job_timeline
from p2pnet.sim.scenario import Report

Figure = Callable[[str], None]

SHORT = Calendar(
    volunteers=9, days=6, week=1, steps=120, long_job=(2, 4.5), upgrades=(1, 3), faulty=(2.2, 2.7)
)


def short_year(monkeypatch: pytest.MonkeyPatch, check: str = ALL) -> Report:
    """Its log and its timeline reach their limits within days."""
    monkeypatch.setattr(compaction, "ENTRIES_MAX", 20)
    monkeypatch.setattr(history, "JOURNALS_MAX", 10)
    monkeypatch.setattr(loss_curve, "LOSSES_MAX", 4)
    monkeypatch.setattr(job_timeline, "SPANS_KEPT", 100)
    return Year(SHORT, seed=0, check=check).play()


@pytest.mark.more
@pytest.mark.parametrize("check", [ALL, pytest.param(SOME, marks=pytest.mark.release)])
def test_r32(check: str, monkeypatch: pytest.MonkeyPatch, figure: Figure) -> None:
    report = (
        Year(Calendar(), seed=0, check=check).play()
        if SCALE.as_written
        else short_year(monkeypatch, check)
    )
    figure("\n".join(f"{name}: {value}" for name, value in report.figures.items()))
    assert not report.failures, "\n".join(report.failures)


@pytest.mark.release
def test_r32_with_transfers_paxos_and_a_release() -> None:
    """Speeds differ tenfold, and some machine stalls about every fourth round."""
    speeds = (1.0, 1.0, 1.0, 2.0, 1.0, 1.0, 0.5, 0.2)
    computers = [Computer(speedup=speed) for speed in speeds]
    job = Job(setup_of(MODELS["135M-adapter"], computers, trusted=3), [Computer()], stalls=12)
    assert job.play().failures == []


def joining_s(others: int, *joining: float, pauses: bool = False) -> float:
    """A job's time with some fast machines, and perhaps one more."""
    steps = 500 + 125 * others  # some 40 rounds
    return job_seconds([*[10.0] * others, *joining], steps, 0, last_pauses=pauses)


@pytest.mark.more
@pytest.mark.parametrize("others", [1, 4, 16] if SCALE.as_written else [4])
def test_r32_joining(others: int, figure: Figure) -> None:
    before_s, kinds = joining_s(others), ((1, True), (1, False), (10, True))
    times = [
        joining_s(others, speed, pauses=pauses) / before_s
        for speed, pauses in (kinds if SCALE.as_written else kinds[:1])
    ]
    figure(f"the job takes {', '.join(f'{each:.3f}' for each in times)} times as long")
    assert max(times) <= SLOWER_MAX


@pytest.mark.more
@pytest.mark.parametrize("seed", [2, 3])
@pytest.mark.ci_cases("3")
def test_a_slow_newcomer_that_is_first_drawn_as_a_verifier(seed: int) -> None:
    before_s = job_seconds([10.0] * 4, 1000, seed, last_pauses=False)
    assert job_seconds([*[10.0] * 4, 1], 1000, seed, last_pauses=True) <= SLOWER_MAX * before_s


def test_r32_mutant_that_waits_for_slow_verifiers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verification, "REPLAY_LIMIT", math.inf)
    assert joining_s(4, 1, pauses=True) > SLOWER_MAX * joining_s(4)


def test_r32_mutant_that_never_forgives_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Either defence alone keeps the backoffs short for a few days."""
    monkeypatch.setattr(Backoffs, "interrupted", Backoffs.missed)
    monkeypatch.setattr(Backoff, "forgive", lambda *_: None)
    failures = short_year(monkeypatch).failures
    assert any("is suspended" in each for each in failures), failures


def bit_for_bit(self: Task, result: Result, reference: Result) -> Outcome:
    return Outcome.NEAR if result.digest == reference.digest else Outcome.FAR


# By defence: the failure without it, and what replaces which method.
MUTANTS: dict[str, tuple[str, type, str, Any]] = {
    "a second opinion": ("is quarantined", VerificationQueue, "_may_be_second", lambda *_: False),
    "new software needs a trial": ("work counts", Compatibility, "build", lambda *_: ("", "")),
    "a tolerance for other CPUs": ("is suspended", Task, "outcome", bit_for_bit),
    "logs are compacted": ("the log, kB grows", history.History, "is_long", False),
}


@pytest.mark.parametrize("defence", MUTANTS)
def test_r32_mutant(defence: str, monkeypatch: pytest.MonkeyPatch) -> None:
    failure, *replaced = MUTANTS[defence]
    monkeypatch.setattr(*replaced)
    failures = short_year(monkeypatch).failures
    assert any(failure in each for each in failures), failures
