"""The step ledger: decisions, snapshots, and late, duplicate or lost reports."""

from __future__ import annotations

import random

import pytest

from p2pnet.base.core import Tick
from p2pnet.hops.timings import STEP_STALL_S
from p2pnet.orchestrator.training.step_ledger import (
    Decide,
    Effect,
    EndOfData,
    Event,
    Finished,
    NotFinite,
    Reported,
    Saved,
    Snapshot,
    SnapshotWanted,
    Stalled,
    StepLedger,
    Unsaved,
)

VNODES = ("fc1", "out", "loss")


def ledger(cut_every: int = 2, term: int = 3, step: int = 4) -> StepLedger:
    return StepLedger(vnodes=VNODES, term=term, step=step, cut_every=cut_every)


def feed(core: StepLedger, *events: Event, now: float = 0.0) -> list[Effect]:
    effects: list[Effect] = []
    for event in events:
        effects += core.handle(event, now)
        core.check()
    return effects


def held(step: int, term: int = 3, loss: float = 0.5) -> list[Event]:
    return [
        Reported((v,), term, step, loss, samples=8) if v == "loss" else Reported((v,), term, step)
        for v in VNODES
    ]


def test_a_step_is_decided_when_the_last_vnode_reports() -> None:
    core = ledger()
    reports = held(5)
    assert feed(core, *reports[:2]) == []
    assert feed(core, reports[2]) == [Decide(5, 0.5, 0, 8)]


def test_periodic_snapshot_holds_back_the_next_decision() -> None:
    core = ledger(cut_every=2)
    feed(core, *held(5))
    assert feed(core, *held(6)) == [Decide(6, 0.5, 0, 8), Snapshot(Decide(6, 0.5, 0, 8))]
    assert feed(core, *held(7)) == []  # computed, but state 6 is not stored yet
    assert feed(core, Saved(6)) == [Decide(7, 0.5, 0, 8)]
    assert core.saved == 6


def test_steps_continue_during_a_snapshot_until_a_host_might_drop_it() -> None:
    core = ledger(cut_every=3)
    core.keeps_states = True

    def kept(step: int) -> Event:
        return Reported(VNODES, 3, step, 0.5, samples=8)

    snapshot = [Decide(6, 0.5, 0, 8), Snapshot(Decide(6, 0.5, 0, 8))]
    assert feed(core, kept(5), kept(6))[1:] == snapshot
    assert [effect.step for effect in feed(core, kept(7), kept(8))] == [7, 8]
    assert feed(core, kept(9)) == []
    assert [effect.step for effect in feed(core, Saved(6))] == [9, 9]
    assert feed(core, Saved(9), kept(10), SnapshotWanted())[1:] == [Snapshot(Decide(10, 0.5, 0, 8))]
    assert feed(core, kept(11)) == []  # hosts do not keep the states after step 10


def test_late_duplicate_and_foreign_reports_are_ignored() -> None:
    core = ledger()
    first = held(5)[0]
    stale = [Reported(("fc1",), 2, 5), Reported(("fc1",), 3, 4), Reported(("fc1",), 3, 7)]
    foreign = [Reported(("who",), 3, 5), Reported(("out", "who"), 3, 5), Reported((), 3, 5)]
    assert feed(core, first, first, *stale, *foreign, Saved(9)) == []
    assert feed(core, *held(5)[1:]) == [Decide(5, 0.5, 0, 8)]


def test_end_of_data_snapshots_the_decided_steps_once() -> None:
    core = ledger(cut_every=100)
    feed(core, *held(5))
    assert feed(core, EndOfData(5)) == [Snapshot(Decide(5, 0.5, 0, 8))]
    assert feed(core, Saved(5)) == [Finished(5)]
    assert feed(core, EndOfData(5), Saved(5)) == []


def test_end_of_data_waits_for_steps_that_must_be_repeated() -> None:
    core = ledger(cut_every=100)
    assert feed(core, EndOfData(6)) == []
    assert feed(core, *held(5)) == [Decide(5, 0.5, 0, 8)]
    assert feed(core, *held(6)) == [Decide(6, 0.5, 0, 8), Snapshot(Decide(6, 0.5, 0, 8))]
    assert feed(core, Saved(6)) == [Finished(6)]


