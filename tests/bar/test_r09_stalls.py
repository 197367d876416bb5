"""R9, R10, R15: stalls, wrong clocks, and duplicated, late or replayed messages.

R9: 20 % of the machines, usually including the orchestrator, pause for 10 s. They drop reassigned
VNodes within 2 s of resuming (4 s if the old orchestrator resumes with them). R10: wall clocks that
are up to an hour off and jump, 2 % drift, and pauses that the clocks count (a suspended laptop).
R15: half of all messages are duplicated, half reordered, and half replayed up to 5 s later. Short
forms: 6 seeds each. Full forms: 50.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from many_seeds import failed, play, total
from scale import SCALE, parts

from p2pnet.log import history
from p2pnet.orchestrator.training.step_ledger import Reported, StepLedger
from p2pnet.sim.scenarios.orchestration import SCENARIO as ORCHESTRATION
from p2pnet.sim.scenarios.stalls import SCENARIO

CLOCKS = ["--option", "offset_s=3600", "--option", "drift=0.02"]
REPEATS = ["--option", "repeats=0.5", "--option", "share=0"]
SHORT = ["--option", "steps=20"]
SEEDS = pytest.mark.parametrize("seeds", parts(6, as_written=50), ids=str)
# The target is 2 s. If the old orchestrator resumes at the same moment, its heartbeats keep a host
# going until both learn of the new claim.
DROPPED_S = 4.0


def _play(seeds: range, options: list[str]) -> list[dict[str, Any]]:
    reports = play("stalls", seeds, options if SCALE.as_written else SHORT + options)
    assert not failed(reports), failed(reports)
    return reports


@SEEDS
@pytest.mark.more
def test_r09_resumed_hosts_drop_reassigned_vnodes(
    seeds: range, figure: Callable[[str], None]
) -> None:
    reports = _play(seeds, [])
    dropped_s = [
        report["figures"].get("woken and dropped after s, at most", 0) for report in reports
    ]
    figure(
        f"{len(reports)} seeds, {total(reports, 'claims'):.0f} claims; "
        f"{total(reports, 'woken that had to drop'):.0f} woken had lost VNodes and dropped them "
        f"after {max(dropped_s):.1f} s at most"
    )
    assert total(reports, "woken that had to drop")
    assert max(dropped_s) <= DROPPED_S


@SEEDS
@pytest.mark.more
def test_r10_clocks(seeds: range, figure: Callable[[str], None]) -> None:
    reports = _play(seeds, CLOCKS)
    figure(f"{len(reports)} seeds, {total(reports, 'commits'):.0f} commits, none stale")


@SEEDS
@pytest.mark.more
def test_r15_duplicates_and_replays(seeds: range, figure: Callable[[str], None]) -> None:
    reports = _play(seeds, REPEATS)
    figure(f"{len(reports)} seeds, {total(reports, 'events'):,.0f} events, golden digests")


def test_r09_mutant_log_that_accepts_stale_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "_void_commit", lambda *_: "")
    failures: list[str] = []
    for seed in range(20):
        failures += ORCHESTRATION.play(8, seed, {"villains": 1.0, "recover_s": 60.0}).failures
        if failures:
            break
    assert any("has a void entry" in failure for failure in failures)


def test_r15_mutant_that_mistakes_a_duplicate_report_for_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A ledger that ignores a report's step number decides steps that were never computed."""
    reported = StepLedger._reported

    def believes(ledger: StepLedger, report: Reported, now: float) -> Any:
        newest = replace(report, step=ledger.decided + 1, term=ledger.term)
        return reported(ledger, newest, now)

    monkeypatch.setattr(StepLedger, "_reported", believes)
    report = SCENARIO.play(10, 0, {"steps": 20.0, "repeats": 0.5, "share": 0.0})
    assert any("has the loss" in failure for failure in report.failures), report.failures
