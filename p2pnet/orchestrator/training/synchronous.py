"""Synchronous training: a step is decided when all VNodes hold its gradients. Sans-I/O.

`StepLedger` decides steps and schedules snapshots, `ShardBalance` moves work away from stragglers,
and a `StepVerifier` approves each step if the network is verified.
"""

from __future__ import annotations

import math

from p2pnet.base.core import Tick
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.graph.settings import LOCAL
from p2pnet.graph.training_mode import keeps_states, mode_of
from p2pnet.hops.timings import STEP_STALL_S, WORKING_EVERY_S
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training import step_ledger
from p2pnet.orchestrator.training.shard_balancing import ShardBalance
from p2pnet.orchestrator.training.step_ledger import Decide, Saved, Unsaved
from p2pnet.orchestrator.training.strategy import TrainingStrategy
from p2pnet.orchestrator.training.verifier import Verifier
from p2pnet.v1 import orchestrator_pb2, vnode_pb2
from p2pnet.v1.orchestrator_pb2 import ReportRequest

SNAPSHOT_RETRY_S = 5.0  # after a host could not store its states


class SynchronousTraining(TrainingStrategy):
    """Trains a network step by step, on the hosts of its VNodes."""

    def __init__(self, network: ControllerState, verifier: Verifier | None) -> None:
        super().__init__(network, verifier)
        if verifier is not None:
            self.commits.verifier = verifier.for_steps(network, self.commits.journal)
        self._verifier = self.commits.verifier
        self._balance = ShardBalance(network.assignment)
        self._rolls_back = False  # once no snapshot is in progress; see `_roll_back`
        self._snapshot_again_at: float | None = None
        self._working_at = -math.inf  # when the feeder was last told so
        self._worked_at: dict[str, float] = {}  # when each host last said so
        self._reset()

    @property
    def step(self) -> int:
        return self._ledger.decided

    def host_replied(self, event: m.HostReplied | m.HostFailed) -> None:
        """Handles a host's reply to a request to store states or to compare results."""
        if isinstance(event.call.request, vnode_pb2.SaveRequest):
            outcome = self.commits.host_replied(event)
            if outcome is not None:
                self._feed(outcome)
            if isinstance(outcome, Saved):
                self._network.flush_log()
            elif isinstance(outcome, Unsaved):
                self._snapshot_again_at = self._network.now + SNAPSHOT_RETRY_S
                if self._rolls_back:
                    self._roll_back()
        elif self._verifier is not None and (approved := self._verifier.compared(event)):
            self._feed(approved)

    def tick(self) -> None:
        """Detects stalled steps, and retries commits and snapshots."""
        self._note_work()
        now, due = self._network.now, self._ledger.deadline()
        if due is not None and now >= due:
            self._feed(Tick())
        self.commits.tick()
        if self._snapshot_again_at is not None and now >= self._snapshot_again_at:
            self._snapshot_again_at = None
            self.request_snapshot()

    def _note_work(self) -> None:
        """Keeps the ledger and the feeder waiting while work goes on, since a step may take hours.

        If the step is overdue all the same, the feeder says so, and those that claim to work are
        blamed.
        """
        network = self._network
        working, network.working = network.working, {}
        self._worked_at = {h: at for h, at in self._worked_at.items() if h in network.hosts.alive}
        self._worked_at |= dict.fromkeys(working, network.now)
        if not (working or self._ledger.is_verifying or self.commits.busy):
            return
        self._feed(step_ledger.Working())
        if network.now >= self._working_at + WORKING_EVERY_S:
            self._working_at = network.now
            network.send_to_feeder(orchestrator_pb2.TrainEvent(working=orchestrator_pb2.Working()))

    def deadline(self) -> float | None:
        times = self._ledger.deadline(), self.commits.retry_at, self._snapshot_again_at
        return min((at for at in times if at is not None), default=None)

    def check(self) -> None:
        super().check()
        self._ledger.check()
        assert not self._network.ready or self._ledger.term == self._network.term

    def begin_term(self) -> None:
        self._rolls_back, self._snapshot_again_at = False, None
        self._balance = ShardBalance(self._network.assignment)
        if self._verifier is not None:
            self._verifier.begin_term()
        super().begin_term()

    def request_snapshot(self, *, last: bool = False) -> None:
        self._feed(step_ledger.SnapshotWanted(last))

    def _reset(self) -> None:
        network, graph = self._network, self._network.graph
        self.commits.norms = ()
        self._ledger = step_ledger.StepLedger(
            vnodes=self._reporters(),
            term=network.term,
            step=network.committed_step,
            cut_every=graph.cut_every,
            window=graph.window,
            local=graph.learning == LOCAL,
            keeps_states=keeps_states(graph),
            clips=graph.clip_norm > 0,
            norms_kept=graph.staleness + 1,
            attempt=network.assignment.number,
            checked=self._verifier is not None,
            patience_s=STEP_STALL_S + graph.slow_step_s,
            age_max_s=mode_of(graph).snapshot_age_max_s,
            began_at=network.now,
        )

    def _data_ends(self, last_step: int) -> None:
        self._feed(step_ledger.EndOfData(last_step))

    def _after_commit(self) -> None:
        self._finish()
        if self._rolls_back and not self.commits.busy:
            self._roll_back()

    def _reassign(self, after: ReplicaAssignment) -> None:
        super()._reassign(after)
        self._balance = ShardBalance(after)
        self._ledger.assignment_changed(self._reporters(), after.number, self._network.now)

    def _reporters(self) -> tuple[str, ...]:
        graph, assignment = self._network.graph, self._network.assignment
        return assignment.workers(graph.held_values) if assignment.copied else tuple(graph.vnodes())

    def _feed(self, event: step_ledger.Event) -> None:
        for effect in self._ledger.handle(event, self._network.now):
            match effect:
                case step_ledger.Decide():
                    self._decided(effect)
                case step_ledger.Snapshot():
                    self.commits.norms = self._ledger.norms
                    self.commits.store(effect.step, effect.decided)
                case step_ledger.Complete():
                    self._complete(effect.step)
                case step_ledger.Finished():
                    self._finishing = effect.step
                    self._finish()
                case step_ledger.NotFinite():
                    self._abort_run(f"step {effect.step}: its gradients have no finite norm")
                case step_ledger.Stalled():
                    missing = ", ".join(effect.missing)
                    reason = f"step {effect.step} has stalled: no report from {missing}"
                    self._network.recover(reason, effect.missing[0])

    def _complete(self, step: int) -> None:
        """Has the verifier approve a step, or other replicas recompute it first."""
        assert self._verifier is not None
        is_last = self._ledger.snapshots_after(step)
        outcome = self._verifier.complete(step, self._ledger.saved, is_last=is_last)
        if isinstance(outcome, step_ledger.Approved):
            self._feed(outcome)
        elif outcome is not None:
            self._reassign(outcome)

    def _decided(self, step: Decide) -> None:
        super()._decided(step)
        network = self._network
        rows = self._balance.decided(network.now) if network.graph.lanes > 1 else None
        if rows is not None:
            after = network.assignment.with_rows(rows, self.step + 1)
            network.emit("lanes_moved", rows=list(rows), epoch=network.term, step=after.from_step)
            self._reassign(after)

    def _reported(self, host: str, vnodes: tuple[str, ...], report: ReportRequest) -> None:
        verifier = self._verifier
        reporters = (host,) if self._network.assignment.copied else vnodes
        if not report.HasField("held"):
            if not (report.failure.bad_input and verifier and verifier.doubts(host, report)):
                super()._reported(host, vnodes, report)
        elif verifier is None:
            self._held(host, reporters, report)
        elif (reported := verifier.reported(host, reporters, report)) is not None:
            self._feed(reported)

    def _held(self, host: str, vnodes: tuple[str, ...], report: ReportRequest) -> None:
        """Handles a report that a host holds the gradients of a step."""
        network, held = self._network, report.held
        if held.late and report.id.attempt == network.assignment.number:
            self._balance.late_reported(host, {late.host: late.seconds for late in held.late})
        self._feed(
            step_ledger.Reported(
                vnodes,
                network.term,
                report.id.step,
                held.loss,
                held.correct,
                held.samples,
                tuple(held.squares),
                tuple((row.shard, row.loss, row.correct, row.samples) for row in held.shards),
                report.id.attempt,
            )
        )

    def _feeder_command(self, command: orchestrator_pb2.TrainCommand) -> None:
        network, failed = self._network, command.failed
        if command.HasField("failed") and failed.term == network.term and not failed.host:
            for host, at in self._worked_at.items():  # the step is overdue, but they claim to work
                if network.now < at + WORKING_EVERY_S:
                    network.hosts.blame(host, "", network.now)
        super()._feeder_command(command)
        if command.HasField("fed") and self._verifier is not None:
            self._verifier.fed(command.fed)

    def _feeder_disconnected(self) -> None:
        super()._feeder_disconnected()
        if not self._network.ready:
            return
        if not self._ledger.local:
            self.request_snapshot(last=True)  # keeps the decided steps
        elif self._feeder.dirty and not self.commits.busy:
            self._roll_back()
        else:
            self._rolls_back = self._feeder.dirty

    def _roll_back(self) -> None:
        """Returns to the last commit after the feeder of a `local` network has left mid-run.

        The VNodes are now at different steps, and only snapshots are consistent across them.
        """
        self._rolls_back = False
        step = self._network.committed_step
        self._network.recover(f"its feeder has left: back to the commit at step {step}", "")
