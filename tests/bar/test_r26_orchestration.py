"""R26, orchestration and training: safety under random faults, and recovery after them.

Short form: 100 seeds of `p2pnet sim --scenario orchestration` (5 nodes, 5 s of faults), a dozen of
them repeated under another PYTHONHASHSEED. Full form: 10,000 seeds with up to 8 nodes and 12 s, and
500 with the real membership core. Each mutant is a core or shell without one defense; seeds run
until the checker catches it.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest
from many_seeds import failed, play, total
from scale import parts

from p2pnet.errors import RemoteError
from p2pnet.log import compaction
from p2pnet.log.history import History, check_entry
from p2pnet.orchestrator.training.step_ledger import StepLedger
from p2pnet.sim.scenarios.orchestration import SCENARIO
from p2pnet.training.feeder.feeder import Results
from p2pnet.training.feeder.feeder_events import Deliver, StepResult
from p2pnet.v1 import common_pb2
from p2pnet.vnode.hosting.tenancy_events import ReadLog
from p2pnet.vnode.hosting.tenancy_shell import Logs

REPLAYED = 6  # seeds per part, but at most half of them
SHORT = ["--nodes", "5", "--option", "storm_s=5", "--option", "steps=8"]
MUTANT_SEEDS_MAX = 60


@pytest.mark.parametrize("seeds", parts(100, as_written=10_000), ids=str)
@pytest.mark.more
def test_r26_orchestration(seeds: range, scale: Any, figure: Callable[[str], None]) -> None:
    options = [] if scale.as_written else SHORT
    reports = play("orchestration", seeds, options)
    again = play("orchestration", seeds[-min(REPLAYED, len(seeds) // 2) :], options, hash_seed=2)
    if scale.as_written and seeds[0] == 0:
        reports += play("orchestration", range(10_000, 10_500), ["--option", "gossip=1"])
    assert not failed(reports), failed(reports)
    traces = {report["seed"]: report["trace"] for report in reports}
    assert all(report["trace"] == traces[report["seed"]] for report in again)
    figure(
        f"{len(reports)} seeds, {total(reports, 'faults'):,.0f} faults, "
        f"{total(reports, 'claims'):,.0f} claims, {total(reports, 'commits'):,.0f} commits, "
        f"{total(reports, 'relocations'):,.0f} relocations, {total(reports, 'events'):,.0f} "
        f"events; done {max(r['figures']['done after s'] for r in reports):.0f} s after the last "
        "fault, at most"
    )
    assert total(reports, "claims") > 1.5 * len(reports), "hardly anything was taken over"


@pytest.mark.parametrize("seeds", parts(20, as_written=200), ids=str)
def test_r26_with_constant_log_compaction(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "ENTRIES_MAX", 4)
    options = {"storm_s": 4.0, "steps": 12.0}
    for seed in seeds:
        assert not SCENARIO.play(5, seed, options).failures, f"seed {seed}"


@pytest.mark.parametrize("seed", [10_061, 10_157])
def test_r26_with_real_membership_after_all_nodes_restarted(seed: int) -> None:
    assert SCENARIO.play(SCENARIO.nodes, seed, {"gossip": 1.0}).failures == []


def test_r26_does_not_depend_on_the_garbage_collector() -> None:
    """In this seed a feeder dies with a stream open, and only the server can keep its handler."""
    before = gc.get_threshold()
    gc.collect()
    gc.freeze()  # so that full collections are cheap, in later tests too
    gc.set_threshold(1000, 1, 1)
    try:
        assert SCENARIO.play(SCENARIO.nodes, 594).failures == []
    finally:
        gc.set_threshold(*before)


def _caught(options: dict[str, float] | None = None) -> str:
    """All failures of the first seed that fails."""
    for seed in range(MUTANT_SEEDS_MAX):
        report = SCENARIO.play(8, seed, {"recover_s": 60.0, **(options or {})})
        if report.failures:
            return "\n".join(report.failures)
    return "nothing"


def test_r26_mutant_host_that_does_not_verify_claims(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mutant trusts the caller that its claim is in the log."""

    read = Logs.read

    async def believe(logs: Logs, wanted: ReadLog) -> Sequence[common_pb2.Signed]:
        ahead = History(wanted.network_id)
        ahead.extend(await read(logs, replace(wanted, from_slot=1)))
        try:
            if wanted.claim is not None:
                check_entry(wanted.claim, ahead)
                ahead.add(wanted.claim)
        except RemoteError:
            pass
        return ahead.entries[wanted.from_slot - 1 :]

    monkeypatch.setattr(Logs, "read", believe)
    assert "which the log does not have" in _caught({"villains": 1.0})


def test_r26_mutant_ledger_that_decides_with_a_report_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    advance = StepLedger._advance

    def hasty(ledger: StepLedger, now: float) -> Any:
        held = ledger._held.get(ledger.decided + 1, {})
        for report in [report for report in held.values() if report.samples]:  # it has the loss
            for vnode in ledger.vnodes:
                held.setdefault(vnode, report)
        return advance(ledger, now)

    monkeypatch.setattr(StepLedger, "_advance", hasty)
    assert "so it cannot be decided" in _caught()


def test_r26_mutant_that_delivers_a_result_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    deliver = Results.deliver

    def again(results: Results, result: StepResult) -> None:
        if result.step == results.delivered:
            results._emit(Deliver(result))
        else:
            deliver(results, result)

    monkeypatch.setattr(Results, "deliver", again)
    assert "came after that of step" in _caught()
