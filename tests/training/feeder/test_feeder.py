"""`FeederCore`: every event in every state, and long random schedules."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import TypeVar

import pytest

from p2pnet.base.core import Tick
from p2pnet.errors import RefusedError, RolledBackError, UnreachableError, UsageError
from p2pnet.hops.timings import FEEDER_STALL_S
from p2pnet.training.feeder import feeder as module
from p2pnet.training.feeder.feeder import RESULT_S, FeederCore
from p2pnet.training.feeder.feeder_events import (
    Batch,
    BatchesEnded,
    BatchGiven,
    CloseStream,
    Deliver,
    Effect,
    Event,
    EventReceived,
    FeederConfig,
    FeedFailed,
    FeedStep,
    FindOrchestrator,
    Finished,
    GiveUp,
    NotFound,
    Notice,
    OpenStream,
    OrchestratorFound,
    Recovery,
    Send,
    SendDecision,
    Started,
    StreamEnded,
    StreamOpened,
)
from p2pnet.training.feeder.orchestrator_link import (
    BEGIN_S,
    FIND_RETRY_MAX_S,
    FIND_RETRY_S,
    OPEN_S,
    ORCHESTRATOR_GONE_S,
    REPORT_WAIT_S,
    SILENT_S,
)
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.v1 import orchestrator_pb2 as pb

E = TypeVar("E")
A, B = "peer-a", "peer-b"
NETWORK = "0" * 32
ALONE = FeederConfig(window=1, norms=0)  # a step at a time
AHEAD = FeederConfig(window=3, norms=2)


def ready(term: int = 1, step: int = 0) -> pb.TrainEvent:
    place = pnode_pb2.Location(vnode="v", host=f"host-{term}", term=term)
    standby = pnode_pb2.Location(vnode="v", host="another", term=term, standby=True)
    return pb.TrainEvent(
        ready=pb.TrainReady(term=term, step=step, locations=[place, standby], graph=b"g")
    )


def decided(step: int, term: int = 1) -> pb.TrainEvent:
    return pb.TrainEvent(
        decided=pb.StepDecided(
            term=term, step=step, loss=step / 8, correct=step, samples=4, norm=step / 2
        )
    )


def committed(step: int) -> pb.TrainEvent:
    return pb.TrainEvent(committed=pb.Committed(step=step))


def recovering(reason: str = "a host is gone") -> pb.TrainEvent:
    return pb.TrainEvent(recovering=pb.Recovering(reason=reason))


def uncommitted(step: int) -> pb.TrainEvent:
    return pb.TrainEvent(uncommitted=pb.Uncommitted(step=step, reason="no majority"))


def done(step: int) -> pb.TrainEvent:
    return pb.TrainEvent(done=pb.TrainDone(step=step))


def refused(code: int, host: str = "") -> pb.TrainEvent:
    name = common_pb2.RefusalCode.Name(code)
    return pb.TrainEvent(refused=common_pb2.Refusal(code=name, detail="no, because", host=host))


STALE = common_pb2.REFUSAL_CODE_STALE_TERM
UNKNOWN = common_pb2.REFUSAL_CODE_UNKNOWN_NETWORK


class Run:
    """Drives a `FeederCore`, checks its invariants after each event, and records its effects."""

    def __init__(self, *events: Event | pb.TrainEvent) -> None:
        self.feed = FeederCore(NETWORK, "small")
        self.now = 100.0
        self.stream = 0
        self.seen: list[Effect] = []
        self.delivered: list[int] = []
        for event in events or (OrchestratorFound(A, 1),):
            self.take(event)

    def take(self, event: Event | pb.TrainEvent) -> list[Effect]:
        """Feeds an event. A `TrainEvent` arrives on the newest stream."""
        if isinstance(event, pb.TrainEvent):
            event = EventReceived(self.stream, event)
        effects = list(self.feed.handle(event, self.now))
        self.feed.check()
        deadline = self.feed.deadline()
        assert deadline is None or deadline > self.now, "it would tick for ever"
        for effect in effects:
            if isinstance(effect, OpenStream):
                assert effect.stream > self.stream
                self.stream = effect.stream
            elif isinstance(effect, Deliver):
                self.delivered.append(effect.result.step)
        self.seen += effects
        return effects

    def give(self, count: int = 1, size_bytes: int = 10) -> list[Effect]:
        effects = []
        for _ in range(count):
            effects += self.take(BatchGiven(Batch(None, size_bytes)))
        return effects

    def wait(self, seconds: float) -> list[Effect]:
        """Advances the clock, with a tick at each deadline."""
        effects: list[Effect] = []
        until = self.now + seconds
        while (deadline := self.feed.deadline()) is not None and deadline <= until:
            self.now = max(self.now, deadline)
            effects += self.take(Tick())
        self.now = until
        return effects + self.take(Tick())


def of(kind: type[E], effects: Sequence[object]) -> list[E]:
    return [effect for effect in effects if isinstance(effect, kind)]


def only(kind: type[E], effects: Sequence[object]) -> E:
    found = of(kind, effects)
    assert len(found) == 1, effects
    return found[0]


def commands(effects: Sequence[object]) -> list[str | None]:
    return [effect.command.WhichOneof("what") for effect in of(Send, effects)]


def training(steps: int = 3, batches: int = 5, pace: FeederConfig = ALONE) -> Run:
    """Returns a run with `steps` decided steps, none of them committed."""
    run = Run(OrchestratorFound(A, 1), StreamOpened(1), ready(), pace)
    run.give(batches)
    for step in range(1, steps + 1):
        run.take(decided(step))
    return run


def test_run_starts_at_the_known_orchestrator() -> None:
    run = Run()
    assert only(OpenStream, run.seen).peer == A
    begin = pb.TrainBegin(network_id=NETWORK)
    assert only(Send, run.seen).command.begin == begin
    run.take(StreamOpened(1))
    started = only(Started, run.take(ready(3, step=7)))
    assert started == Started(7, b"g")
    fed = only(FeedStep, run.give())
    assert (fed.term, fed.step, fed.assignment.host("v", 0)) == (3, 8, "host-3")


def test_one_step_is_in_flight_at_a_time_and_results_are_in_order() -> None:
    run = Run(OrchestratorFound(A, 1), ready())
    assert [fed.step for fed in of(FeedStep, run.give(3))] == [1]
    effects = run.take(decided(1))
    assert only(Deliver, effects).result.loss == 1 / 8
    assert only(FeedStep, effects).step == 2
    assert not run.take(decided(1))  # a duplicate
    assert not run.take(decided(3))  # not sent yet
    assert not run.take(decided(2, term=2))  # of an unknown term
    run.take(decided(2))
    run.take(decided(3))
    assert run.delivered == [1, 2, 3]


def fed(effects: Sequence[object]) -> list[int]:
    return [effect.step for effect in of(FeedStep, effects)]


def test_steps_in_flight_fill_the_window() -> None:
    run = Run(OrchestratorFound(A, 1), ready(), AHEAD)
    assert fed(run.give(2)) == [1, 2]
    assert fed(run.give(3)) == [3]
    first = only(FeedStep, run.take(decided(1)))
    assert (first.step, first.decided_step, first.norms) == (4, 1, (0.5,))
    assert not run.take(decided(3))  # out of order
    second = only(FeedStep, run.take(decided(2)))
    assert (second.step, second.decided_step, second.norms) == (5, 2, (0.5, 1.0))
    assert fed(run.take(recovering())) == []
    assert fed(run.take(ready(2, step=1))) == [2, 3, 4]


def test_decision_piggybacks_on_the_next_batch_or_is_sent_alone() -> None:
    run = training(0, batches=4, pace=AHEAD)
    effects = run.take(decided(1))
    assert fed(effects) == [4]
    assert not of(SendDecision, effects)
    notified = only(SendDecision, run.take(decided(2)))
    assert (notified.term, notified.step, notified.norms) == (1, 2, (0.5, 1.0))
    assert notified.assignment.host("v", 0) == "host-1"
    assert only(SendDecision, run.take(decided(3))).norms == (1.0, 1.5)
    after = only(FeedStep, run.give())  # repeats the decision, since it may overtake the other hop
    assert (after.step, after.decided_step, after.norms) == (5, 3, (1.0, 1.5))
    run = training(0, batches=1)
    assert only(SendDecision, run.take(decided(1))).norms == ()  # nothing is clipped


def test_initial_step_is_not_sent_as_a_decision() -> None:
    run = training(3, batches=3, pace=AHEAD)
    run.take(committed(3))
    run.take(recovering())
    assert not of(SendDecision, run.take(ready(2, step=3)))
    fed_next = only(FeedStep, run.give())
    assert (fed_next.step, fed_next.decided_step, fed_next.norms) == (4, 3, ())


def test_a_wider_window_is_used_at_once() -> None:
    run = training(0, batches=4)
    assert fed(run.take(AHEAD)) == [2, 3]


@pytest.mark.parametrize("notified", [True, False])
def test_several_steps_decided_while_disconnected(notified: bool) -> None:
    run = training(1, batches=5, pace=AHEAD)
    run.take(recovering())
    assert fed(run.take(ready(2, step=4))) == [5]
    if notified:
        results = of(Deliver, run.take(decided(3, term=2)))
        assert [(each.result.step, each.result.known) for each in results] == [
            (2, False),
            (3, True),
        ]
        assert only(Deliver, run.take(decided(4, term=2))).result.known
        assert not of(Deliver, run.wait(RESULT_S))
    else:
        results = of(Deliver, run.wait(RESULT_S))
        assert [each.result.step for each in results] == [2, 3, 4]
        assert not any(each.result.known for each in results)
    run.take(decided(5, term=2))
    assert run.delivered == [1, 2, 3, 4, 5]


def test_recovery_before_the_run_is_not_counted() -> None:
    run = Run(OrchestratorFound(A, 1), recovering("a new training run begins"), ready(2), AHEAD)
    assert not of(Recovery, run.seen)
    run.give(1)
    assert only(Recovery, run.take(recovering())).reason == "a host is gone"


def test_uncommitted_steps_are_refed_after_a_recovery_and_count_once() -> None:
    run = training(4)
    run.take(committed(2))
    assert only(Recovery, run.take(recovering())).reason == "a host is gone"
    assert not run.take(decided(5))  # late
    assert only(FeedStep, run.take(ready(2, step=2))).step == 3
    for step in (3, 4, 5):
        run.take(decided(step, term=2))
    assert run.delivered == [1, 2, 3, 4, 5]


def test_commit_does_not_cover_steps_not_seen_as_decided() -> None:
    run = training(3)
    run.take(committed(5))
    run.take(recovering())
    assert only(FeedStep, run.take(ready(2, step=3))).step == 4


@pytest.mark.parametrize("notified", [True, False])
def test_step_committed_while_disconnected(notified: bool) -> None:
    run = training(3)
    run.take(StreamEnded(1, "the connection was lost"))
    run.wait(FIND_RETRY_S)
    run.take(OrchestratorFound(B, 2))
    assert only(FeedStep, run.take(ready(2, step=4))).step == 5
    assert run.delivered == [1, 2, 3]
    if notified:
        assert only(Deliver, run.take(decided(4, term=2))).result.known
    else:
        lost = only(Deliver, run.wait(RESULT_S)).result
        assert not lost.known
        assert math.isnan(lost.loss)
        assert lost.samples == 0
        assert not run.take(decided(4, term=2))
    run.take(decided(5, term=2))
    assert run.delivered == [1, 2, 3, 4, 5]


def test_lost_result_is_delivered_before_the_next_one_and_the_end() -> None:
    run = training(3, batches=5)
    run.take(recovering())
    run.take(ready(2, step=4))
    first, second = of(Deliver, run.take(decided(5, term=2)))
    assert (first.result.step, first.result.known) == (4, False)
    assert (second.result.step, second.result.known) == (5, True)
    run = training(3, batches=4)
    run.take(recovering())
    run.take(BatchesEnded())
    run.take(ready(2, step=4))
    effects = run.take(done(4))
    assert not only(Deliver, effects).result.known
    assert only(Finished, effects).done.step == 4


def test_end_is_resent_on_every_stream_until_done() -> None:
    run = training(3, batches=3)
    assert commands(run.take(BatchesEnded())) == ["end"]
    assert not run.take(BatchesEnded())
    assert not run.take(done(2))  # of another run
    run.take(StreamEnded(1, "lost"))
    run.wait(FIND_RETRY_S)
    assert commands(run.take(OrchestratorFound(B, 2))) == ["begin", "end"]
    assert only(FeedStep, run.take(ready(2, step=2))).step == 3
    run.take(decided(3, term=2))
    assert only(Finished, run.take(done(3)))
    assert run.feed.over
    assert run.feed.deadline() is None
    assert not run.take(ready(3, step=0))
    assert run.delivered == [1, 2, 3]


def test_stall_is_reported_periodically() -> None:
    run = training(1)
    effects = run.wait(FEEDER_STALL_S)
    failed = only(Send, effects).command.failed
    assert (failed.step, failed.host, failed.reason) == (
        2,
        "",
        f"nothing was decided for {FEEDER_STALL_S:g} s",
    )
    assert not run.wait(FEEDER_STALL_S)
    assert commands(run.wait(FEEDER_STALL_S)) == ["failed"]
    run.take(decided(2))
    run.take(committed(2))
    assert commands(run.wait(FEEDER_STALL_S)) == ["failed"]


def test_feed_failure_is_reported_once_and_only_for_steps_in_flight() -> None:
    run = training(1)
    assert not run.take(FeedFailed(1, 1, "h", "late"))
    assert not run.take(FeedFailed(1, 3, "h", "not out yet"))
    assert not run.take(FeedFailed(2, 2, "h", "of no epoch of ours"))
    failed = only(Send, run.take(FeedFailed(1, 2, "h", "gone"))).command.failed
    assert (failed.term, failed.step, failed.host, failed.reason) == (1, 2, "h", "gone")


def test_newer_term_from_a_host_only_triggers_a_search() -> None:
    run = training(1)
    effects = run.take(FeedFailed(1, 2, "h", "stale", newer_term=10**9))
    assert only(FindOrchestrator, effects)
    assert not of(FindOrchestrator, run.take(FeedFailed(1, 2, "h", "stale", newer_term=10**9)))
    assert not run.take(OrchestratorFound(A, 1))  # unchanged: that orchestrator recovers on its own
    run.now += FIND_RETRY_MAX_S
    run.take(FeedFailed(1, 2, "h", "stale", newer_term=10**9))
    effects = run.take(OrchestratorFound(B, 2))
    assert only(CloseStream, effects).stream == 1
    assert only(OpenStream, effects).peer == B
    assert not run.take(EventReceived(1, decided(2)))  # of the stream that is closed
    assert only(FeedStep, run.take(ready(2, step=0))).step == 1


@pytest.mark.parametrize("how", ["ended", "refused", "not let in"])
def test_lost_orchestrator_is_searched_until_one_is_found(how: str) -> None:
    run = training(2)
    if how == "ended":
        run.take(StreamEnded(1, "reset"))
    elif how == "refused":
        run.take(refused(UNKNOWN))
    else:
        run.take(StreamEnded(1, "reset"))
        run.wait(FIND_RETRY_S)
        run.take(OrchestratorFound(A, 1))
        assert only(CloseStream, run.wait(OPEN_S)).stream == 2
    assert only(FindOrchestrator, run.wait(FIND_RETRY_MAX_S))
    assert not of(FindOrchestrator, run.wait(60))  # one at a time
    run.take(NotFound("nobody knows it"))
    only(FindOrchestrator, run.wait(FIND_RETRY_MAX_S))
    assert only(OpenStream, run.take(OrchestratorFound(B, 2))).peer == B
    run.take(StreamOpened(run.stream))
    effects = run.take(ready(2, step=1))
    assert only(FeedStep, effects).step == 2
    assert only(Recovery, effects).reason
    assert only(Notice, effects).text.startswith("training of small continues")


def test_older_term_is_never_accepted_again() -> None:
    run = Run(OrchestratorFound(B, 5), ready(5), StreamEnded(1, "reset"))
    run.wait(FIND_RETRY_S)
    assert not of(OpenStream, run.take(OrchestratorFound(A, 4)))
    only(FindOrchestrator, run.wait(FIND_RETRY_MAX_S))
    # The current orchestrator's DHT record may lag behind.
    assert only(OpenStream, run.take(OrchestratorFound(B, 4))).peer == B
    assert only(CloseStream, run.take(ready(4))).stream == 2
    run.wait(FIND_RETRY_MAX_S)
    run.take(OrchestratorFound(A, 6))
    assert not of(CloseStream, run.take(ready(6)))


def test_superseded_orchestrator_needs_a_newer_term() -> None:
    run = training(2)
    assert not of(OpenStream, run.take(refused(STALE)))
    only(FindOrchestrator, run.wait(FIND_RETRY_S))
    assert not of(OpenStream, run.take(OrchestratorFound(A, 1)))
    run.wait(FIND_RETRY_MAX_S)
    assert only(OpenStream, run.take(OrchestratorFound(A, 2))).peer == A  # it has a new claim


@pytest.mark.parametrize("code", [STALE, UNKNOWN])
def test_redirect_starts_a_search_at_once_but_repeated_ones_back_off(code: int) -> None:
    run = training(2)
    effects = [*run.take(refused(code, host=B)), *run.wait(0)]
    assert only(FindOrchestrator, effects)
    assert not of(OpenStream, effects)
    assert only(OpenStream, run.take(OrchestratorFound(B, 2))).peer == B
    effects = [*run.take(refused(UNKNOWN, host=A)), *run.wait(0)]
    assert not of(FindOrchestrator, effects)
    assert not of(OpenStream, effects)
    only(FindOrchestrator, run.wait(FIND_RETRY_MAX_S))


def test_silent_stream_triggers_a_search() -> None:
    run = training(2)
    run.take(recovering())
    only(FindOrchestrator, run.wait(SILENT_S))
    assert not run.take(NotFound("the DHT does not answer"))
    only(FindOrchestrator, run.wait(SILENT_S))
    assert not run.take(OrchestratorFound(A, 1))
    assert not run.feed.over
    only(FindOrchestrator, run.wait(SILENT_S))
    assert only(OpenStream, run.take(OrchestratorFound(B, 2))).peer == B
    # An idle run tolerates a silent orchestrator.
    run.take(ready(2, step=2))
    for step in (3, 4, 5):
        run.take(decided(step, term=2))
    assert not run.wait(10 * SILENT_S)


def test_missing_orchestrator_is_reported_then_ends_the_run() -> None:
    run = training(2)
    run.take(StreamEnded(1, "reset"))
    notices = []
    gone: list[GiveUp] = []
    while not gone:
        effects = run.wait(1)
        notices += [effect.text for effect in of(Notice, effects)]
        gone = of(GiveUp, effects)
        if of(FindOrchestrator, effects):
            run.take(NotFound("nobody knows it"))
    assert run.now == pytest.approx(100 + ORCHESTRATOR_GONE_S, abs=1.5)
    assert isinstance(gone[0].error, UnreachableError)
    assert "the orchestrator of small is gone" in str(gone[0].error)
    assert len(notices) == 1
    assert f"for up to {ORCHESTRATOR_GONE_S:g} s" in notices[0]


def test_orchestrator_that_never_answers_counts_as_gone() -> None:
    run = Run(OrchestratorFound(A, 1), StreamOpened(1))
    while not run.feed.over:
        if of(FindOrchestrator, run.wait(1)):
            run.take(OrchestratorFound(A, 1))
    assert run.now == pytest.approx(100 + BEGIN_S, abs=1.5)
    # An orchestrator that reports why it waits is not given up.
    run = Run(OrchestratorFound(A, 1), StreamOpened(1), recovering("too few hosts"))
    for _ in range(30):
        if of(FindOrchestrator, run.wait(ORCHESTRATOR_GONE_S / 10)):
            run.take(OrchestratorFound(A, 1))
    assert not run.feed.over


ENDS: dict[int, type[Exception]] = {
    common_pb2.REFUSAL_CODE_BAD_REQUEST: UsageError,
    common_pb2.REFUSAL_CODE_CLOSED: UsageError,
    common_pb2.REFUSAL_CODE_BUSY: RefusedError,
    common_pb2.REFUSAL_CODE_FAILED: RefusedError,
}


@pytest.mark.parametrize("code", ENDS)
def test_permanent_refusal_ends_the_run(code: int) -> None:
    effects = training(1).take(refused(code))
    error = only(GiveUp, effects).error
    assert isinstance(error, ENDS[code])
    assert "no, because" in str(error)
    assert only(CloseStream, effects)


def test_rollback_behind_a_commit_ends_the_run() -> None:
    run = training(4)
    run.take(committed(3))
    run.take(recovering())
    error = only(GiveUp, run.take(ready(2, step=2))).error
    assert isinstance(error, RolledBackError)
    assert error.step == 3
    assert "went back to step 2: feed it again from batch 3" in str(error)


def test_training_by_another_feeder_ends_the_run() -> None:
    run = training(2)
    run.take(StreamEnded(1, "reset"))
    run.wait(FIND_RETRY_S)
    run.take(OrchestratorFound(B, 2))
    error = only(GiveUp, run.take(ready(2, step=9))).error
    assert "somebody else has trained small" in str(error)


def test_unwritable_log_and_its_recovery_are_reported_once() -> None:
    run = training(3)
    notices = only(Notice, run.take(uncommitted(0))).text
    assert notices.startswith(
        "the network's log cannot be written: if a host fails, steps since 0 are lost"
    )
    assert not run.take(uncommitted(0))
    assert "is writable again" in only(Notice, run.take(committed(3))).text
    assert only(Notice, run.take(uncommitted(3)))


def test_repeated_recoveries_without_a_commit_are_reported() -> None:
    run = training(1)
    notices = []
    for term in range(2, 7):
        notices.append(len(of(Notice, run.take(recovering()))))
        run.take(ready(term))
    assert notices == [0, 0, 0, 1, 1]
    assert all(
        "keeps failing before its next commit" in effect.text for effect in of(Notice, run.seen)
    )
    run.take(decided(1, term=6))
    run.take(committed(1))
    assert not of(Notice, run.take(recovering()))


@pytest.mark.parametrize("what", ["steps", "bytes"])
def test_uncommitted_batches_are_bounded(monkeypatch: pytest.MonkeyPatch, what: str) -> None:
    monkeypatch.setattr(module, "HELD_STEPS_MAX", 4 if what == "steps" else 100)
    monkeypatch.setattr(module, "HELD_BYTES_MAX", 1000 if what == "steps" else 40)
    run = training(0, batches=3)
    was_full = run.feed.full
    run.give()
    assert (was_full, run.feed.full) == (False, True)
    for step in (1, 2, 3):
        assert "end" not in commands(run.take(decided(step)))
    only_end = run.take(decided(4))
    assert commands(only_end) == ["end"]  # otherwise no snapshot might ever be due
    assert "training pauses" in only(Notice, run.wait(REPORT_WAIT_S)).text
    effects = run.take(done(4))
    assert not of(Finished, effects)
    assert only(OpenStream, effects).peer == A
    assert not run.feed.full
    run.take(ready(1, step=4))
    assert only(FeedStep, run.give()).step == 5
    run.take(decided(5))
    run.take(BatchesEnded())
    assert only(Finished, run.take(done(5)))


def test_timely_commit_frees_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "HELD_STEPS_MAX", 4)
    run = training(2, batches=4)
    run.take(committed(2))
    assert not run.feed.full
    run.give()
    for step in (3, 4, 5):
        assert not of(Send, run.take(decided(step)))


def states() -> dict[str, Run]:
    """Returns a run in each possible state."""
    lost = training(2)
    lost.take(StreamEnded(1, "reset"))
    looking = training(2)
    looking.take(StreamEnded(1, "reset"))
    looking.wait(FIND_RETRY_S)
    ending = training(2, batches=2)
    ending.take(BatchesEnded())
    recovers = training(2)
    recovers.take(recovering())
    unheard = training(2)
    unheard.take(recovering())
    unheard.take(ready(2, step=3))
    ahead = training(2, pace=AHEAD)
    behind = training(1, pace=AHEAD)
    behind.take(recovering())
    behind.take(ready(2, step=3))
    finished = training(2, batches=2)
    finished.take(BatchesEnded())
    finished.take(done(2))
    return {
        "opening": Run(),
        "opened": Run(OrchestratorFound(A, 1), StreamOpened(1)),
        "idle": Run(OrchestratorFound(A, 1), ready()),
        "training": training(2),
        "lost": lost,
        "looking": looking,
        "ending": ending,
        "recovers": recovers,
        "unheard": unheard,
        "ahead": ahead,
        "behind": behind,
        "finished": finished,
    }


EVENTS: dict[str, Event | pb.TrainEvent] = {
    "found": OrchestratorFound(B, 7),
    "found old": OrchestratorFound(B, 0),
    "not found": NotFound("no"),
    "opened": StreamOpened(1),
    "opened another": StreamOpened(9),
    "ready": ready(1, step=1),
    "ready later": ready(4, step=2),
    "ready beyond": ready(4, step=99),
    "pace": FeederConfig(2, 1),
    "decided": decided(3),
    "decided old": decided(1),
    "decided beyond": decided(99),
    "committed": committed(2),
    "committed beyond": committed(99),
    "recovering": recovering(),
    "uncommitted": uncommitted(1),
    "done": done(2),
    "nothing": pb.TrainEvent(),
    "stale": refused(STALE, host=B),
    "closed": refused(common_pb2.REFUSAL_CODE_CLOSED),
    "unspecified": refused(common_pb2.REFUSAL_CODE_UNSPECIFIED),
    "ended": StreamEnded(1, "reset"),
    "failed": FeedFailed(1, 3, "h", "gone", newer_term=9),
    "tick": Tick(),
}


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("state", list(states()))
@pytest.mark.more
def test_no_event_breaks_any_state(state: str, event: str) -> None:
    run = states()[state]
    run.take(EVENTS[event])
    run.take(EVENTS[event])  # `take` checks the invariants
    assert run.delivered == list(range(1, len(run.delivered) + 1))


class World:
    """A model of a network and its orchestrators, with random faults between them and the feeder.

    Only one orchestrator has the newest claim. Earlier ones keep running for a while, but their
    commits do not count.
    """

    def __init__(self, seed: int, steps: int) -> None:
        self.rng = random.Random(seed)
        self.run = Run(OrchestratorFound(A, 1))
        self.steps = steps
        self.given = 0
        self.term = 1
        self.peer = A
        self.at = 0  # decided in the current term
        self.committed = 0
        self.window = 1 + seed % 4
        self.fed: tuple[int, int] | None = None
        self.notified = 0  # the newest decision that hosts received in this term
        self.end: int | None = None
        self.known = (A, 1)
        self.streams: dict[int, str] = {}
        self.begun = 0  # the stream that the present orchestrator serves
        self.commands: list[tuple[int, pb.TrainCommand]] = []
        self.finding = False
        self.started = False
        self.unknown = 0
        self.do(self.run.seen)

    def do(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            match effect:
                case OpenStream():
                    self.streams[effect.stream] = effect.peer
                case CloseStream():
                    self.streams.pop(effect.stream, None)
                case Send():
                    assert effect.stream == max(self.streams, default=0)
                    self.commands.append((effect.stream, effect.command))
                case FeedStep():
                    if effect.term == self.term:
                        assert self.at < effect.step <= effect.decided_step + self.window
                        assert self.fed is None or self.fed < (effect.term, effect.step)
                        assert self.notified <= effect.decided_step <= self.at
                        self.notified = effect.decided_step
                    self.fed = (effect.term, effect.step)
                case SendDecision():
                    if effect.term == self.term:
                        assert self.notified < effect.step <= self.at
                        self.notified = effect.step
                case FindOrchestrator():
                    assert not self.finding
                    self.finding = True
                case Started():
                    self.started = True
                    self.do(self.run.take(FeederConfig(self.window, 0)))
                case Deliver():
                    if not effect.result.known:
                        self.unknown += 1

    def deliver(self, event: pb.TrainEvent) -> None:
        if self.begun in self.streams:
            self.do(self.run.take(EventReceived(self.begun, event)))

    def is_over(self) -> bool:
        return self.run.feed.over

    def claim(self, peer: str) -> None:
        """Another orchestrator, or the same one, starts a new term."""
        self.term += 1
        if peer != self.peer:
            if self.begun in self.streams and self.rng.random() < 0.7:
                stream, self.begun = self.begun, 0
                self.do(self.run.take(StreamEnded(stream, "reset")))
            self.peer, self.begun, self.end = peer, 0, None
            self.at = self.committed
        elif self.begun:
            self.deliver(recovering())
            self.resume()
        else:
            self.at = self.committed

    def resume(self) -> None:
        """Resumes from the last commit."""
        self.notified = self.at = self.committed
        self.deliver(ready(self.term, self.committed))
        if self.committed and self.rng.random() < 0.5:
            self.deliver(decided(self.committed, self.term))

    def serve(self) -> None:
        """Delivers the newest command to its orchestrator."""
        if not self.commands:
            return
        stream, command = self.commands.pop(0)
        peer = self.streams.get(stream)
        if peer is None:
            return
        if peer != self.peer:
            if command.HasField("begin"):
                self.do(self.run.take(EventReceived(stream, refused(UNKNOWN))))
        elif command.HasField("begin"):
            self.begun, self.end = stream, None
            self.do(self.run.take(StreamOpened(stream)))
            if self.fed is not None and self.fed[0] == self.term:
                self.term += 1  # half a step may be under way
            self.resume()
        elif command.HasField("end") and stream == self.begun:
            self.end = command.end.last_step
        elif command.HasField("failed") and command.failed.term == self.term:
            self.claim(self.peer)

    def step(self) -> None:
        is_out = self.fed is not None and (self.term, self.at + 1) <= self.fed
        if is_out and self.notified >= self.at + 1 - max(1, self.window - 1):
            self.at += 1
            self.deliver(decided(self.at, self.term))

    def commit(self) -> None:
        if self.at > self.committed:
            self.committed = self.at
            self.deliver(committed(self.at))
        if self.end is not None and self.end == self.at and self.begun:
            self.deliver(done(self.at))
            stream, self.begun = self.begun, 0
            if stream in self.streams:
                self.do(self.run.take(StreamEnded(stream, "over")))

    def turn(self, fault_free: bool) -> None:
        """Plays one random event; no faults if `fault_free`."""
        rng = self.rng
        welcome = self.started and not self.run.feed.full
        if welcome and self.given < self.steps and rng.random() < 0.3:
            self.given += 1
            self.do(self.run.give())
            if self.given == self.steps:
                self.do(self.run.take(BatchesEnded()))
        if self.finding and rng.random() < 0.5:
            self.finding = False
            if not fault_free and rng.random() < 0.4:
                old = OrchestratorFound(*self.known)
                answer: Event = old if rng.random() < 0.5 else NotFound("no")
            else:
                self.known = (self.peer, self.term)
                answer = OrchestratorFound(*self.known)
            self.do(self.run.take(answer))
        self.serve()
        if rng.random() < 0.7:
            self.step()
        if rng.random() < 0.2 or fault_free:
            self.commit()
        self.do(self.run.wait(rng.choice([0.0, 0.1, 1.0, 30.0])))
        if fault_free:
            return
        if rng.random() < 0.05:
            self.claim(rng.choice([A, B, "peer-c"]))
        if rng.random() < 0.05 and self.begun in self.streams:
            stream, self.begun = self.begun, 0
            self.do(self.run.take(StreamEnded(stream, "reset")))
        if rng.random() < 0.1 and self.fed is not None:
            self.do(self.run.take(FeedFailed(*self.fed, "h", "gone", rng.choice([0, 9]))))


def play(seed: int) -> World:
    """Plays a whole run, whose faults stop after a while."""
    world = World(seed, steps=40)
    turns = 0
    while not world.is_over():
        turns += 1
        assert turns < 5000, "the run does not come to an end"
        world.turn(fault_free=turns > 600)
    return world


@pytest.mark.parametrize("seed", range(120))
def test_every_step_counts_once_and_in_order_under_random_faults(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(module, "HELD_STEPS_MAX", 3 + seed % 7)
    world = play(seed)
    assert of(Finished, world.run.seen), of(GiveUp, world.run.seen)
    assert world.run.delivered == list(range(1, 41))
    assert world.committed == 40


def test_random_schedules_cover_the_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "HELD_STEPS_MAX", 3)
    worlds = [play(seed) for seed in range(20)]
    seen = [effect for world in worlds for effect in world.run.seen]
    fed = [effect.step for effect in of(FeedStep, seen)]
    assert len(fed) > 1.2 * 20 * 40  # many steps are repeated
    assert sum(world.unknown for world in worlds) >= 3
    assert len(of(CloseStream, seen)) > 50
    assert len(of(OpenStream, seen)) > 200
    assert (
        len([command for command in commands(seen) if command == "end"]) > 3 * 20
    )  # runs that pause
    assert len(of(Recovery, seen)) > 100
