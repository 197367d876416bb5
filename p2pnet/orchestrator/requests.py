"""Pending requests to a controller: snapshot, leave, resign, cancel, or log a statement.

Every request gets exactly one `Answer`. Part of `Controller`. Sans-I/O.
"""

from __future__ import annotations

from typing import TypeVar

from p2pnet.errors import RefusedError, RemoteError
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, NOT_GRANTED, STILL_STORING
from p2pnet.log.jobs import STOPPED, open_job, sign_job
from p2pnet.log.new_entries import new_access_entry, new_closing, new_job_entry
from p2pnet.log.permissions import Signer
from p2pnet.log.restrictions import check_new_entry
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, Phase
from p2pnet.orchestrator.log_access import Entry
from p2pnet.orchestrator.training.feeder_state import why_busy
from p2pnet.orchestrator.training.strategy import TrainingStrategy
from p2pnet.records.access import TRAIN
from p2pnet.v1 import common_pb2, log_pb2

SNAPSHOT_S = 30.0


RequestT = TypeVar("RequestT", bound=m.Request)


class PendingRequests:
    """Unanswered requests, oldest first."""

    def __init__(self, network: ControllerState) -> None:
        self._network = network
        self._waiting: dict[int, m.Request] = {}
        self._snapshots_until: dict[int, float] = {}  # by request

    def add(self, event: m.Request) -> None:
        """Queues a new request."""
        network = self._network
        if isinstance(event, m.CancelRequested) and self.has(m.CancelRequested):
            network.answer(event.ask, BUSY, "the network is already being cancelled")
            return
        self._waiting[event.ask] = event
        if isinstance(event, m.SnapshotRequested):
            self._snapshots_until[event.ask] = network.now + SNAPSHOT_S
        elif isinstance(event, m.HostLeaving):
            network.hosts.leaves(event.peer_id)
            copies = event.peer_id in network.current_hosts
            if copies and event.peer_id not in network.placement.values():
                network.recover("it is leaving", event.peer_id)

    def _all(self, kind: type[RequestT]) -> list[RequestT]:
        return [request for request in self._waiting.values() if isinstance(request, kind)]

    def _answer(
        self, request: m.Request, code: common_pb2.RefusalCode | None = None, why: str = ""
    ) -> None:
        del self._waiting[request.ask]
        self._snapshots_until.pop(request.ask, None)
        self._network.answer(request.ask, code, why)

    def deadline(self) -> float | None:
        """When the next snapshot request times out."""
        return min(self._snapshots_until.values(), default=None)

    def tick(self, *, is_storing: bool) -> None:
        """Refuses snapshot requests that have timed out. Callers ask again if hosts are at work."""
        network = self._network
        is_working = is_storing or network.state in ("placing", "recovering")
        for request in self._all(m.SnapshotRequested):
            if network.now >= self._snapshots_until[request.ask]:
                code, detail = BUSY, network.detail
                if is_working and not detail:
                    code = STILL_STORING
                    detail = "its hosts are still loading or storing its weights"
                self._answer(request, code, f"{network.graph.name} is {network.state}: {detail}")

    def serve_snapshots(self, training: TrainingStrategy) -> None:
        """Starts requested snapshots, or confirms committed ones. The network is ready."""
        network, committed = self._network, self._network.history.commit is not None
        for request in self._all(m.SnapshotRequested):
            if network.feeder.is_feeding and not committed:
                why = (
                    f"{network.graph.name} has no commit yet: try again once it has trained for "
                    f"{network.graph.cut_every} steps"
                )
                self._answer(request, BUSY, why)
            elif committed and (network.feeder.is_feeding or not training.has_uncommitted_work):
                self._answer(request)
            else:
                training.snapshot_now()

    def serve_leaves(self) -> str:
        """Answers the peers that may leave; returns one that still hosts VNodes, or ""."""
        network = self._network
        hosts = {*network.placement.values()}
        kept_by = network.history.log_replicas if network.lost_log_replica else ()
        for request in self._all(m.HostLeaving):
            if request.peer_id not in hosts and request.peer_id not in kept_by:
                self._answer(request)
        leaving = (request.peer_id for request in self._all(m.HostLeaving))
        return next((peer for peer in leaving if peer in hosts), "")

    def entry(self) -> tuple[Entry, common_pb2.Signed] | None:
        """The next log entry that a user has requested; invalid requests are refused.

        None is written during an allocation, since its hosts have been sent the log's state.
        """
        network = self._network
        if network.phase is Phase.ALLOCATING:
            return None
        for closing in self._all(m.CancelRequested):
            try:
                entry = new_closing(network.history, network.key, closing.cancellation)
                check_new_entry(entry, network.history)
                return Entry.CLOSING, entry
            except RemoteError as error:
                self._answer(closing, NOT_GRANTED, str(error))
        for request in self._all(m.StatementRequested) if network.logs_statements else ():
            try:
                signed = self._as_logged(request)
                if not network.history.contains(signed):
                    return Entry.STATEMENT, self._statement(request, signed)
                self._answer(request)  # a retry, whose first answer was lost
            except RemoteError as error:
                self._answer(request, BAD_REQUEST, str(error))
        return None

    def _as_logged(self, request: m.StatementRequested) -> common_pb2.Signed:
        """A user's statement, or for a governor who stops another's job, one of this node.

        The log accepts the orchestrator's, but not the governor's; see `void_job`.
        """
        network, job = self._network, self._network.history.job
        if not request.by_governor or job is None:
            return request.signed
        signer, terms = open_job(request.signed, network.network_id)
        if terms.end.state != STOPPED or signer in (job.signer, network.key.peer_id):
            return request.signed
        end = log_pb2.JobEnd(state=STOPPED, detail=f"stopped by the governor {signer}")
        return sign_job(network.key, network.network_id, terms.issued_at_ms, end=end)

    def _statement(
        self, request: m.StatementRequested, signed: common_pb2.Signed
    ) -> common_pb2.Signed:
        """Builds the entry for a user's statement; raises RemoteError if it would be void."""
        network = self._network
        new = new_job_entry if request.what == "job" else new_access_entry
        entry = new(network.history, network.key, signed)
        if request.what == "job":
            self._check_job(request)
        check_new_entry(entry, network.history)
        return entry

    def _check_job(self, request: m.StatementRequested) -> None:
        """Raises RemoteError if the signer may not start a job, or the network is busy."""
        network = self._network
        signer, terms = open_job(request.signed, network.network_id)
        if terms.HasField("end") or terms.HasField("score") or terms.begin.facts.submitter:
            return  # these start nothing, and `void_job` knows who may sign them
        exempt = (signer,) if request.may_train else ()
        network.permissions.authorize(Signer((signer,)), TRAIN, exempt)
        feeder = network.feeder
        # a stopped job's feeder is about to leave
        if feeder.connected and not feeder.begin.for_job:
            raise RefusedError(why_busy(network.graph.name))

    def has(self, kind: type[m.Request] = m.Request) -> bool:
        """Whether a request of this kind is waiting."""
        return bool(self._all(kind))

    def answer_all(
        self, kind: type[m.Request], code: common_pb2.RefusalCode | None = None, why: str = ""
    ) -> None:
        """Answers all requests of a kind, with a refusal if `code` is given."""
        for request in self._all(kind):
            self._answer(request, code, why)

    def stated(self, code: common_pb2.RefusalCode | None = None, why: str = "") -> None:
        """Answers the oldest `StatementRequested`, with a refusal if `code` is given."""
        self._answer(self._all(m.StatementRequested)[0], code, why)
