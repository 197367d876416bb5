"""Training of a ready network in steps: what is decided, when it is stored, and the feeder. Pure.

A part of `Controller`, which is told of problems through `ControllerState.trouble`. `StepLedger`
decides steps, `Commits` brings cuts into the log, `VerifiedSteps` finds out who lies.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

from p2pnet.base.core import Tick
from p2pnet.features.diloco.coordinator import DilocoTraining
from p2pnet.features.diloco.verified_rounds import RoundVerification
from p2pnet.features.verification.step_verification import StepVerification
from p2pnet.features.verification.verified_steps import VerifiedSteps
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.graph.draft import LOCAL
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, FAILED, REASON_CHARS_MAX
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, Phase
from p2pnet.orchestrator.training import step_ledger
from p2pnet.orchestrator.training.commits import Commits
from p2pnet.orchestrator.training.feeder_state import decided, refused, why_busy
from p2pnet.orchestrator.training.job_metrics import JobMetrics
from p2pnet.orchestrator.training.journal import Journal
from p2pnet.orchestrator.training.repeated_failures import RepeatedFailures
from p2pnet.orchestrator.training.shard_balancing import Pace, ShardBalance
from p2pnet.v1 import common_pb2, orchestrator_pb2, vnode_pb2

TrainEvent = orchestrator_pb2.TrainEvent

SNAPSHOT_RETRY_S = 5.0  # after a host could not store its states


Event = m.ReportArrived | m.FeederConnected | m.FeederDisconnected | m.FeederCommand | m.JobBlocked


class Training:
    """The steps of one network while it is placed.

    Attributes:
        commits: its cuts.
        rounds: those of a network whose peers train apart; else None.
        feeder: the feeder, as in the shared state.
        steps_decided, step_bytes: totals since this orchestrator took the network.
        pace: of steps with the present hosts.
    """

    def __init__(
        self, network: ControllerState, checks: StepVerification | RoundVerification | None
    ) -> None:
        self.feeder = network.feeder
        self.steps_decided = 0
        self.step_bytes = 0
        self._network = network
        self._journal = Journal()
        self._checked = None
        if isinstance(checks, StepVerification):
            self._checked = VerifiedSteps(network, checks, self._journal)
        self.commits = Commits(network, self._journal, self._checked)
        self.pace = Pace()
        self._balance = ShardBalance(network.assignment)
        self._ledger = self._new_ledger()
        self._finishing: int | None = None  # the step after which the feeder is done
        self._goes_back = False  # return to the last cut once no cut is on its way
        self._snapshot_again_at: float | None = None
        self._figures = JobMetrics()
        self._failures = RepeatedFailures()
        self._job_waits = ""
        self.rounds: DilocoTraining | None = None
        if network.graph.rounds:
            checked = checks if isinstance(checks, RoundVerification) else None
            self.rounds = DilocoTraining(network, self.commits, self._round_decided, checked)

    def handle(self, event: Event) -> None:
        """Handles an event from a host or feeder."""
        match event:
            case m.ReportArrived():
                self._reported(event)
            case m.FeederConnected():
                self._feeder_came(event)
            case m.FeederDisconnected():
                self._feeder_left(event.feeder)
            case m.FeederCommand():
                if event.feeder == self.feeder.stream:
                    self._feeder_says(event.command)
            case m.JobBlocked():
                self._job_waits = event.reason[:REASON_CHARS_MAX]

    def host_replied(self, event: m.HostReplied | m.HostFailed) -> None:
        """A host has stored or compared what it was asked to, or has failed."""
        match event.asked.request:
            case vnode_pb2.SaveRequest() as asked:
                found = self.commits.host_replied(asked, event)
                if found is not None:
                    self._feed(found)
                if isinstance(found, step_ledger.Saved):
                    self._network.flush_log()
                elif isinstance(found, step_ledger.Unsaved):
                    self._snapshot_again_at = self._network.now + SNAPSHOT_RETRY_S
                    if self._goes_back:
                        self._go_back()
            case vnode_pb2.CompareRequest() as asked if self._checked is not None:
                if (approved := self._checked.compared(asked, event)) is not None:
                    self._feed(approved)
            case _ if self.rounds is not None:
                self.rounds.host_replied(event)

    def tick(self) -> None:
        """Does what is due; the network is ready."""
        now = self._network.now
        due = self._ledger.deadline()
        if due is not None and now >= due:
            self._feed(Tick())
        if self.commits.retry_at is not None and now >= self.commits.retry_at:
            self.commits.retry_at = None
            self._network.flush_log()
        if self._snapshot_again_at is not None and now >= self._snapshot_again_at:
            self._snapshot_again_at = None
            self._feed(step_ledger.SnapshotWanted())
        if self.rounds is not None:
            self.rounds.tick()

    def deadline(self) -> float | None:
        """When `tick` must be called next, while the network is ready."""
        times = [self._ledger.deadline(), self.commits.retry_at, self._snapshot_again_at]
        if self.rounds is not None:
            times.append(self.rounds.deadline())
        return min((at for at in times if at is not None), default=None)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        self._ledger.check()
        if self._network.ready:
            assert self._ledger.term == self._network.term
            assert self._network.committed_step <= self._ledger.decided

    @property
    def step(self) -> int:
        """The last decided step."""
        return self._ledger.decided

    @property
    def detail(self) -> str:
        """How far a round is, or what a job waits for; "" if there is nothing to say."""
        if self._job_waits and self._network.job is not None and not self.feeding:
            return self._job_waits
        return "" if self.rounds is None else self.rounds.detail

    def job_status(self) -> orchestrator_pb2.JobStatus | None:
        """The last training job; None: there was none."""
        job = self._network.history.job
        if job is None:
            return None
        return orchestrator_pb2.JobStatus(
            begin=job.signed,
            end=job.end,
            epochs=self._figures.rows(),
            scores=job.scores,
            kept=[int(commit.step) for commit in job.kept],
        )

    @property
    def has_uncommitted_work(self) -> bool:
        """Whether a decided step or a cut is not in the log yet."""
        return self._ledger.decided > self._network.committed_step or self.commits.busy

    @property
    def feeding(self) -> bool:
        """Whether a feeder sends batches."""
        return self.feeder.feeds

    @property
    def disputed(self) -> bool:
        """Whether a third host is needed to find out who of two has lied."""
        return self._checked is not None and self._checked.disputed

    # Called by the conductor

    def begin_term(self) -> None:
        """All hosts agreed: start from the last commit."""
        self.feeder.dirty = self._goes_back = False
        self._finishing = self._snapshot_again_at = None
        self._ledger = self._new_ledger()
        self._figures.undone()
        self._balance, self.pace = ShardBalance(self._network.assignment), Pace()
        if self._checked is not None:
            self._checked.begin_term()
        self.commits.begin_term()
        if self.feeder.here:
            self._feeder_may_begin()

    def interrupt(self, reason: str) -> None:
        """The epoch ends."""
        self.commits.interrupt()
        recovering = orchestrator_pb2.Recovering(reason=reason)
        self._network.send_to_feeder(TrainEvent(recovering=recovering))

    def end(self, code: common_pb2.RefusalCode, reason: str) -> None:
        """This orchestrator has finished with the network."""
        self._network.send_to_feeder(refused(code, reason))
        self.feeder.leaves()

    def terms_changed(self) -> None:
        """The owner's terms are others, which hosts learn with a new epoch: before the next run."""
        self.feeder.dirty = True

    def fail_over(self, host: str, reason: str) -> bool:
        """Lets other copies do the work of a host that has failed, in the same step.

        Returns False, and changes nothing, if a VNode has no other copy.
        """
        network = self._network
        mine = [vnode for vnode, peers in network.assignment.copies.items() if host in peers]
        after = network.assignment.without(host, self._ledger.decided + 1)
        if not mine or not all(map(after.living, mine)):
            return False
        network.hosts.exclude_temporarily(host, network.now)
        network.hosts.lost((host,), ())
        self._move_shards(after)
        if not self.commits.store_again() and any(len(after.living(it)) == 1 for it in mine):
            self.snapshot_soon()  # the next death would undo what is not stored
        network.note(
            "copy_lost", peer=host, epoch=network.term, step=after.from_step, reason=reason
        )
        return True

    def _move_shards(self, after: ReplicaAssignment) -> None:
        """Tells the feeder who computes what; the conductor tells hosts."""
        self._network.assignment = after
        self._balance, self.pace = ShardBalance(after), Pace()
        self._ledger.assignment_changed(self._reporters(), after.number, self._network.now)
        self._network.send_to_feeder(TrainEvent(moved=after.to_proto()))

    def last_snapshot(self, going_to: tuple[str, ...] = ()) -> None:
        """Cuts at once, and decides nothing afterwards; hosts in `going_to` get copies."""
        self.commits.going_to = going_to
        self._feed(step_ledger.SnapshotWanted(last=True))

    def snapshot_soon(self) -> None:
        """Cuts as soon as there is something to store; steps continue."""
        self._feed(step_ledger.SnapshotWanted())

    def snapshot_now(self) -> None:
        """Cuts the present state, unless a cut is under way."""
        if self.commits.busy:
            return
        if self._ledger.decided > self._network.committed_step:
            self._feed(step_ledger.SnapshotWanted())
        else:
            self.commits.store(self._ledger.decided, None, self._ledger.norms)

    def committed(self, before: Mapping[str, common_pb2.BlobRef]) -> None:
        """The log has a new commit of ours; `before` are the states of the one before."""
        network = self._network
        self._figures.committed(network.committed_step)
        self.commits.committed(before)
        if self.rounds is not None and network.ready:
            self.rounds.committed()
            self._data_ends(self.feeder.last_step)
        self._finish()
        if network.ready and self._goes_back and not self.commits.busy:
            self._go_back()
        if network.ready and self.feeder.waits and not self.has_uncommitted_work:
            self._feeder_may_begin()

    # Steps

    def _new_ledger(self, step: int | None = None) -> step_ledger.StepLedger:
        network, graph = self._network, self._network.graph
        return step_ledger.StepLedger(
            vnodes=self._reporters(),
            term=network.term,
            step=network.committed_step if step is None else step,
            cut_every=graph.cut_every,
            window=graph.window,
            local=graph.learning == LOCAL,
            clips=graph.clip_norm > 0,
            norms_kept=graph.staleness + 1,
            attempt=network.assignment.number,
            checked=self._checked is not None,
            patience_s=step_ledger.STALL_S + graph.slow_step_s,
        )

    def _round_decided(self, step: step_ledger.Decide) -> None:
        """Peers have trained apart up to a step."""
        network = self._network
        for number in range(network.committed_step + 1, step.step):
            self._figure(replace(step, step=number))
        self._ledger = self._new_ledger(step.step)
        self._decided(step)

    def _data_ends(self, last_step: int | None) -> None:
        """The feeder has no batches after this step, or wants no more rounds; None: it goes on."""
        if last_step is None:
            return
        if self.rounds is None:
            self._feed(step_ledger.EndOfData(last_step))
        elif self.feeder.feeds and self._network.committed_step >= last_step:
            self._finishing = self._network.committed_step
            self._finish()

    def _reporters(self) -> tuple[str, ...]:
        graph, assignment = self._network.graph, self._network.assignment
        return assignment.workers(graph.held_values) if assignment.copied else tuple(graph.vnodes())

    def _feed(self, event: step_ledger.Event) -> None:
        for effect in self._ledger.handle(event, self._network.now):
            match effect:
                case step_ledger.Decide():
                    self._decided(effect)
                case step_ledger.Snapshot():
                    self.commits.store(effect.step, effect.decided, self._ledger.norms)
                case step_ledger.Complete():
                    self._complete(effect.step)
                case step_ledger.Finished():
                    self._finishing = effect.step
                    self._finish()
                case step_ledger.NotFinite():
                    self._refuse_data(f"step {effect.step}: its gradients have no finite norm")
                case step_ledger.Stalled():
                    missing = ", ".join(effect.missing)
                    reason = f"step {effect.step} stands still: nothing from {missing}"
                    self._network.trouble(reason, effect.missing[0])

    def _complete(self, step: int) -> None:
        """Has a step decided, or first computed again by others."""
        assert self._checked is not None
        is_last = self._ledger.snapshots_after(step)
        found = self._checked.complete(step, self._ledger.saved, is_last=is_last)
        if isinstance(found, step_ledger.Approved):
            self._feed(found)
        elif found is not None:
            self._move_shards(found)

    def _decided(self, step: step_ledger.Decide) -> None:
        network = self._network
        self.steps_decided += 1
        self._figure(step)
        network.lost.forget()  # so every VNode has its state
        network.send_to_feeder(decided(network.term, step))
        told: dict[str, object] = {"step": step.step, "epoch": network.term}
        if math.isfinite(step.loss):
            told["loss"] = step.loss
        if step.correct:  # classes are predicted
            told["accuracy"] = step.correct / step.samples
        network.note("decided", **told)
        self.pace.decided(network.now, step.samples)
        rows = self._balance.decided(network.now) if network.graph.lanes > 1 else None
        if rows is not None:
            after = network.assignment.with_rows(rows, self._ledger.decided + 1)
            network.note("lanes_moved", rows=list(rows), epoch=network.term, step=after.from_step)
            self._move_shards(after)

    def _figure(self, step: step_ledger.Decide) -> None:
        """Notes a step's result."""
        self._journal.decided(step.step, step.loss)
        if (job := self._network.job) is not None:
            result = step.step, step.loss, step.correct, step.samples
            self._figures.decided(job, *result, self._network.now)

    def _reported(self, event: m.ReportArrived) -> None:
        network, host, report = self._network, event.caller, event.report
        self.step_bytes += event.size_bytes
        if report.id.epoch != network.term or not network.ready:
            return
        vnodes = tuple(report.vnodes) or (report.vnode,)
        if not network.computes(host, vnodes):
            return  # a host that lost the VNode meanwhile, or a peer that never had it
        if network.assignment.copied:
            vnodes = (host,)
        if not report.HasField("held"):
            self._failed(host, report)
        elif self._checked is None:
            self._held(host, vnodes, report)
        elif (reported := self._checked.reported(host, vnodes, report)) is not None:
            self._feed(reported)

    def _held(
        self, host: str, vnodes: tuple[str, ...], report: orchestrator_pb2.ReportRequest
    ) -> None:
        """A host holds the gradients of a step."""
        network, held = self._network, report.held
        if held.late and report.id.attempt == network.assignment.number:
            self._balance.late_reported(host, {it.host: it.seconds for it in held.late})
        self._feed(
            step_ledger.Reported(
                vnodes,
                network.term,
                report.id.step,
                held.loss,
                held.correct,
                held.samples,
                tuple(held.squares),
                tuple((it.lane, it.loss, it.correct, it.samples) for it in held.lanes),
                report.id.attempt,
                held.keeps_states,
            )
        )

    def _failed(self, host: str, report: orchestrator_pb2.ReportRequest) -> None:
        """A host cannot compute a step."""
        network, trouble = self._network, report.trouble
        reason = trouble.reason[:REASON_CHARS_MAX]
        if trouble.bad_input:
            if self._checked is None or not self._checked.doubts(host, report):
                self._refuse_data(reason)
            return
        if trouble.repeatable and (error := self._final_error(host, report)):
            self._refuse_data(error)
            return
        culprit = trouble.host or host
        if trouble.state_lost:
            culprit = ""
            why = f"{report.vnode}: {reason}"
            network.lost.reported(network.committed_step, network.term, why, network.now)
        elif not trouble.host:  # its own failure
            network.hosts.exclude_temporarily(host, network.now)
        elif trouble.host in network.needed:
            network.hosts.blame(trouble.host, host, network.now)
        network.trouble(f"{report.vnode}: {reason}", culprit)

    def _final_error(self, host: str, report: orchestrator_pb2.ReportRequest) -> str:
        """Counts a host's own failure; returns the error if that ends the run.

        After a failure a host is shunned. So it only gets to fail again before the next commit if
        the other members cannot do without it; but those that pause, or are shunned, may yet.
        """
        network, hosts = self._network, self._network.hosts
        if report.vnode not in network.placement:
            return ""
        step, needed_bytes = network.committed_step, network.graph.memory_bytes(report.vnode)
        self._failures.failed(host, step, report.trouble.reason[:REASON_CHARS_MAX])
        untried = [
            peer
            for peer, member in hosts.members.items()
            if member.memory_bytes >= needed_bytes
            and peer not in hosts.condemned
            and not (member.hosting and hosts.may_host(peer, network.now))
        ]
        return self._failures.final_error(step, untried)

    def _refuse_data(self, reason: str) -> None:
        """Ends the run, as a retry would not help."""
        self._failures.forget()
        self.feeder.dirty = True
        self._network.send_to_feeder(refused(BAD_REQUEST, reason))

    # The feeder

    def _feeder_came(self, event: m.FeederConnected) -> None:
        network, feeder = self._network, self.feeder
        if feeder.here and event.peer_id == feeder.peer_id:
            # It has reconnected before its old connection was noticed to be gone.
            network.send_to_feeder(refused(BUSY, "the feeder has come back"))
            self._feeder_left(feeder.stream)
        if network.phase is Phase.LOST:
            network.out.append(m.SendToFeeder(event.feeder, refused(FAILED, network.detail)))
            return
        if feeder.here:
            network.out.append(
                m.SendToFeeder(event.feeder, refused(BUSY, why_busy(network.graph.name)))
            )
            return
        feeder.came(event)
        self.commits.tell_uncommitted()
        # Otherwise it is told after the recovery, or after the last cut of the feeder
        # before, from which it continues.
        if network.ready and not self.has_uncommitted_work:
            self._feeder_may_begin()

    def _feeder_says(self, command: orchestrator_pb2.TrainCommand) -> None:
        network, failed = self._network, command.failed
        if command.HasField("end"):
            self.feeder.last_step = command.end.last_step
            if network.ready and not self.feeder.waits:
                self._data_ends(command.end.last_step)
        elif command.HasField("fed") and self._checked is not None:
            self._checked.fed(command.fed)
        elif command.HasField("failed") and failed.epoch == network.term:
            if failed.host in network.needed:
                network.hosts.blame(failed.host, "", network.now)
            network.trouble(failed.reason, failed.host)

    def _feeder_may_begin(self) -> None:
        network, feeder = self._network, self.feeder
        if self.rounds is not None and network.history.commit is None:
            self.snapshot_now()  # a round begins with a commit
            return
        if feeder.dirty:  # the previous feeder may have left an unfinished step
            network.trouble("a new training run begins", "")
            return
        feeder.waits, feeder.dirty = False, True
        if self.rounds is not None and network.job is not None:
            self._figures.began(network.job, network.now)
        if feeder.held_after == -1:
            feeder.held_after = network.committed_step
        self._ledger = self._new_ledger()
        ready = orchestrator_pb2.TrainReady(
            epoch=network.term,
            step=network.committed_step,
            locations=network.claimed_locations(),
            graph=network.graph.to_json(),
            norms=self._ledger.norms,
        )
        network.send_to_feeder(TrainEvent(ready=ready))
        if network.assignment.number:
            network.send_to_feeder(TrainEvent(moved=network.assignment.to_proto()))
        commit = network.history.commit
        if commit is not None and commit.samples:
            # The feeder may have been cut off before it heard of this step.
            last = step_ledger.Decide(
                int(commit.step), commit.loss, int(commit.correct), int(commit.samples)
            )
            network.send_to_feeder(decided(network.term, last))
        self._data_ends(feeder.last_step)

    def _feeder_left(self, stream: int | None) -> None:
        if stream != self.feeder.stream:  # it has already reconnected
            return
        self.feeder.leaves()
        if self._network.ready:
            if not self._ledger.local:
                self._feed(step_ledger.SnapshotWanted(last=True))  # what was decided is kept
            elif self.feeder.dirty and not self.commits.busy:
                self._go_back()
            else:
                self._goes_back = self.feeder.dirty

    def _go_back(self) -> None:
        """Returns to the last cut, as the feeder of a `local` network has left mid-run.

        Its VNodes are now at different steps, and the only states that all of them have kept
        are those of cuts.
        """
        self._goes_back = False
        step = self._network.committed_step
        self._network.trouble(f"its feeder has left: back to the cut at step {step}", "")

    def _finish(self) -> None:
        """Tells the feeder that it is done, once all its steps are committed."""
        network = self._network
        if self._finishing is None or network.committed_step < self._finishing:
            return
        done = orchestrator_pb2.TrainDone(step=self._finishing, states=network.states)
        network.send_to_feeder(TrainEvent(done=done))
        self._finishing = None
        self.feeder.dirty = False
        self.feeder.leaves()
