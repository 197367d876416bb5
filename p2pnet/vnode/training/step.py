"""The 1F1B pipeline schedule: orders forward, backward and optimizer steps on a host. Sans-I/O.

    activations ─► RunForward ─► SendActivations …  … gradients ─► RunBackward ─► SendGradients
                                                                       │ all of the step
                              next step ◄── RunApply ◄── decided ◄── Report (gradients held)

One `StepCore` runs all pipeline stages (`p2pnet.graph.stages`) of a network on its host. Messages
may be late, early, duplicated or reordered; that never changes results. Each stage processes
micro-batches strictly in sequence, numbered through all steps. Backward passes have priority over
forward passes, and few forward passes may await their backward pass, so no more activations are
kept than the pipeline needs (1F1B: Narayanan et al., "PipeDream", SOSP 2019).

`PipelineConfig` determines when a step is applied:
- usually once it is decided: every VNode has reported that it holds its gradients. The state after
  step s stays intact until step s+1 is decided, which messages of the next step announce. With a
  staleness of k, forward passes of the next k steps run meanwhile, and their backward passes use
  the same weights as their forward passes (weight stashing);
- with local learning immediately, since no other VNode's gradients matter; but no step begins more
  than `ahead` steps after the last decided one.

A step may instead train single subgraphs (`PartsArrived`). All stages skip it together, once the
subgraphs on this host are computed.

The shell runs `Run...` effects in order, returns each result as a `...Done` event, and answers a
message with a refusal if its effects include a `Refuse`. Consecutive passes may run at once, but
the results of each stage, shard and direction must come in order.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from p2pnet.errors import RefusedError
from p2pnet.graph.settings import IN_FLIGHT_MAX
from p2pnet.graph.stages import Stage
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, FAILED, STALE_TERM, UNKNOWN_TERM
from p2pnet.vnode.training import step_events as m
from p2pnet.vnode.training.shard_progress import Inbox, PipelineProgress, ShardProgress

AHEAD_STEPS_MAX = 2  # messages are accepted up to this far beyond the present step
EDGE_QUEUE_MAX = 8  # waiting micro-batches per edge
UNSENT_MAX = 4  # forward passes per stage with undelivered outputs; `ahead` if that is more
# Computations given to the shell at a time: one runs and one is next, or one for each worker.
# Stages that run on external systems do not count, so that local work never waits for them.
RUNNING_MAX = 2


class StepCore:
    """Schedules the training steps of a network's VNodes on this host (1F1B), in one term.

    It starts from the state after `base_step`. Each term has a new core.

    Attributes:
        applied_step, reported_step, decided_step: the last step that was applied, reported, and
            known to be decided.
        failed: why training has stopped until the next term, or "".
        workers: how many passes the shell runs at once; the shell may change it.
    """

    def __init__(
        self,
        name: str,
        stages: Sequence[Stage],
        pace: m.PipelineConfig,
        *,
        term: int,
        base_step: int,
        shards: Sequence[Sequence[int]] | None = None,
    ) -> None:
        """`shards` lists, for each data-parallel shard, the stages that this host computes."""
        self.term = term
        self.stages = tuple(stages)
        self.pace = pace
        self.applied_step = base_step
        self.reported_step = base_step
        self.decided_step = base_step
        self.failed = ""
        self.workers = 1
        self._name = name
        self._applying = False
        self._running = 0
        self._save_step = -1  # to be saved as soon as it is applied
        self._kept_step = -1  # the step whose snapshot the shell has or is taking
        self._norms: dict[int, float] = {}  # of decided steps that are not applied
        # By step, the `batch_samples` and `micro_batches` of its messages; 0 in a subgraph step.
        self._sizes: dict[int, tuple[int, int]] = {}
        self._parts: dict[int, object] = {}  # payloads of subgraph steps; None once started
        self._metrics: dict[int, dict[int, list[m.Metrics]]] = {}  # by step and shard
        self._gathered: dict[int, None] = {}  # steps whose all-reduce is done
        self._assignment_number = 0
        self._began_after = base_step  # the last step before the current replica assignment
        self._pipeline = PipelineProgress(pace.micro_batches, pace.shards)
        for shard in range(pace.shards):
            here = range(len(self.stages)) if shards is None else shards[shard]
            self._pipeline.start(shard, self.stages, here, base_step)

    def handle(self, event: m.Event, now: float) -> Sequence[m.Effect]:
        """Processes an event. Raises ValueError for a result that was not asked for."""
        if not isinstance(event, m.Arrival | m.PartsArrived | m.Decided):
            return self._result(event)
        effects: list[m.Effect] = []
        try:
            if isinstance(event, m.Arrival):
                self._arrived(event)
            elif isinstance(event, m.PartsArrived):
                self._parts_arrived(event)
            else:
                self._note_decision(event)
                if isinstance(event, m.SaveRequested):
                    effects = self._save(event.step)
        except RefusedError as error:
            effects = [m.Refuse(error.code, str(error))]
        return [*effects, *self._advance()]

    def _result(self, event: m.Event) -> Sequence[m.Effect]:
        match event:
            case m.ForwardDone():
                return self._forward_done(event)
            case m.Sent():
                return self._sent(event)
            case m.BackwardDone():
                return self._backward_done(event)
            case m.AllReduceDone():
                if event.number == self._assignment_number:
                    self._gathered[event.step] = None
                return [*self._reports(), *self._advance()]
            case m.ShardsMoved():
                return self._shards_moved(event)
            case m.PartsDone():
                return self._parts_done(event)
            case m.ApplyDone():
                return self._apply_done(event)
            case m.ComputeFailed():
                self.failed = event.reason
                return []
            case _:
                raise AssertionError(event)

    def wants(self, event: m.Arrival) -> bool:
        """Whether `handle` needs the payload, which must then be decoded first."""
        try:
            self._check_place(event)
            self._check_decision(event.term, event.decided_step, event.norms)
            self._check_time(event)
        except RefusedError:
            return False
        if self._is_late(event):
            return False
        known = self._pipeline.number(event) in self._place(event)[1].digests
        return not (known and event.digest)  # a duplicate is recognised by its stated digest

    def decision(self) -> tuple[int, tuple[float, ...]]:
        """The last decided step and the last norms, which every sent message includes."""
        if not self.pace.clips:
            return self.decided_step, ()
        newest = range(self.decided_step - self.pace.staleness, self.decided_step + 1)
        return self.decided_step, tuple(self._norms[n] for n in newest if n in self._norms)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold.

        Above all: a step is decided only after it is reported, and applied only after it is
        decided, except with local learning.
        """
        pace = self.pace
        if not pace.ahead:
            assert self.applied_step <= self.decided_step <= self.reported_step
            # A standby that takes over after a failure catches up from its own step.
            since = max(self.applied_step, self._began_after)
            works = self._pipeline or pace.shared
            assert not works or self.reported_step <= since + 1 + pace.staleness
            assert not self._applying or self.decided_step > self.applied_step
        assert self.applied_step <= self.reported_step
        assert 0 <= self._running <= max(RUNNING_MAX, self.workers)
        applied = self.applied_step * self._pipeline.stride
        for state in self._pipeline:
            assert applied <= state.backwarded <= state.turned <= state.forwarded <= state.begun
            assert state.sent <= state.forwarded
            assert state.begun - state.backwarded <= IN_FLIGHT_MAX
            # the step before the newest begun
            before = (state.begun - 1) // self._pipeline.stride
            allowed = max(self.applied_step, self._began_after) + self._applying + pace.staleness
            assert state.begun == applied or before <= allowed
            for inbox in state.inboxes:
                assert len(inbox.payloads) <= EDGE_QUEUE_MAX
                assert len(inbox.digests) <= self._steps_accepted * self._pipeline.stride

    # Messages from peers. These methods raise RefusedError.

    def _note_decision(self, event: m.Arrival | m.PartsArrived | m.Decided) -> None:
        """Records the decision that a message carries, if it is of this term."""
        step = event.step if isinstance(event, m.Decided) else event.decided_step
        if not self._pipeline and not self.pace.shared:  # there is nothing to compute or to hold
            self.reported_step = max(self.reported_step, step)
        self._check_decision(event.term, step, event.norms)
        self.decided_step = max(self.decided_step, step)
        for back, norm in enumerate(reversed(event.norms)):
            if step - back > self.applied_step:
                self._norms.setdefault(step - back, norm)
        self._trim_norms()

    def _check_decision(self, term: int, step: int, norms: Sequence[float]) -> None:
        if term != self.term:
            code = STALE_TERM if term < self.term else UNKNOWN_TERM
            raise self._error(f"is in term {self.term} here, not {term}", code)
        # A step is decided when *every* VNode has reported it, so it cannot be decided before this
        # host has reported it.
        if step > self.reported_step:
            raise self._error(f"has not reported step {step}, so it cannot be decided")
        if any(not 0 <= norm < math.inf for norm in norms):  # nor NaN
            raise self._error("received an invalid norm")
        for back, norm in enumerate(reversed(norms)):
            if self._norms.get(step - back, norm) != norm:
                raise self._error(f"received two norms for step {step - back}")
        new = range(max(self.decided_step, self.applied_step) + 1, step + 1)
        if self.pace.clips and any(step - each >= len(norms) for each in new):
            raise self._error(f"clips gradients, but did not receive all norms up to step {step}")

    def _arrived(self, event: m.Arrival) -> None:
        self._check_place(event)
        self._note_decision(event)
        self._store(event)

    def _check_place(self, event: m.Arrival) -> None:
        """Refuses a tensor that no local stage expects."""
        count = event.micro_batches
        if bool(count) == bool(self.pace.micro_batches) or count % self.pace.shards:
            raise self._error(f"cannot have {count} micro-batches in step {event.step}")
        if not 0 <= event.micro_batch < (count or self.pace.micro_batches):
            raise self._error(f"has no micro-batch {event.micro_batch}")
        shard = self._pipeline.shard(event)
        if event.attempt > self._pipeline.attempts[shard]:
            raise self._error(f"has shard {shard} on another host, as far as this peer knows", BUSY)
        if self._pipeline.started_again(event):
            return  # late, and ignored
        if self._pipeline.inbox(event) is None:
            receiver, sender = event.node[:80], event.sender[:80]
            what = f"input {event.slot} of {receiver} from {sender}"
            if isinstance(event, m.GradientArrived):
                what = f"{receiver} that feeds input {event.slot} of {sender}"
            raise self._error(f"has no {what}")
        if event.batch_samples < 1:
            raise self._error(f"got a batch size of {event.batch_samples} in step {event.step}")
        self._check_batch(event.step, (event.batch_samples, count))

    def _check_batch(self, step: int, sizes: tuple[int, int]) -> None:
        if step < 1:
            raise self._error(f"has no step {step}: steps count from 1")
        if sizes != self._sizes.get(step, sizes):
            raise self._error(f"got different batch sizes in step {step}")

    def check_step(self, step: int) -> None:
        """Refuses a step's messages if they cannot be accepted now, unless it is applied."""
        if step <= self.applied_step:
            return  # late: it can no longer change anything
        if self.failed:
            raise self._error(f"failed here and waits for the next term: {self.failed}", FAILED)
        if step > self.applied_step + self._steps_accepted:
            raise self._error(f"is at step {self.applied_step + 1} here: try again later", BUSY)

    def _is_late(self, event: m.Arrival) -> bool:
        """Whether a message is too late to change anything."""
        return event.step <= self.applied_step or self._pipeline.started_again(event)

    def _check_time(self, event: m.Arrival) -> None:
        if self._is_late(event):
            return
        self.check_step(event.step)
        state, _ = self._place(event)
        begun = state.begun if isinstance(event, m.ActivationArrived) else state.turned
        # The next ones due are always accepted, so that no sender waits forever.
        if self._pipeline.number(event) >= begun + EDGE_QUEUE_MAX:
            raise self._error(f"has {EDGE_QUEUE_MAX} micro-batches waiting for {event.node}", BUSY)

    def _store(self, event: m.Arrival) -> None:
        self._check_time(event)
        if self._is_late(event):
            return
        _, inbox = self._place(event)
        if not inbox.put(self._pipeline.number(event), event.payload, event.digest):
            raise self._error(f"got two different tensors for the same input in step {event.step}")
        self._sizes[event.step] = event.batch_samples, event.micro_batches

    def _parts_arrived(self, event: m.PartsArrived) -> None:
        self._note_decision(event)
        self._check_batch(event.step, (0, 0))
        self.check_step(event.step)
        if event.step > self.applied_step:
            self._sizes[event.step] = 0, 0
            self._parts.setdefault(event.step, event.payload)  # ignores duplicates

    def _place(self, event: m.Arrival) -> tuple[ShardProgress, Inbox]:
        found = self._pipeline.inbox(event)
        assert found is not None, "`_check_place` has refused it otherwise"
        return found

    @property
    def _steps_accepted(self) -> int:
        """How many steps after the applied one may send messages."""
        return 1 + self.pace.staleness + AHEAD_STEPS_MAX

    def _save(self, step: int) -> list[m.Effect]:
        if step == self._kept_step:
            return []
        if step < self.applied_step or (step == self.applied_step and self._applying):
            raise self._error(f"no longer has the state after step {step}")
        if step == self.applied_step:
            return [m.RunSave(step)]
        self._save_step = step
        return []

    # Results from the shell

    def _forward_done(self, event: m.ForwardDone) -> Sequence[m.Effect]:
        if (state := self._progress_of(event)) is None:
            return self._advance()
        self._check_due(event, state.forwarded, state.begun)
        state.forwarded += 1
        if event.metrics is not None:
            of_step = self._metrics.setdefault(event.step, {})
            of_step.setdefault(state.shard, []).append(event.metrics)
        effects: list[m.Effect] = []
        if state.stage.outputs:
            effects.append(self._sending(m.SendActivations, event, event.outputs))
        else:
            state.sent += 1
        if not state.stage.learns:
            state.turned += 1
            self._pipeline.completed(state, event)
        return [*effects, *self._reports(), *self._advance()]

    def _sent(self, event: m.Sent) -> Sequence[m.Effect]:
        if self._pipeline.started_again(event):
            return []
        state = self._pipeline.progress(event)
        if state.sent >= state.forwarded:
            raise ValueError(f"micro-batch {event.micro_batch} was sent, but not to be sent")
        state.sent += 1  # in any order: they are only counted
        return self._advance()

    def _backward_done(self, event: m.BackwardDone) -> Sequence[m.Effect]:
        if (state := self._progress_of(event)) is None:
            return self._advance()
        self._check_due(event, state.backwarded, state.turned)
        self._pipeline.completed(state, event)
        effects: list[m.Effect] = []
        if event.gradients:
            effects.append(self._sending(m.SendGradients, event, event.gradients))
        return [*effects, *self._reports(), *self._advance()]

    def _sending(
        self, kind: type[m.Send], of: m.ForwardDone | m.BackwardDone, tensors: tuple[object, ...]
    ) -> m.Send:
        where, (samples, count) = (of.stage, of.step, of.micro_batch), self._sizes[of.step]
        return kind(*where, tensors, samples, *self.decision(), of.attempt, micro_batches=count)

    def _parts_done(self, event: m.PartsDone) -> Sequence[m.Effect]:
        begun = event.step in self._parts and self._parts[event.step] is None
        if not begun or event.step != self.reported_step + 1:
            raise ValueError(f"unexpected result of parts in step {event.step}")
        self._computed(event)
        self._pipeline.skip_step()
        return [*self._reports(), *self._advance()]

    def _reports(self) -> list[m.Effect]:
        """Reports for all steps that are complete now."""
        effects: list[m.Effect] = []
        while self._is_held(self.reported_step + 1):
            self.reported_step += 1
            by_shard = sorted(self._metrics.get(self.reported_step, {}).items())
            shards = tuple((shard, m.combined(parts)) for shard, parts in by_shard)
            metrics = shards[0][1] if shards else None
            if len(shards) > 1:
                metrics = m.combined([found for _, found in shards])
            shards = shards if self.pace.shards > 1 else ()
            effects.append(m.Report(self.reported_step, metrics, shards, self._assignment_number))
        return effects

    def _is_held(self, step: int) -> bool:
        if step not in self._gathered if self.pace.shared else not self._pipeline:
            return False
        return all(state.backwarded >= step * self._pipeline.stride for state in self._pipeline)

    def _shards_moved(self, event: m.ShardsMoved) -> Sequence[m.Effect]:
        """Restarts shards that this host takes over, or whose results other hosts need again."""
        before = event.from_step - 1
        if before < self.applied_step or self.failed:
            return []
        self._assignment_number, self.stages = event.number, tuple(event.stages)
        for shard, (attempt, here) in event.shards.items():
            self._pipeline.attempts[shard] = attempt
            self._pipeline.start(shard, self.stages, here, before)
            for step, metrics in self._metrics.items():
                if step > before:
                    metrics.pop(shard, None)
        self._parts = {step: parts for step, parts in self._parts.items() if step <= before}
        # All earlier steps are decided. Later ones are reported again, because another host may
        # need the gradients that this one holds.
        self.reported_step = self._began_after = before
        self._gathered = {step: None for step in self._gathered if step <= before}
        return [m.RunRestart(tuple(event.shards), event.from_step), *self._advance()]

    def _apply_done(self, event: m.ApplyDone) -> Sequence[m.Effect]:
        if not self._applying or event.step != self.applied_step + 1:
            raise ValueError(f"step {event.step} was not to be applied")
        self._applying = False
        self.applied_step = event.step
        self._computed(event)
        self._sizes.pop(event.step, None)
        self._parts.pop(event.step, None)
        self._metrics.pop(event.step, None)
        self._gathered.pop(event.step, None)
        self._trim_norms()
        self._pipeline.forget(event.step)
        every = self.pace.snapshot_every
        if self._save_step == event.step or (every and event.step % every == 0):
            self._kept_step = event.step if every else -1
            return [m.RunSave(event.step), *self._advance()]  # before the next step is applied
        return self._advance()

    # Scheduling

    def _advance(self) -> list[m.Effect]:
        """The computations that may start now."""
        effects: list[m.Effect] = []
        while not self.failed and self._running < max(RUNNING_MAX, self.workers):
            effect = self._next_apply() or self._next_parts()
            effect = effect or self._next_backward() or self._next_forward()
            if effect is None:
                break
            if not self._is_external(effect):
                self._running += 1
            effects.append(effect)
        return effects

    def _is_external(self, of: m.Effect | m.Event) -> bool:
        return isinstance(of, m.OfStage) and bool(self.stages[of.stage].elsewhere)

    def _next_apply(self) -> m.Effect | None:
        step = self.applied_step + 1
        due = self.reported_step if self.pace.ahead else self.decided_step
        if self._applying or due < step:
            return None
        self._applying = True
        return m.RunApply(step, self._norms.get(step, 0.0))

    def _next_parts(self) -> m.Effect | None:
        step = self.reported_step + 1  # all earlier steps are computed
        if (payload := self._parts.get(step)) is None or not self._may_begin(step):
            return None
        self._parts[step] = None
        return m.RunParts(step, payload)

    def _next_backward(self) -> m.Effect | None:
        for state in self._pipeline:
            number = state.turned
            if number < state.forwarded and all(number in inbox.payloads for inbox in state.back):
                state.turned += 1
                gradients = tuple(inbox.payloads.pop(number) for inbox in state.back)
                step = self._pipeline.step(number)
                count, attempt = self._sizes[step][1], self._pipeline.attempts[state.shard]
                where = state.index, step, self._pipeline.micro_batch(state, number, count)
                return m.RunBackward(*where, gradients, attempt, micro_batches=count)
        return None

    def _next_forward(self) -> m.Effect | None:
        for state in self._pipeline:
            number = state.begun
            step = self._pipeline.step(number)
            if not self._may_begin(step) or number - state.backwarded >= self._in_flight_max:
                continue
            if self._awaits_own_backward(state):
                continue
            # Consumers acknowledge outputs after a round trip. That costs nothing if gradients
            # are awaited anyway, but would limit the speed with local learning.
            if state.forwarded - state.sent >= max(UNSENT_MAX, self.pace.ahead):
                continue
            if all(number in inbox.payloads for inbox in state.into):
                state.begun += 1
                inputs = tuple(inbox.payloads.pop(number) for inbox in state.into)
                (samples, count), attempt = self._sizes[step], self._pipeline.attempts[state.shard]
                where = state.index, step, self._pipeline.micro_batch(state, number, count)
                return m.RunForward(*where, inputs, samples, attempt, micro_batches=count)
        return None

    def _awaits_own_backward(self, state: ShardProgress) -> bool:
        """Whether a packed network's last stage would hold more packs than there are workers."""
        if self.pace.micro_batches or state.stage.outputs:
            return False
        waiting = (line.begun - line.turned for line in self._pipeline if not line.stage.outputs)
        return sum(waiting) >= self.workers

    @property
    def _in_flight_max(self) -> int:
        """The micro-batches in flight per shard, limited so that no shard blocks another."""
        return max(1, IN_FLIGHT_MAX // self.pace.shards)

    def _may_begin(self, step: int) -> bool:
        """Whether the state for a forward pass of that step is available."""
        if self.pace.ahead and step > self.decided_step + self.pace.ahead:
            return False
        # A step whose `RunApply` was issued counts as applied, since effects run in order.
        return step <= self.applied_step + self._applying + 1 + self.pace.staleness

    def _trim_norms(self) -> None:
        """Keeps norms that are needed here, or that other hosts may not have received."""
        oldest = min(self.applied_step + 1, self.decided_step - self.pace.staleness)
        self._norms = {step: norm for step, norm in self._norms.items() if step >= oldest}

    def _progress_of(self, event: m.ForwardDone | m.BackwardDone) -> ShardProgress | None:
        """Returns the progress record of a result, or None if its shard has restarted since."""
        self._computed(event)
        return None if self._pipeline.started_again(event) else self._pipeline.progress(event)

    def _check_due(self, event: m.ForwardDone | m.BackwardDone, done: int, begun: int) -> None:
        if self._pipeline.number(event) != done or done >= begun:
            where = f"micro-batch {event.micro_batch} of step {event.step}"
            raise ValueError(f"unexpected result of {where}")

    def _computed(self, event: m.ForwardDone | m.BackwardDone | m.PartsDone | m.ApplyDone) -> None:
        if self._is_external(event):
            return
        if not self._running:
            raise ValueError("a result without a computation")
        self._running -= 1

    def _error(self, what: str, code: int = BAD_REQUEST) -> RefusedError:
        return RefusedError(f"{self._name} {what}", code=code, epoch=self.term)