def test_end_of_data_at_a_snapshot_finishes_immediately() -> None:
    assert feed(ledger(), EndOfData(4)) == [Finished(4)]


def test_stall_names_the_missing_vnodes_and_is_reported_once() -> None:
    core = ledger()
    feed(core, held(5)[0], now=1.0)
    assert core.deadline() == 1.0 + STEP_STALL_S
    assert feed(core, Tick(), now=5.0) == []
    assert feed(core, Tick(), now=1.0 + STEP_STALL_S) == [Stalled(5, ("out", "loss"))]
    assert feed(core, Tick(), now=2.0 + STEP_STALL_S) == []


def test_requested_snapshot_is_taken_once_there_is_something_to_store() -> None:
    core = ledger(cut_every=100)
    assert feed(core, SnapshotWanted()) == []
    assert feed(core, *held(5)) == [Decide(5, 0.5, 0, 8), Snapshot(Decide(5, 0.5, 0, 8))]
    feed(core, Saved(5))
    assert feed(core, *held(6)) == [Decide(6, 0.5, 0, 8)]  # one request, one snapshot
    assert feed(core, SnapshotWanted()) == [Snapshot(Decide(6, 0.5, 0, 8))]


def test_nothing_is_decided_after_the_last_snapshot() -> None:
    core = ledger(cut_every=100)
    feed(core, *held(5))
    assert feed(core, SnapshotWanted(last=True)) == [Snapshot(Decide(5, 0.5, 0, 8))]
    assert feed(core, *held(6), Saved(5)) == []
    assert core.decided == 5
    assert feed(core, Tick(), now=10 * STEP_STALL_S) == []  # and no stall is reported


@pytest.mark.parametrize("seed", range(20))
def test_any_order_with_duplicates_decides_each_step_once_in_order(seed: int) -> None:
    rng = random.Random(seed)
    core = ledger(cut_every=3, step=0)
    decided: list[int] = []
    step = 0
    waiting: list[Event] = []
    while len(decided) < 12:
        if not waiting:
            step += 1
            waiting = held(step) * 2
            rng.shuffle(waiting)
        for effect in feed(core, waiting.pop()):
            if isinstance(effect, Decide):
                decided.append(effect.step)
            elif isinstance(effect, Snapshot):
                feed(core, Saved(effect.step))
    assert decided == list(range(1, 13))


# Several steps in flight, and reports for whole hosts


def whole(step: int, squares: tuple[float, ...] = ()) -> Reported:
    """A report from one host that has all VNodes."""
    return Reported(VNODES, 3, step, loss=0.5, samples=8, squares=squares)


def test_host_report_counts_for_all_of_its_vnodes_or_none() -> None:
    core = ledger()
    assert feed(core, Reported(("fc1", "out"), 3, 5)) == []
    assert feed(core, Reported(("out", "loss"), 3, 5)) == []  # one of them is reported already
    assert feed(core, Reported(("loss",), 3, 5, loss=0.5, samples=8)) == [Decide(5, 0.5, 0, 8)]


def test_steps_are_decided_in_order_however_they_are_reported() -> None:
    core = StepLedger(VNODES, 3, 4, cut_every=100, window=3)
    assert feed(core, whole(6), whole(7), whole(8)) == []  # 8 is outside of the window
    decided = feed(core, whole(5))
    assert [effect.step for effect in decided if isinstance(effect, Decide)] == [5, 6, 7]
    assert feed(core, whole(6), whole(8)) == [Decide(8, 0.5, 0, 8)]


def test_total_norm_does_not_depend_on_the_order_of_reports() -> None:
    squares = {"fc1": (1e16, 1.0), "out": (1.0,), "loss": (1.0, 1.0)}
    found = []
    for order in (VNODES, VNODES[::-1]):
        core = StepLedger(VNODES, 3, 4, 100, clips=True, norms_kept=2)
        reports = [Reported((v,), 3, 5, squares=squares[v]) for v in order]
        [decided] = feed(core, *reports)
        assert isinstance(decided, Decide)
        found.append(decided.norm)
    assert found == [(1e16 + 4) ** 0.5] * 2
    assert core.norms == (found[0],)
    feed(core, whole(6, (4.0,)), whole(7, (9.0,)))
    assert core.norms == (2.0, 3.0)  # newest last, and only as many as needed


