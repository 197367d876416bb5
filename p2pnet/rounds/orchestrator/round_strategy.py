"""The round engine: jobs, polls and commits, whoever is trusted. Sans-I/O.

Its two coordinators differ in whose word counts. That in `swarm` has equal peers, and that in
`community.orchestrator` has trusted nodes and volunteers.
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence

from p2pnet.base.keys import short
from p2pnet.errors import MalformedError, RemoteError
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, CLOSED
from p2pnet.log.entries import FINGERPRINT_CHARS_MAX
from p2pnet.log.jobs import Job
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training.feeder_state import refused
from p2pnet.orchestrator.training.snapshots import States
from p2pnet.orchestrator.training.step_ledger import Saved
from p2pnet.orchestrator.training.strategy import TrainingStrategy
from p2pnet.orchestrator.training.verifier import Verifier
from p2pnet.rounds import rounds
from p2pnet.rounds.orchestrator.job_timeline import JobTimeline
from p2pnet.rounds.orchestrator.participants import Participant, Participants
from p2pnet.rounds.orchestrator.round_commits import serve_commit
from p2pnet.rounds.orchestrator.round_ledger import RoundLedger, ledger_for
from p2pnet.rounds.orchestrator.round_status import mean_steps, report_end
from p2pnet.rounds.planning.round_plan import RoundPlan
from p2pnet.rounds.planning.round_times import RoundTimes
from p2pnet.rounds.timings import BUSY_POLL_S, SILENT_PEER_S
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, pnode_pb2, vnode_pb2

logger = logging.getLogger(__name__)

GATHER_S = 20.0  # how long the first ready peer waits for others
ROUND_RETRY_S = 5.0
LAST_STEP_RETRIES_MAX = 3  # then one machine trains that step alone
INCOMPLETE = "the job's last step lacks a trainer's samples, so it is repeated"


class RoundStrategy(TrainingStrategy):
    """Trains a network in rounds."""

    _keeps_work: bool  # see `RoundLedger`
    _workers: Participants

    def __init__(self, network: ControllerState, verifier: Verifier | None) -> None:
        super().__init__(network, verifier)
        self._step = network.committed_step
        self._job = b""  # the statement of the job that rounds are run for
        self._times = RoundTimes()
        self._timeline = JobTimeline(network.now)
        self._abort_reason = ""  # why the last round failed
        self._gather_until: float | None = None
        self._waits_until = 0.0
        self._last_step_retries = 0

    @property
    def step(self) -> int:
        """The last step of the last finished round."""
        return self._step

    def timeline(self, now: float) -> orchestrator_pb2.JobTimeline:
        return self._timeline.to_proto(now)

    def machines(self, now: float) -> list[orchestrator_pb2.TimeSpan]:
        return self._timeline.current(now)

    def is_assigned(self, peer: str) -> bool:
        return self._network.job is not None and self._workers.is_assigned(peer)

    def _is_running(self, job: Job) -> bool:
        return job.signed.payload == self._job

    def request_snapshot(self, *, last: bool = False) -> None:
        """Does nothing: rounds are committed at their own pace."""

    def why_no_feeder(self) -> str:
        """Explains that workers read the dataset themselves."""
        name = self._network.graph.name
        return (
            f"{name} trains in rounds (DiLoCo), so it cannot be fed step by step: name its "
            f"dataset, as in `p2pnet train {name} --data REF`"
        )

    def end(self, code: common_pb2.RefusalCode, reason: str) -> None:
        """See `TrainingStrategy`. Another orchestrator may still want the peers' work."""
        super().end(code, reason)
        if code == CLOSED and self._job:
            self._stop_peers(self._network.committed_step)

    def host_replied(self, event: m.HostReplied | m.HostFailed) -> None:
        """Handles a reply to a poll, or to a request to store or load states."""
        request = event.call.request
        if isinstance(request, vnode_pb2.SaveRequest):
            outcome = self.commits.host_replied(event)
            if isinstance(outcome, Saved):
                self._network.flush_log()
            elif outcome is not None and self._network.history.commit is None:
                self.commits.store_later()  # no round can start without that commit
        elif isinstance(request, vnode_pb2.LoadRequest):
            is_now = request.term == self._network.term
            if isinstance(event, m.HostFailed) and is_now:  # a recovery reloads the commit
                self._network.recover(event.reason, event.call.host)
        elif not (request.wrap_up or request.wake):
            self._polled(event, request)

    # What coordinators define

    @abstractmethod
    def _forget_rounds(self) -> None:
        """Drops the rounds of the last job, and starts a `_new_ledger`."""

    @abstractmethod
    def _take_reply(
        self,
        peer: str,
        worker: Participant,
        request: pnode_pb2.RoundRequest,
        reply: pnode_pb2.RoundReply,
    ) -> None:
        """Handles a peer's answer to a poll. Raises RemoteError if it is invalid."""

    @abstractmethod
    def _drop(self, peer: str, request: pnode_pb2.RoundRequest, why: str) -> None:
        """Does without a peer that has refused a poll, or has long been silent."""

    @abstractmethod
    def _after_poll(self, peer: str, event: m.HostReplied | m.HostFailed) -> None:
        """Does what a poll's outcome has made due."""

    # Polls

    def _polled(self, event: m.HostReplied | m.HostFailed, request: pnode_pb2.RoundRequest) -> None:
        peer, now = event.call.host, self._network.now
        if (worker := self._workers.by_peer.get(peer)) is None:
            return
        worker.is_polled = False
        if self._network.history.commit is None:  # all are busy until a large model's first commit
            worker.heard_at = now
        if isinstance(event, m.HostReplied):
            worker.heard_at, worker.why, worker.invited, worker.code = now, "", True, 0
            worker.fingerprint = (
                event.reply.fingerprint[:FINGERPRINT_CHARS_MAX] or worker.fingerprint
            )
            try:
                self._take_reply(peer, worker, request, event.reply)
            except RemoteError as error:
                self._refused(peer, request, 0, str(error))
        elif event.code in (0, BUSY) and now < worker.heard_at + self._silence_max_s(peer):
            worker.at = now + BUSY_POLL_S
        else:
            self._refused(peer, request, event.code, event.reason)
        self._after_poll(peer, event)

    def _silence_max_s(self, peer: str) -> float:
        """How long a peer may be silent or busy before the rounds do without it."""
        return SILENT_PEER_S

    def _refused(self, peer: str, request: pnode_pb2.RoundRequest, code: int, reason: str) -> None:
        self._workers.refused(peer, code, reason, self._network.committed_step)
        self._drop(peer, request, self._workers.by_peer[peer].why)
        if error := self._workers.final_error():
            self._network.send_to_feeder(refused(BAD_REQUEST, error))

    def _open_update(
        self, peer: str, signed: common_pb2.Signed, start_digest: bytes, ledger: RoundLedger
    ) -> pnode_pb2.UpdateReport:
        """A peer's report for its assignment. Raises MalformedError, ForgedError."""
        signer, report = rounds.open_update(signed, self._network.network_id, (start_digest,))
        if signer != peer or not ledger.accepts(ledger.plan.assignments[peer], report):
            raise MalformedError("sent an update for the wrong share")
        return report

    # Jobs

    @property
    def _has_active_job(self) -> bool:
        """A queued job is inactive until it is fed, so that it takes no memory from another."""
        job = self._network.job
        if job is None:
            return False
        if not job.begin.HasField("after"):
            return True
        return self._feeder.is_feeding or job.signed.payload == self._job

    def _follow_job(self) -> None:
        """Starts afresh if the running job is a new one."""
        network = self._network
        assert network.job is not None
        if network.job.signed.payload != self._job:
            self._job, self._times = network.job.signed.payload, RoundTimes()
            self._gather_until, self._abort_reason, self._last_step_retries = None, "", 0
            self._timeline = JobTimeline(network.now)
            self._workers.job_begins()
            self._forget_rounds()

    def _new_ledger(self) -> RoundLedger:
        """The ledger for the rest of the job, from the last commit."""
        network, history = self._network, self._network.history
        assert network.job is not None
        return ledger_for(
            network.graph,
            network.job,
            history.commit,
            lr=history.terms.lr,
            keeps_work=self._keeps_work,
        )

    def _may_begin(self, is_anybody_coming: Callable[[], bool]) -> bool:
        """Whether a round may begin. A job's first waits until all are ready, or for `GATHER_S`."""
        now = self._network.now
        if now < self._waits_until:
            return False
        if self._gather_until is None:
            self._gather_until = now + GATHER_S
        return now >= self._gather_until or not is_anybody_coming()

    def _begun(self, plan: RoundPlan) -> None:
        after, hosts = plan.job.after, sorted(plan.assignments)
        self._network.emit("round_begun", step=after, steps=plan.steps, hosts=hosts)
        for peer, why in plan.idle.items():
            logger.debug("%s is idle in the round after step %d: %s", short(peer), after, why.value)

    def _ended(self, done: rounds.Contributions, after: int, why: str = "") -> None:
        """Reports a round's end. `why` is set if it has no result; the next one then waits."""
        self._abort_reason = why
        if why:
            self._waits_until = self._network.now + ROUND_RETRY_S
        report_end(self._network, done, after, why)

    def _must_repeat(self, ledger: RoundLedger, reports: Sequence[pnode_pb2.UpdateReport]) -> bool:
        """Whether to give up a round with only these reports, since it is `INCOMPLETE`."""
        if not ledger.loses_samples(reports):
            return False
        self._last_step_retries += 1
        return True

    @property
    def _ends_alone(self) -> bool:
        """Whether trainers keep missing the job's last step, so that one should train all of it."""
        return self._last_step_retries >= LAST_STEP_RETRIES_MAX

    def _reset(self) -> None:
        self._step = self._network.committed_step

    def _start_run(self) -> None:
        network = self._network
        if network.history.commit is None:
            self.snapshot_now()  # a round starts from a commit
            return
        super()._start_run()
        if self._feeder.is_feeding and network.job is not None:
            self._metrics.began(network.job, network.now)

    def _data_ends(self, last_step: int) -> None:
        if self._feeder.is_feeding and self._network.committed_step >= last_step:
            self._finishing = self._network.committed_step
            self._finish()

    @property
    def _may_commit(self) -> bool:
        """Whether the job needs a further commit, and no commit or validation is in progress."""
        network, feeder = self._network, self._network.feeder
        if self.commits.busy:
            return False
        upto = feeder.last_step if feeder.is_feeding and network.job is not None else None
        return network.ready and upto is not None and network.committed_step < upto

    def _wrap_up(self, peers: Sequence[str], after: int) -> None:
        """Ends the inner loops of the round after a step."""
        for peer in peers:
            self._workers.tell(peer, pnode_pb2.RoundRequest(after_step=after, wrap_up=True))

    def _stop_peers(self, after: int) -> None:
        """Frees the peers of a job that ends early, which would work on for a lease."""
        for peer, worker in self._workers.by_peer.items():
            if worker.invited:
                request = pnode_pb2.RoundRequest(after_step=after, wrap_up=True, stop=True)
                self._workers.tell(peer, request)

    # Commits

    def _commit_rounds(
        self,
        ledger: RoundLedger,
        reports: Mapping[int, Sequence[common_pb2.Signed]],
        states: States,
        contributions: Sequence[log_pb2.Credit] = (),
        unverified: Sequence[str] = (),
    ) -> None:
        """Commits the stored states that the outer steps have made of some rounds' reports.

        Args:
            reports: by the step that their round has reached, in order.
        """
        network = self._network
        self._step = network.committed_step
        for step, signed in reports.items():
            *earlier, result = mean_steps(parsed := opened(signed), self._step, step)
            for each in earlier:
                self._record(each)
            self._step = step
            self._decided(result)
            self._metrics.sampled(step, [report.rollouts for report in parsed])
        if network.graph.is_packed:  # a commit may have several epochs
            self._metrics.spread_time()
        self.commits.stored(result, states, reports, contributions, ledger.untrained, unverified)

    def _after_commit(self) -> None:
        serve_commit(self._network)
        if self._feeder.last_step is not None:
            self._data_ends(self._feeder.last_step)


def opened(reports: Sequence[common_pb2.Signed]) -> list[pnode_pb2.UpdateReport]:
    """Parses reports that have been verified."""
    return [pnode_pb2.UpdateReport.FromString(signed.payload) for signed in reports]
