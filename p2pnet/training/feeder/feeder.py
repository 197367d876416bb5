"""The feeder's state machine for a training run. Sans-I/O.

The feeder sends batches to VNodes. Step numbers and results come from the current orchestrator
(`p2pnet.training.feeder.orchestrator_link`). As many steps are in flight as the network can use. A
batch is kept until a commit covers its step. After a failure, the steps since the last commit are
repeated; callers only wait longer.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from p2pnet.base.progress import TimeoutScale
from p2pnet.errors import (
    BatchError,
    P2PNetError,
    RefusedError,
    RolledBackError,
    UnreachableError,
    UsageError,
)
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.hops.refusals import is_not_orchestrator
from p2pnet.hops.timings import FEEDER_STALL_S, WORKING_S
from p2pnet.training.feeder import feeder_events as ev
from p2pnet.training.feeder.orchestrator_link import (
    CAUSE_CHARS_MAX,
    REPORT_WAIT_S,
    OrchestratorLink,
)
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.v1 import orchestrator_pb2 as pb

RESULT_S = 2.0  # to wait for results of steps that were decided while disconnected
STALL_MAX_S = 160.0  # the wait doubles up to this: a recovery may take longer than FEEDER_STALL_S
RECOVERIES_QUIET = 3  # between two commits; further ones are reported to the user
HELD_STEPS_MAX = 4096
HELD_BYTES_MAX = 1 << 30
NORMS_MAX = 9


class Results:
    """Delivers the result of every step once and in order.

    Attributes:
        delivered: the newest step whose result was delivered.
        due: until when to wait for missing results of decided steps; None: none are missing.
    """

    def __init__(self, emit: Callable[[ev.Effect], None]) -> None:
        self._emit = emit
        self.delivered = 0
        self.due: float | None = None
        self._decided = 0

    def await_until(self, decided: int, now: float) -> None:
        """Waits for missing results up to `decided`, which the orchestrator may repeat."""
        self._decided = decided
        self.due = now + RESULT_S if decided > self.delivered else None

    def deliver(self, result: ev.StepResult) -> None:
        """Delivers a new result; earlier ones that are missing are delivered as unknown."""
        if result.step <= self.delivered:
            return
        for step in range(self.delivered + 1, result.step):
            self._emit(ev.Deliver(ev.StepResult(step, math.nan, 0, 0, known=False)))
        self.delivered = result.step
        self._emit(ev.Deliver(result))
        if self.delivered >= self._decided:
            self.due = None

    def give_up(self) -> None:
        """Delivers all missing results as unknown."""
        if self.due is not None:
            self.deliver(ev.StepResult(self._decided, math.nan, 0, 0, known=False))


class FeederCore:
    """A training run of network `network_id`; `name` is used in messages.

    It starts with an `OrchestratorFound`, and ends with `Finished` or `GiveUp`; later events are
    ignored.
    """

    def __init__(
        self, network_id: str, name: str, *, for_job: bool = False, run_start: int | None = None
    ) -> None:
        self.over = False
        self._run_start = run_start  # as in `TrainBegin`
        self._for_job = for_job
        self._network_id = network_id
        self._name = name
        self._effects: list[ev.Effect] = []  # of the event that is being handled
        self._link = OrchestratorLink(name, self._emit)
        self._begun_stream = 0  # the last stream on which `TrainBegin` was sent
        # sure <= committed <= decided <= out <= last; decided, delivered <= fed <= last
        self._started = False
        self._held: dict[int, ev.Batch] = {}  # of the steps after `sure`
        self._held_bytes = 0
        self._sure = 0  # the last commit, or the one before it: see `FeederConfig.keeps_more`
        self._keeps_more = False
        self._committed = 0
        self._decided = 0  # in this term
        self._results = Results(self._emit)
        self._fed = 0  # the newest step that was ever sent
        self._last = 0  # the newest step with a batch
        self._out = 0  # the newest step sent in this term, or `decided`
        self._window = 1  # the most undecided steps at a time
        self._since = 0.0  # when the last step was decided, or the first undecided one was sent
        self._worked_at = -math.inf  # when hosts last reported work
        self._timeout_scale = TimeoutScale()
        self._sent_decision = 0  # the newest decision sent to hosts in this term
        self._norms: tuple[float, ...] = ()  # of the last decided steps
        self._norms_kept = 0
        self._usual_stall_s = self._stall_s = FEEDER_STALL_S
        self._assignment = ReplicaAssignment(1, {})
        self._ending = False
        self._pausing_since: float | None = None  # waiting until all kept batches are committed
        self._pause_reported = False
        self._uncommitted = False
        self._recoveries = 0  # since the last commit
        self._recovery_reported = False  # whether a `Recovery` was emitted since the last `ready`

    @property
    def full(self) -> bool:
        """Whether no batch is accepted now, because too many wait for a commit."""
        return (
            self._pausing_since is not None
            or len(self._held) >= HELD_STEPS_MAX
            or self._held_bytes >= HELD_BYTES_MAX
        )

    def handle(self, event: ev.Event, now: float) -> Sequence[ev.Effect]:
        if self.over:
            return []
        try:
            self._event_received(event, now)
            if not self.over:
                self._advance(now)
        except (UsageError, UnreachableError, RefusedError, RolledBackError) as error:
            self._fail(error, now)
        effects, self._effects = self._effects, []
        return effects

    def deadline(self) -> float | None:
        if self.over:
            return None
        times = self._link.deadlines()
        if self._results.due is not None:
            times.append(self._results.due)
        if self._out > self._decided:
            times.append(self._stalls_at)
        if self._pausing_since is not None and not self._pause_reported:
            times.append(self._pausing_since + REPORT_WAIT_S)
        return min(times, default=None)

    def check(self) -> None:
        assert list(self._held) == list(range(self._sure + 1, self._last + 1))
        assert self._held_bytes == sum(batch.size_bytes for batch in self._held.values())
        assert self._sure <= self._committed <= self._decided <= self._fed <= self._last
        assert self._results.delivered <= self._fed
        assert (self._results.delivered < self._decided) == (self._results.due is not None)
        assert self._decided <= self._out <= min(self._fed, self._decided + self._window)
        assert self._link.ready or self._out == self._decided
        assert self.over or not self._link.ready or self._sent_decision == self._decided
        assert len(self._norms) <= NORMS_MAX
        assert self._link.up or not self._link.ready

    @property
    def _stalls_at(self) -> float:
        """When the oldest step in flight counts as stalled."""
        return max(self._since, min(self._worked_at, self._overdue_at)) + self._stall_s

    @property
    def _overdue_at(self) -> float:
        timeout_s = WORKING_S + self._held[self._decided + 1].slow_s
        return self._since + self._timeout_scale.factor * timeout_s

    def _emit(self, effect: ev.Effect) -> None:
        self._effects.append(effect)

    # Events

    def _event_received(self, event: ev.Event, now: float) -> None:
        link = self._link
        match event:
            case ev.OrchestratorFound():
                link.found(event, now)
            case ev.NotFound():
                link.not_found(event.reason, now)
            case ev.StreamOpened() if link.up and event.stream == link.stream:
                link.opened(now)
            case ev.EventReceived() if link.up and event.stream == link.stream:
                self._orchestrator_event_received(event.event, now)
            case ev.StreamEnded() if link.up and event.stream == link.stream:
                link.stream_ended(event.reason, now)
            case ev.FeederConfig():
                self._window = max(self._window, event.window)
                self._norms_kept = min(event.norms, NORMS_MAX)
                self._keeps_more = event.keeps_more
                self._usual_stall_s = self._stall_s = FEEDER_STALL_S + event.slow_step_s
                self._assignment = ReplicaAssignment(event.shards, self._assignment.replicas)
            case ev.BatchGiven():
                assert self._started
                assert not self.full
                assert not self._ending
                self._last += 1
                self._held[self._last] = event.batch
                self._held_bytes += event.batch.size_bytes
            case ev.BatchesEnded():
                assert self._started
                if not self._ending:
                    self._ending = True
                    self._repeat_end()
            case ev.FeedFailed() if event.host in self._assignment.gone:
                pass  # its shards have moved to other hosts
            case ev.FeedFailed() if event.term == link.term and self._is_in_flight(event.step):
                self._report_failure(event.step, event.host, event.reason)
                if event.newer_term > link.term:
                    link.newer_term_seen(now)
            case _:
                pass  # late, or a Tick
        if not link.ready:
            self._out, self._pausing_since = self._decided, None

    def _is_in_flight(self, step: int) -> bool:
        return self._decided < step <= self._out

    def _orchestrator_event_received(self, event: pb.TrainEvent, now: float) -> None:
        what = event.WhichOneof("what")
        if what == "refused":
            self._refusal_received(event.refused, now)
            return
        self._link.event_received(now)
        if what == "ready":
            self._resume(event.ready, now)
        elif what == "decided":
            self._step_decided(event.decided, now)
        elif what == "committed":
            self._commit(min(event.committed.step, self._decided))
        elif what == "uncommitted":
            self._log_unwritable(event.uncommitted)
        elif what == "recovering":
            reason = event.recovering.reason[:CAUSE_CHARS_MAX]
            self._link.not_ready(reason, now)
            if self._started:  # otherwise the network is only preparing for this run
                self._recovery_began(reason)
        elif what == "working":
            self._worked_at = now
        elif what == "moved":
            self._feed_moved(event.moved)
        elif what == "which" and event.which.step in self._held:
            which = event.which
            self._emit(ev.SendDigests(which.term, which.step, self._held[which.step]))
        elif what == "done":
            self._run_committed(event.done, now)

    def _refusal_received(self, refusal: common_pb2.Refusal, now: float) -> None:
        detail = refusal.detail[:CAUSE_CHARS_MAX]
        if refusal.code == common_pb2.REFUSAL_CODE_STALE_TERM:
            self._link.superseded()
        if is_not_orchestrator(refusal.code):
            self._link.close_stream(detail, now)
            if refusal.host:  # a redirect, which the search for the orchestrator follows
                self._link.newer_term_seen(now)
        elif refusal.code == common_pb2.REFUSAL_CODE_CLOSED:
            raise UsageError(detail)
        elif refusal.code == common_pb2.REFUSAL_CODE_BAD_REQUEST:
            raise BatchError(f"network {self._name}: {ev.with_cure(self._name, detail)}")
        else:
            raise RefusedError(detail, code=refusal.code)

    def _resume(self, ready: pb.TrainReady, now: float) -> None:
        """Resumes after the network's last commit, and repeats later steps."""
        term, why, step = self._link.term, self._link.why, ready.step
        if not self._link.accept(ready.term, now):
            return
        if not self._started:
            self._started = True
            if self._run_start is None:
                self._run_start = step
            self._sure = self._committed = self._fed = self._last = step
            self._results.delivered = step
            self._emit(ev.Started(step, ready.graph))
        elif ready.term > term and not self._recovery_reported:
            self._recovery_began(why)
        if step < self._sure:
            raise RolledBackError(
                f"{self._name}'s last commit is undone ({why}), so it went back to step {step}: "
                f"feed it again from batch {step + 1}, which is no longer kept here",
                step=step + 1,
            )
        if step > self._fed:
            raise RefusedError(
                f"somebody else has trained {self._name} meanwhile: it is at step {step}, but "
                f"this run was at {self._results.delivered}"
            )
        self._committed = min(self._committed, step)
        replicas: dict[str, tuple[str, ...]] = {}
        for location in sorted(ready.locations, key=lambda location: location.standby):
            replicas[location.vnode] = (*replicas.get(location.vnode, ()), location.host)
        self._assignment = ReplicaAssignment(self._assignment.shards, replicas)
        self._recovery_reported = False
        self._decided = self._out = self._sent_decision = step
        self._norms = ()
        self._results.await_until(step, now)
        self._commit(step)

    def _step_decided(self, decided: pb.StepDecided, now: float) -> None:
        step = decided.step
        if not self._link.ready or decided.term != self._link.term:
            return
        result = ev.StepResult(step, decided.loss, decided.correct, decided.samples)
        if step <= self._decided:  # a repeated decision
            self._results.deliver(result)
        elif step == self._decided + 1 and self._is_in_flight(step):
            self._results.give_up()
            self._decided, self._since = step, now
            if self._norms_kept:
                self._norms = (*self._norms, decided.norm)[-self._norms_kept :]
            self._results.deliver(result)

    def _commit(self, step: int) -> None:
        if step <= self._committed:
            return
        before, self._committed = self._committed, step
        half = 2 * self._held_bytes < HELD_BYTES_MAX and 2 * len(self._held) < HELD_STEPS_MAX
        sure = before if self._keeps_more and half else step
        for covered in range(self._sure + 1, sure + 1):
            self._held_bytes -= self._held.pop(covered).size_bytes
        self._sure = sure
        self._recoveries, self._stall_s = 0, self._usual_stall_s
        if self._uncommitted:
            self._uncommitted = False
            self._emit(ev.Notice(f"the network's log is writable again: step {step} is committed"))

    def _log_unwritable(self, report: pb.Uncommitted) -> None:
        if not self._uncommitted:
            self._uncommitted = True
            lost = f"steps since {report.step} are lost ({report.reason[:CAUSE_CHARS_MAX]})"
            self._emit(ev.Notice(f"the network's log cannot be written: if a host fails, {lost}"))

    def _recovery_began(self, reason: str) -> None:
        self._recovery_reported = True
        self._recoveries += 1
        self._emit(ev.Recovery(reason))
        if self._recoveries > RECOVERIES_QUIET:
            self._emit(
                ev.Notice(f"network {self._name} keeps failing before its next commit: {reason}")
            )

    def _run_committed(self, done: pb.TrainDone, now: float) -> None:
        if not self._link.ready or not done.step == self._decided == self._last:
            return  # not the end of this run
        self._commit(done.step)
        self._results.give_up()
        if self._ending:
            self.over = True
            self._emit(ev.Finished(done))
        elif self._pausing_since is not None:  # all batches are committed: continue
            self._link.reopen(now)

    # Actions

    def _advance(self, now: float) -> None:
        """Emits the effects that are due in the current state and at this time."""
        link = self._link
        if self._results.due is not None and now >= self._results.due:
            self._results.give_up()
        is_in_flight = self._out > self._decided
        if is_in_flight and now >= self._stalls_at:
            reason = f"nothing was decided for {round(self._stalls_at - self._since)} s"
            if self._worked_at >= self._overdue_at:
                self._timeout_scale.exceeded()
            self._report_failure(self._decided + 1, "", reason)
            self._since = now
            self._stall_s = min(2 * self._stall_s, max(self._usual_stall_s, STALL_MAX_S))
        if link.ready:
            self._feed(now)
        if link.ready and self.full and self._decided == self._last and not self._ending:
            self._pause(now)
        waiting = self._out > self._decided or self._ending or self._pausing_since is not None
        link.tick(waiting or not link.ready, now)
        if link.up and self._begun_stream != link.stream:
            self._begun_stream = link.stream
            held = min(self._held, default=0)
            begin = pb.TrainBegin(
                network_id=self._network_id,
                first_step_held=held,
                for_job=self._for_job,
                run_start=self._run_start,
            )
            self._emit(ev.Send(link.stream, pb.TrainCommand(begin=begin)))
            self._repeat_end()

    def _feed(self, now: float) -> None:
        """Sends as many steps as allowed, with the last decision, or only the decision."""
        term, decided = self._link.term, self._decided
        if self._out == decided:
            self._since = now
        while self._out < min(self._last, decided + self._window):
            self._out += 1
            self._fed = max(self._fed, self._out)
            self._sent_decision = decided
            self._emit(self._step(self._out))
        if self._sent_decision < decided:
            self._sent_decision = decided
            self._emit(ev.SendDecision(term, decided, self._assignment, self._norms))

    def _feed_moved(self, moved: pnode_pb2.ShardsMoved) -> None:
        """Resends the shards of undecided steps that have moved to other hosts."""
        before = self._assignment
        if not self._link.ready or moved.number <= before.number:
            return
        self._assignment = before.after(moved)
        both = enumerate(zip(self._assignment.attempts, before.attempts, strict=True))
        shards = tuple(shard for shard, (attempt, earlier) in both if attempt != earlier)
        for step in range(self._decided + 1, self._out + 1):
            self._emit(self._step(step, shards))

    def _step(self, step: int, shards: tuple[int, ...] | None = None) -> ev.FeedStep:
        term, batch, decided = self._link.term, self._held[step], self._decided
        return ev.FeedStep(term, step, batch, self._assignment, decided, self._norms, shards)

    def _pause(self, now: float) -> None:
        """Ends the run at the orchestrator, which commits everything, before starting another."""
        if self._pausing_since is None:
            self._pausing_since, self._pause_reported = now, False
            self._send_end()
        elif now >= self._pausing_since + REPORT_WAIT_S and not self._pause_reported:
            self._pause_reported = True
            self._emit(
                ev.Notice(f"training pauses until the last {len(self._held)} steps are committed")
            )

    def _repeat_end(self) -> None:
        if self._ending and self._link.up and self._begun_stream == self._link.stream:
            self._send_end()

    def _send_end(self) -> None:
        end = pb.TrainEnd(last_step=self._last)
        self._emit(ev.Send(self._link.stream, pb.TrainCommand(end=end)))

    def _report_failure(self, step: int, host: str, reason: str) -> None:
        failed = pb.TrainFailed(
            term=self._link.term, step=step, host=host, reason=reason[:CAUSE_CHARS_MAX]
        )
        self._emit(ev.Send(self._link.stream, pb.TrainCommand(failed=failed)))

    def _fail(self, error: P2PNetError, now: float) -> None:
        self.over = True
        self._out = self._decided
        if self._link.up:
            self._link.close_stream(str(error), now)
        self._emit(ev.GiveUp(error))
