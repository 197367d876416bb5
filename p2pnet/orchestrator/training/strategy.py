"""The training strategy: how the orchestrator drives a placed network from commit to commit.

`TrainingStrategy` has what all strategies share: the feeder's session, commits, metrics and the
handling of failures. Subclasses decide steps: `SynchronousTraining` one by one, and
`p2pnet.rounds` in rounds. Part of `Controller`. Sans-I/O.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import ReplicaAssignment
from p2pnet.graph.memory import vnode_bytes
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, FAILED, REASON_CHARS_MAX
from p2pnet.log.jobs import Job
from p2pnet.log.stored_networks import logged_job_status
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, Phase, locations
from p2pnet.orchestrator.training.commits import Commits
from p2pnet.orchestrator.training.feeder_state import decided, refused, why_busy
from p2pnet.orchestrator.training.job_metrics import JobMetrics
from p2pnet.orchestrator.training.job_progress import MACHINES_LISTED_MAX, ProgressTracker
from p2pnet.orchestrator.training.repeated_failures import RepeatedFailures
from p2pnet.orchestrator.training.shard_balancing import Pace
from p2pnet.orchestrator.training.step_ledger import Decide
from p2pnet.orchestrator.training.verifier import Verifier
from p2pnet.v1 import common_pb2, orchestrator_pb2
from p2pnet.v1.orchestrator_pb2 import ReportRequest, TrainEvent
from p2pnet.wiring import Slot

Event = m.ReportArrived | m.FeederConnected | m.FeederDisconnected | m.FeederCommand | m.JobBlocked

OBSERVED_EVERY_S = 1.0  # at most, unless somebody asks for the progress


class TrainingStrategy(ABC):
    """The training of one network.

    Attributes:
        steps_decided, step_bytes: totals since this orchestrator took the network.
        pace: the measured step time with the current hosts.
    """

    def __init__(self, network: ControllerState, verifier: Verifier | None) -> None:
        """`verifier` is None unless the network is verified."""
        self.commits = Commits(network)
        self.pace = Pace()
        self.steps_decided = self.step_bytes = 0
        self._network, self._feeder = network, network.feeder
        self._finishing: int | None = None  # the run's last step, until it is committed
        self._metrics = JobMetrics()
        self._failures = RepeatedFailures()
        self._job_blocked = ""
        self._tracker: ProgressTracker | None = None
        self._tracked_job = b""  # the payload of its statement
        self._observed_at = -math.inf
        self._has_been_idle = False  # ready without a job, so later jobs are not inherited

    # What strategies define

    @property
    @abstractmethod
    def step(self) -> int:
        """The last decided step."""

    @abstractmethod
    def _reset(self) -> None:
        """Forgets all steps after the last commit."""

    @abstractmethod
    def _data_ends(self, last_step: int) -> None:
        """Takes the number of the run's last step."""

    @abstractmethod
    def _after_commit(self) -> None:
        """Continues after a commit; the network is ready."""

    @abstractmethod
    def request_snapshot(self, *, last: bool = False) -> None:
        """Stores the decided steps as soon as possible. `last`: decides no further steps."""

    def round_status(self) -> orchestrator_pb2.RoundStatus | None:
        """The current or last round; None if there was none."""
        return None

    def volunteers_status(self) -> orchestrator_pb2.VolunteersStatus | None:
        """The standings of a community's volunteers; None unless they can train the network."""
        return None

    def is_assigned(self, peer: str) -> bool:
        """Whether a peer reads the running job's data itself, to train or to verify."""
        return False

    def timeline(self, now: float) -> orchestrator_pb2.JobTimeline | None:
        """What the machines did in the last job; None unless that was trained in rounds."""
        return None

    def machines(self, now: float) -> list[orchestrator_pb2.TimeSpan]:
        """What each machine of the running job does."""
        network = self._network
        activity, why = "training", ""
        if not (network.ready and self._feeder.is_feeding):
            activity, why = "waiting", network.detail or self.detail or "the data is being read"
        return [
            orchestrator_pb2.TimeSpan(peer_id=host, activity=activity, why=why)
            for host in dict.fromkeys(network.required_hosts)
        ]

    def why_no_feeder(self) -> str:
        """Why only jobs can train the network; "" if a program may feed it batches."""
        return ""

    # Called by the controller

    def handle(self, event: Event) -> None:
        """Handles an event from a host or feeder."""
        match event:
            case m.ReportArrived():
                self._report_arrived(event)
            case m.FeederConnected():
                self._feeder_connected(event)
            case m.FeederDisconnected() if event.feeder == self._feeder.stream:
                self._feeder_disconnected()
            case m.FeederCommand() if event.feeder == self._feeder.stream:
                self._feeder_command(event.command)
            case m.JobBlocked():
                self._job_blocked = event.reason[:REASON_CHARS_MAX]

    @abstractmethod
    def host_replied(self, event: m.HostReplied | m.HostFailed) -> None:
        """Handles the outcome of a call that the strategy or its `commits` made."""

    @abstractmethod
    def tick(self) -> None:
        """Does what is due; the network is ready."""

    @abstractmethod
    def deadline(self) -> float | None:
        """When `tick` must be called next, while the network is ready."""

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert not self._network.ready or self._network.committed_step <= self.step

    @property
    def detail(self) -> str:
        """A sentence about progress for `p2pnet status`; may be empty."""
        is_blocked = self._network.job is not None and not self._feeder.is_feeding
        return self._job_blocked if is_blocked else ""

    def track_progress(self) -> None:
        """Samples the running job's progress now and then, whether or not anybody watches it."""
        network = self._network
        if network.job is None:
            self._has_been_idle = True
        elif network.now >= self._observed_at + OBSERVED_EVERY_S:
            self._observe(network.job)

    def _observe(self, job: Job) -> ProgressTracker:
        network = self._network
        step = max(self.step, network.committed_step)  # before a term begins, it may be behind
        if self._tracker is None or job.signed.payload != self._tracked_job:
            is_first = self._tracker is None and not self._has_been_idle
            is_inherited = bool(network.taken_over) and is_first
            self._tracker = ProgressTracker(job.begin, step, network.now, is_inherited=is_inherited)
            self._tracked_job = job.signed.payload
        current = self.round_status() if self._is_running(job) else None
        self._tracker.observe(step, current or orchestrator_pb2.RoundStatus(), network.now)
        self._observed_at = network.now
        return self._tracker

    def _is_running(self, job: Job) -> bool:
        """Whether `round_status` and `machines` describe this job, and not the one before."""
        return True

    def job_status(self) -> orchestrator_pb2.JobStatus | None:
        """The status of the last training job; None if there was none."""
        job = self._network.history.job
        if job is None:
            return None
        status = logged_job_status(job)
        status.epochs.extend(self._metrics.rows(job))
        status.rollouts.extend(self._metrics.rollouts(job))
        if job.end is None:
            now = self._network.now
            status.progress.CopyFrom(self._observe(job).progress(now))
            if self._is_running(job):
                status.progress.machines.extend(self.machines(now)[:MACHINES_LISTED_MAX])
        return status

    @property
    def has_uncommitted_work(self) -> bool:
        """Whether a decided step or a snapshot is not in the log yet."""
        return self.step > self._network.committed_step or self.commits.busy

    def begin_term(self) -> None:
        """Starts from the last commit, once all hosts have accepted their VNodes."""
        self._feeder.dirty, self._finishing, self.pace = False, None, Pace()
        self._reset()
        self._metrics.undone()
        self.commits.begin_term()
        if self._feeder.connected:
            self._start_run()

    def interrupt(self, reason: str) -> None:
        """Ends the term, and tells the feeder to wait for the recovery."""
        self.commits.interrupt()
        if self._tracker is not None:
            self._tracker.interrupted(reason)
        recovering = orchestrator_pb2.Recovering(reason=reason)
        self._network.send_to_feeder(TrainEvent(recovering=recovering))

    def end(self, code: common_pb2.RefusalCode, reason: str) -> None:
        """Ends the feeder's session, because this orchestrator gives up the network."""
        self._network.send_to_feeder(refused(code, reason))
        self._feeder.disconnect()

    def fail_over(self, host: str, reason: str) -> bool:
        """Lets other replicas take over a failed host's work, in the same step.

        Returns False, and changes nothing, if one of its VNodes has no other replica.
        """
        network = self._network
        vnodes = [vnode for vnode, peers in network.assignment.replicas.items() if host in peers]
        after = network.assignment.without(host, self.step + 1)
        remaining = min((len(after.living(vnode)) for vnode in vnodes), default=0)
        if not remaining:
            return False
        network.hosts.exclude_temporarily(host, network.now)
        network.hosts.lost((host,), ())
        self._reassign(after)
        if not self.commits.store_again() and remaining == 1:
            self.request_snapshot()  # the next failure would lose whatever is not stored
        network.emit(
            "copy_lost", peer=host, epoch=network.term, step=after.from_step, reason=reason
        )
        return True

    def last_snapshot(self, going_to: tuple[str, ...] = ()) -> None:
        """Takes the term's last snapshot, and replicates it to the hosts in `going_to`."""
        self.commits.going_to = going_to
        self.request_snapshot(last=True)

    def snapshot_now(self) -> None:
        """Snapshots the current state, even without new steps, unless that is in progress."""
        if self.commits.busy:
            return
        if self.step > self._network.committed_step:
            self.request_snapshot()
        else:
            self.commits.store(self.step, None)

    def committed(self, before: Mapping[str, common_pb2.BlobRef]) -> None:
        """Handles a new commit of ours; `before` has the states of the previous one."""
        network = self._network
        self._metrics.committed(network.committed_step)
        self.commits.committed(before)
        if network.ready:
            self._after_commit()
        self._finish()
        if network.ready and self._feeder.waits and not self.has_uncommitted_work:
            self._start_run()

    # Steps

    def _reassign(self, after: ReplicaAssignment) -> None:
        """Changes the replica assignment and tells the feeder; heartbeats tell the hosts."""
        self._network.assignment, self.pace = after, Pace()
        self._network.send_to_feeder(TrainEvent(moved=after.to_proto()))

    def _decided(self, step: Decide) -> None:
        network = self._network
        self.steps_decided += 1
        self._record(step)
        network.lost.forget()  # every VNode evidently has its state
        network.send_to_feeder(decided(network.term, step))
        fields: dict[str, object] = {"step": step.step, "epoch": network.term}
        if math.isfinite(step.loss):
            fields["loss"] = step.loss
        if step.correct:  # the network is a classifier
            fields["accuracy"] = step.correct / step.samples
        network.emit("decided", **fields)
        self.pace.decided(network.now, step.samples)

    def _record(self, step: Decide) -> None:
        self.commits.journal.decided(step.step, step.loss)
        if (job := self._network.job) is not None:
            self._metrics.decided(job, step, self._network.now)

    def _report_arrived(self, event: m.ReportArrived) -> None:
        network, host, report = self._network, event.caller, event.report
        self.step_bytes += event.size_bytes
        vnodes = tuple(report.vnodes) or (report.vnode,)
        if report.id.term == network.term and network.ready and network.computes(host, vnodes):
            self._reported(host, vnodes, report)

    def _reported(self, host: str, vnodes: tuple[str, ...], report: ReportRequest) -> None:
        """Handles a current host's report. This class only handles reports of failures."""
        network, trouble = self._network, report.failure
        reason = trouble.reason[:REASON_CHARS_MAX]
        if report.HasField("held"):
            return
        if trouble.bad_input:
            self._abort_run(reason)
            return
        if trouble.repeatable and (error := self._final_error(host, report)):
            self._abort_run(error)
            return
        culprit = trouble.host or host
        if trouble.state_lost:
            culprit = ""
            why = f"{report.vnode}: {reason}"
            network.lost.reported(network.committed_step, network.term, why, network.now)
        elif not trouble.host:  # the reporter itself failed
            network.hosts.exclude_temporarily(host, network.now)
        elif trouble.host in network.required_hosts:
            network.hosts.blame(trouble.host, host, network.now)
        network.recover(f"{report.vnode}: {reason}", culprit)

    def _final_error(self, host: str, report: ReportRequest) -> str:
        """Counts a host's own failure; returns the error if it ends the run.

        A failed host is excluded for a while, so it only fails twice before the next commit if no
        other member can replace it. Members that are paused or excluded might still succeed.
        """
        network, hosts = self._network, self._network.hosts
        if report.vnode not in network.placement:
            return ""
        step, needed_bytes = network.committed_step, vnode_bytes(network.graph, report.vnode)
        self._failures.failed(host, step, report.failure.reason[:REASON_CHARS_MAX])
        untried = [
            peer
            for peer, member in hosts.members.items()
            if member.memory_bytes >= needed_bytes
            and peer not in hosts.quarantined
            and not (member.hosting and hosts.may_host(peer, network.now))
        ]
        return self._failures.final_error(step, untried)

    def _abort_run(self, reason: str) -> None:
        """Ends the run with an error that retrying would not fix."""
        self._failures.forget()
        self._feeder.dirty = True
        self._network.send_to_feeder(refused(BAD_REQUEST, reason))

    # The feeder

    def _feeder_connected(self, event: m.FeederConnected) -> None:
        network, feeder = self._network, self._feeder
        if feeder.connected and event.peer_id == feeder.peer_id:
            # It reconnected before we noticed that its old connection was lost.
            network.send_to_feeder(refused(BUSY, "the feeder has reconnected"))
            self._feeder_disconnected()
        if network.phase is Phase.LOST or feeder.connected:
            busy = refused(BUSY, why_busy(network.graph.name))
            refusal = refused(FAILED, network.detail) if network.phase is Phase.LOST else busy
            network.out.append(m.SendToFeeder(event.feeder, refusal))
            return
        feeder.connect(event)
        self.commits.report_uncommitted()
        # Otherwise the run starts after the recovery, or after the previous run's last commit.
        if network.ready and not self.has_uncommitted_work:
            self._start_run()

    def _feeder_command(self, command: orchestrator_pb2.TrainCommand) -> None:
        network, failed = self._network, command.failed
        if command.HasField("end"):
            self._feeder.last_step = command.end.last_step
            if network.ready and not self._feeder.waits:
                self._data_ends(command.end.last_step)
        elif command.HasField("failed") and failed.term == network.term:
            if failed.host in network.required_hosts:
                network.hosts.blame(failed.host, "", network.now)
            network.recover(failed.reason, failed.host)

    def _start_run(self) -> None:
        network, feeder = self._network, self._feeder
        if feeder.dirty:  # the previous feeder may have left an unfinished step
            network.recover("a new training run begins", "")
            return
        feeder.waits, feeder.dirty = False, True
        if feeder.held_after == -1:
            feeder.held_after = network.committed_step
        self.commits.begin_run(feeder.begin)
        self._reset()
        ready = orchestrator_pb2.TrainReady(
            term=network.term,
            step=network.committed_step,
            locations=locations(network.term, network.assignment.replicas),
            graph=network.graph.to_json(),
        )
        network.send_to_feeder(TrainEvent(ready=ready))
        if network.assignment.number:
            network.send_to_feeder(TrainEvent(moved=network.assignment.to_proto()))
        commit = network.history.commit
        if commit is not None and commit.samples:
            # The feeder may have been disconnected before it received this step's result.
            last = Decide(int(commit.step), commit.loss, int(commit.correct), int(commit.samples))
            network.send_to_feeder(decided(network.term, last))
        if feeder.last_step is not None:
            self._data_ends(feeder.last_step)

    def _feeder_disconnected(self) -> None:
        self._feeder.disconnect()

    def _finish(self) -> None:
        """Ends the run once its last step is committed."""
        network = self._network
        if self._finishing is None or network.committed_step < self._finishing:
            return
        done = orchestrator_pb2.TrainDone(step=self._finishing, states=network.states)
        network.send_to_feeder(TrainEvent(done=done))
        self._finishing = None
        self._feeder.dirty = False
        self._feeder.disconnect()


_STRATEGIES: Slot[type[TrainingStrategy]] = Slot("training strategy")


def strategy_for(graph: CompiledGraph, community: str = "") -> type[TrainingStrategy]:
    """The strategy that a network's spec asks for. Raises UsageError if it is not installed."""
    if not graph.rounds:
        return _STRATEGIES["synchronous"]
    return _STRATEGIES["community" if community else "diloco"]