@pytest.mark.parametrize("square", ["inf", "nan", "-1", "1e308"])
def test_step_without_a_finite_norm_is_never_decided(square: str) -> None:
    core = StepLedger(VNODES, 3, 4, 100, window=3, clips=True)
    assert feed(core, whole(6, (1.0,)), whole(5, (float(square),) * 3)) == [NotFinite(5)]
    assert core.decided == 4
    assert core.norms == ()
    assert feed(core, whole(5, (1.0,)), whole(6, (1.0,))) == []  # nor is any later step


def test_failed_snapshot_does_not_finish_the_run() -> None:
    core = ledger(cut_every=2)
    feed(core, *held(5), *held(6))
    assert feed(core, Unsaved(6)) == []
    decided = [e.step for e in feed(core, *held(7), *held(8)) if isinstance(e, Decide)]
    assert decided == [7, 8]  # steps continue, with no snapshot until one is requested
    assert feed(core, EndOfData(8)) == []
    assert feed(core, SnapshotWanted()) == [Snapshot(Decide(8, 0.5, 0, 8))]
    assert feed(core, Saved(8)) == [Finished(8)]


# Networks that do not wait for decisions


class Vnode:
    """A `local` VNode that runs ahead as far as it may, and keeps its last two snapshots."""

    def __init__(self, cut_every: int, window: int) -> None:
        self.cut_every, self.window = cut_every, window
        self.step = 0
        self.snapshots: list[int] = []

    def run(self, decided: int) -> None:
        while self.step < decided + self.window:
            self.step += 1
            if self.step % self.cut_every == 0:
                self.snapshots = [*self.snapshots, self.step][-2:]


@pytest.mark.parametrize("cut_every", [1, 2, 5, 32, 100])
@pytest.mark.parametrize("lag", [0, 3, 40])
def test_no_local_vnode_drops_the_state_that_is_being_stored(cut_every: int, lag: int) -> None:
    window = min(32, cut_every)
    core = StepLedger(VNODES, 3, 0, cut_every, window=window, local=True)
    vnode = Vnode(cut_every, window)
    storing: list[tuple[int, int]] = []  # (until which round, step)
    reported = 0
    snapshots = []
    for now in range(600):
        vnode.run(core.decided)  # the fastest VNode learns each decision immediately
        effects: list[Effect] = []
        if reported < min(vnode.step, core.decided + window):
            reported += 1
            effects += feed(core, whole(reported))
        for due in [due for due in storing if due[0] <= now]:
            storing.remove(due)
            assert due[1] in vnode.snapshots
            effects += feed(core, Saved(due[1]))
        for effect in effects:
            if isinstance(effect, Snapshot):
                assert effect.step % cut_every == 0
                snapshots.append(effect.step)
                storing.append((now + lag, effect.step))
    assert snapshots[:2] == [cut_every, 2 * cut_every]
    assert core.decided > 8


def test_requested_local_snapshot_waits_for_a_periodic_step() -> None:
    core = StepLedger(VNODES, 3, 0, 3, window=3, local=True)
    feed(core, whole(1))
    assert feed(core, SnapshotWanted(last=True)) == []
    decided = feed(core, whole(2), whole(3), whole(4))
    assert [effect.step for effect in decided] == [2, 3, 3]
    assert isinstance(decided[-1], Snapshot)
    assert feed(core, Saved(3)) == []  # step 4 is no longer decided


def test_last_step_of_a_local_network_is_always_stored() -> None:
    core = StepLedger(VNODES, 3, 0, 3, window=3, local=True)
    feed(core, *(whole(step) for step in (1, 2, 3)), Saved(3), whole(4))
    assert feed(core, EndOfData(4)) == [Snapshot(Decide(4, 0.5, 0, 8))]
    assert feed(core, Saved(4)) == [Finished(4)]
