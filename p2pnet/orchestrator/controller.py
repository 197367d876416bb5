"""The state machine that orchestrates one network. Sans-I/O.

    read the log ─► plan ─► claim ─► allocate ─► ready ◄─► steps, snapshots, heartbeats
                     ▲                              │
                     └──────── any failure ─────────┘

Starting a network, taking it over and recovering from a failure (a dead host, a stalled step, a
refusal) are one procedure: find the live members, plan a placement, claim the next term in the log,
allocate the VNodes under it, and start from the last commit. The new term fences off all work of
older terms, so nothing has to be undone. The controller stops when the log has a newer claim by
another orchestrator.

If all VNodes of a failed host have other replicas, those take over in the same step instead. If the
states of the last commit are lost, the network rolls back to the previous one.

`Recovery` implements the procedure. While the network is ready, a `TrainingStrategy` handles
training, `Migrations` planned moves of VNodes, and `Heartbeats` the hosts' leases.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from p2pnet.base.core import Tick
from p2pnet.base.keys import KeyPair, short
from p2pnet.errors import RemoteError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.data_parallel import replicas_of
from p2pnet.hops.refusals import BAD_REQUEST, CLOSED, DRAINING, FAILED, STALE_TERM
from p2pnet.log.history import History, open_manifest_of
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState, Phase
from p2pnet.orchestrator.heartbeats import CLAIM_CONFLICTS, Heartbeats
from p2pnet.orchestrator.leader_takeover import closed_by_owner
from p2pnet.orchestrator.log_access import Entry, LogAccess
from p2pnet.orchestrator.migrations import Migrations
from p2pnet.orchestrator.recovery import Recovery
from p2pnet.orchestrator.requests import PendingRequests
from p2pnet.orchestrator.training.feeder_state import refused
from p2pnet.orchestrator.training.strategy import strategy_for
from p2pnet.orchestrator.training.verifier import Verifier
from p2pnet.storage.retention import UNNAMED_KEPT_S
from p2pnet.v1 import common_pb2, orchestrator_pb2, pnode_pb2, vnode_pb2

IMPROVE_S = 30.0
# After a commit. Holders spare the states that are new or pinned, which the last commit of a job
# would leave on their disks. By this time they are neither.
RETAIN_AGAIN_S = 2 * UNNAMED_KEPT_S
NOT_IN_USE = "it is not in use, and is stored on disk"


class Controller:
    """Orchestrates one network under this node's claim.

    Args:
        history: the known part of the network's log; may be empty. Only the controller changes it.
        submitted: the request that creates a new network; otherwise its log has a genesis entry.
        verifier: required if the network is verified.
        wall_ms: the wall clock, by which a community's verdicts expire.

    Attributes:
        network: the state that the controller's parts share; read-only for other code.
        traffic: see `Heartbeats.traffic`.
        holds: whether this orchestrator's lease is valid; it lapses if log writes fail for too
            long. Other candidates may still reach the log replicas; if not, trying is harmless.
    """

    def __init__(
        self,
        key: KeyPair,
        history: History,
        manifest: common_pb2.Signed,
        graph: CompiledGraph,
        *,
        submitted: orchestrator_pb2.SubmitRequest | None = None,
        verifier: Verifier | None = None,
        exempt_host: str = "",
        wall_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        network = ControllerState(
            key,
            history,
            manifest,
            open_manifest_of(history.network_id, manifest),
            graph,
            submitted or orchestrator_pb2.SubmitRequest(),
            recover=lambda reason, host: self._recovery.recover(reason, host),
            flush_log=self._write,
            exempt_host=exempt_host,
        )
        if network.parsed_manifest.community:
            network.verdicts += network.submitted.inherited.verdicts
        self.network = network
        self._log = LogAccess(network, wall_ms)
        self._heartbeats = Heartbeats(network)
        self.training = strategy_for(graph, network.parsed_manifest.community)(network, verifier)
        self._recovery = Recovery(network, self.training, self._placed, self._stop)
        self._requests = PendingRequests(network)
        self._migrations = Migrations(network, self.training, self._requests, self._recovery)
        self.holds, self.traffic = self._log.holds, self._heartbeats.traffic
        self._begin: m.Begin | None = None
        self._improve_at = 0.0
        self._holder_returned = False  # a peer that stores committed states has rejoined
        self._retain_at: float | None = None

    # The `Core` interface

    def handle(self, event: m.Event, now: float) -> list[m.Effect]:
        network = self.network
        network.now = now
        if network.phase is Phase.OVER:
            self._refuse(event)
        else:
            self._handle(event)
            self._write_requested()
        if network.ready:
            self._heartbeats.push_changes()
            self.training.track_progress()
        out, network.out = network.out, []
        return out

    def deadline(self) -> float | None:
        times = [self._recovery.resume_at, self._requests.deadline()]
        if self.network.ready:
            times += [self._heartbeats.at, self._improve_at, self._migrations.deadline()]
            times += [self.training.deadline(), self._retain_at]
        return min((at for at in times if at is not None), default=None)

    def check(self) -> None:
        network = self.network
        self.training.check()
        if network.ready:
            assert sorted(network.placement) == sorted(network.graph.vnodes())
            for hosts in network.assignment.replicas.values():
                assert len(hosts) == len({*hosts})
        if network.phase is Phase.ALLOCATING:
            assert self._recovery.pending.pending
        if network.phase is Phase.OVER:
            assert not self._requests.has()

    # Queries

    @property
    def is_busy(self) -> bool:
        """Whether a request, a commit or a migration is in progress, or steps are uncommitted."""
        is_saving = self.training.commits.busy or self.training.has_uncommitted_work
        return self._requests.has() or self._migrations.busy or is_saving

    def needs(self, peer_id: str) -> bool:
        """Whether a peer has a replica of a VNode, is about to get one, or is a log replica."""
        if self.network.displaced:  # and a community's log replicas never change
            return False
        hosts = (*self.network.current_hosts, *self._recovery.pending.hosts)
        return peer_id in hosts or peer_id in self.network.history.log_replicas

    def status(self) -> orchestrator_pb2.StatusReply:
        """The network's full status."""
        network, training = self.network, self.training
        health = {} if network.displaced else self._heartbeats.health
        return orchestrator_pb2.StatusReply(
            network_id=network.network_id,
            name=network.graph.name,
            state=network.state,
            term=network.term,
            step=training.step,
            committed_step=network.committed_step,
            orchestrator=network.key.peer_id,
            vnodes=[health[vnode] for vnode in network.graph.vnodes() if vnode in health],
            locations=() if network.displaced else network.locations(),
            relocations=self._recovery.relocations,
            states=network.states,
            steps_decided=training.steps_decided,
            step_bytes=training.step_bytes,
            detail="; ".join(filter(None, (network.detail or training.detail, network.warning))),
            graph=network.graph.to_json(),
            taken_over=network.taken_over,
            access=network.history.access,
            job=training.job_status(),
            waits_for=network.waits_for,
            round=training.round_status(),
            volunteers=training.volunteers_status(),
        )

    # Events

    def _handle(self, event: m.Event) -> None:
        match event:
            case m.Begin():
                self._begin = event
                self._log.read()
            case m.LogRead():
                self._log_read(event)
            case m.LogReadFailed():
                self._log_read_failed(event.reason)
            case m.Appended():
                if self._log.writing:
                    self._appended(event.entry)
            case m.NotAppended():
                self._not_appended(event.reason)
            case m.Planned():
                self._recovery.planned(event)
                if event.purpose is not m.Purpose.PLACE and self._migrations.planned(event):
                    self._serve_requests()
            case m.HostReplied() | m.HostFailed():
                self._host_replied(event)
            case m.MemberGone():
                self.network.hosts.gone(event.peer_id)
                why = f"peer {short(event.peer_id)} {event.why}"
                self._recovery.member_gone(event.peer_id, why)
                self._migrations.replace_log_replicas(patient=True)
            case m.MemberJoined():
                self.network.hosts.joined(event.peer_id, event.member)
                self._holder_returned |= self.network.is_holder(event.peer_id)
                self._recovery.member_joined(event.peer_id)
                self._migrations.replace_log_replicas(patient=True)
            case m.HostDistrusted(peer_id):
                self._recovery.member_gone(peer_id, f"peer {short(peer_id)} has no credential")
            case m.Excluded(reason):
                # Other peers may take over a network that belongs to no community.
                self._stop(CLOSED if self.network.trusted else DRAINING, reason)
            case m.Unload():
                self._unload()
            case m.Displace():
                self._recovery.displace()
            case m.Wanted():
                self._recovery.wanted()
            case m.Request():
                self._requested(event)
            case Tick():
                self._tick()
            case _:
                self.training.handle(event)

    def _host_replied(self, event: m.HostReplied | m.HostFailed) -> None:
        network, host = self.network, event.call.host
        failed = event if isinstance(event, m.HostFailed) else None
        match event.call.request:
            case pnode_pb2.AllocateRequest() as request:
                if self._recovery.pending.awaits(host, request.term):
                    self._check_for_newer_claim(failed)
                    self._recovery.host_replied(event)
            case pnode_pb2.HeartbeatRequest() as request:
                if request.term == network.term and network.ready:
                    self._heartbeats.host_replied(event)
                    self._check_for_newer_claim(failed)
            case pnode_pb2.ReadyRequest():
                self._migrations.host_ready(host, failed)
            case pnode_pb2.DropRequest():
                network.hosts.released(host, confirmed=failed is None)
            case vnode_pb2.RetainRequest():
                pass  # only a hint: storage quotas are enforced without it
            case _:
                self.training.host_replied(event)

    def _check_for_newer_claim(self, failed: m.HostFailed | None) -> None:
        """Reads the log if a host's refusal shows that it knows a different claim."""
        if failed is not None and failed.code in CLAIM_CONFLICTS:
            self._log.read()

    def _refuse(self, event: m.Event) -> None:
        """Refuses requests that arrive after the controller has stopped."""
        network = self.network
        code = STALE_TERM if network.history.closing is None else CLOSED
        if isinstance(event, m.FeederConnected):
            network.out.append(m.SendToFeeder(event.feeder, refused(code, network.detail)))
        elif isinstance(event, m.Request):
            network.answer(event.ask, code, network.detail)

    def _tick(self) -> None:
        network, now = self.network, self.network.now
        self._requests.tick(is_storing=self.training.commits.busy)
        if self._recovery.resume_at is not None and now >= self._recovery.resume_at:
            self._recovery.resume_at = None
            if self._begin is not None:
                self._log.read()
            else:
                self._recovery.plan()
        for part in (self.training, self._heartbeats, self._migrations):
            if network.ready:
                part.tick()
        if network.ready and self._retain_at is not None and now >= self._retain_at:
            self._retain_if_idle()
        if network.ready and now >= self._improve_at:
            self._improve_at = now + IMPROVE_S
            if self._holder_returned:
                self._holder_returned = False
                self.training.commits.retain_again()
            if not network.uncommitted:
                self._migrations.improve()

    def _retain_if_idle(self) -> None:
        """Repeats which states to retain, once training has ended."""
        if self.network.feeder.connected or self.is_busy:
            self._retain_at = self.network.now + RETAIN_AGAIN_S
        else:
            self._retain_at = None
            self.training.commits.retain_again()

    def _placed(self) -> None:
        """Starts the term, once all hosts have answered their allocations."""
        network = self.network
        self._improve_at = network.now + IMPROVE_S
        self._migrations.begin_term()
        self._heartbeats.begin_term()
        network.emit("placed", epoch=network.term, placement=dict(network.placement))
        self.training.begin_term()
        for host in self._recovery.pending.without:
            self._recovery.recover("it did not accept its replicas", host)
        if network.ready:
            self._serve_requests()

    # The log

    def _log_read(self, event: m.LogRead) -> None:
        commit, states = self.network.history.commit, self.network.states
        if bad := self._log.was_read(event.entries):
            self._log_read_failed(bad)
        elif self.network.history.closing is not None:
            self._closed()
        elif self._begin is not None:
            self._begin_with_log(self._begin)
        elif self._log.taken_after(self.network.term):
            self._superseded()
        elif self._log.committed_after(commit):
            self._committed(states)  # our own commit, whose append was never confirmed

    def _log_read_failed(self, reason: str) -> None:
        self._log.read_failed()
        if self._begin is None:
            return  # we only looked for newer entries, which the next append also reveals
        self._log.waits()
        if self._begin.term == 0:
            self._stop(FAILED, f"the network's log cannot be reached: {reason}")
        else:
            self._recovery.wait(f"the network's log cannot be read: {reason}")

    def _begin_with_log(self, begin: m.Begin) -> None:
        network, history = self.network, self.network.history
        if self._log.taken_after(begin.term):
            self._superseded()
            return
        self._begin = None
        network.placed(replicas_of(history.placement, history.standbys))
        network.verdicts_changed()
        self._recovery.load_relocations()
        if history.term:
            term = network.taken_over = history.term + 1
            previous = history.orchestrator
            network.emit("taken_over", epoch=term, from_host=previous, reason=begin.reason)
        self._recovery.start(begin.reason)

    def _appended(self, winner: common_pb2.Signed) -> None:
        network, history = self.network, self.network.history
        term, commit, states = history.term, history.commit, dict(network.states)
        terms, access = history.terms, history.access
        try:
            ours, void = self._log.was_appended(winner)
        except RemoteError as error:
            self._not_appended(str(error))
            return
        if history.closing is not None:
            self._closed()
        elif self._log.taken_after(term):
            self._superseded()
        elif ours and void:
            self._stop(FAILED, f"a log entry of this orchestrator is void: {void}")
        else:
            if self._log.committed_after(commit):
                self._committed(states)  # perhaps from an earlier append that seemed to fail
            if ours is Entry.CLAIM:
                self._recovery.claimed(winner)
                return
            if ours is Entry.STATEMENT:
                self._requests.stated()
                # Hosts get new terms with an allocation, so the next run starts with one.
                network.feeder.dirty |= history.terms != terms
                if network.job is not None:
                    self._recovery.wanted()
            if history.access != access:
                self._end_forbidden_training()
            if ours is Entry.VERDICT:
                del network.verdicts[0]
            network.verdicts_changed()
            if history.revert_to is not None:
                self._recovery.reverted()
            self._write()

    def _end_forbidden_training(self) -> None:
        """Ends training on a dataset that the charter now forbids; the log would reject it."""
        network = self.network
        if why := network.dataset_refusal:
            network.send_to_feeder(refused(BAD_REQUEST, why))
            if network.feeder.connected or self.training.has_uncommitted_work:
                self._recovery.recover("its charter no longer allows the dataset")

    def _not_appended(self, reason: str) -> None:
        what, why = self._log.was_not_appended(reason), f"the log cannot be written: {reason}"
        if what is Entry.CLOSING:
            self._requests.answer_all(m.CancelRequested, FAILED, why)
        if what is Entry.STATEMENT:
            self._requests.stated(FAILED, why)
        if what is Entry.COMMIT:
            self.training.commits.not_committed(reason)
        if self.network.phase is Phase.CLAIMING:
            self._recovery.wait(reason)

    def _write(self) -> None:
        """Appends the next pending entry, unless an append is in progress."""
        if not self._log.writing and (entry := self._next_entry()) is not None:
            self._log.append(*entry)

    def _write_requested(self) -> None:
        """Appends an entry that a user has requested, as soon as nothing holds it up."""
        if not self._log.writing and (entry := self._requests.entry()) is not None:
            self._log.append(*entry)

    def _next_entry(self) -> tuple[Entry, common_pb2.Signed] | None:
        network = self.network
        if requested := self._requests.entry():
            return requested
        if verdict := self._log.verdict():
            return Entry.VERDICT, verdict
        if network.phase not in (Phase.CLAIMING, Phase.READY):
            return None
        # Commit a stored snapshot before a new claim, so that its steps need not be repeated.
        goes_back = network.rolls_back or network.history.revert_to is not None
        if not goes_back and (commit := self.training.commits.entry()):
            return Entry.COMMIT, commit
        if network.phase is Phase.CLAIMING:
            claim = self._recovery.claim()
            return None if claim is None else (Entry.CLAIM, claim)
        checkpoint = self._log.checkpoint()
        return None if checkpoint is None else (Entry.CHECKPOINT, checkpoint)

    def _committed(self, before: Mapping[str, common_pb2.BlobRef]) -> None:
        self._retain_at = self.network.now + RETAIN_AGAIN_S
        self._recovery.committed()
        self.network.verdicts_changed()
        self.training.committed(before)
        if self.network.ready:
            self._migrations.proceed()
        if self.network.ready:
            self._serve_requests()

    # Requests

    def _requested(self, event: m.Request) -> None:
        self._requests.add(event)
        if isinstance(event, m.CancelRequested | m.StatementRequested):
            return  # see `_write_requested`
        if self.network.ready:
            self._serve_requests()
        elif self._requests.has(m.Resign) and self.network.phase is not Phase.CLAIMING:
            self._resign()  # the next orchestrator continues from the log

    def _serve_requests(self) -> None:
        """Serves the pending requests that can be served now."""
        requests = self._requests
        requests.serve_snapshots(self.training)
        leaving = requests.serve_leaves()
        if requests.has(m.HostLeaving) and not leaving:  # the peer is only a log replica
            self._migrations.replace_log_replicas(patient=False)
            return
        if leaving:
            self._migrations.empty(leaving)
        if requests.has(m.Resign) and not leaving and not self._migrations.busy:
            self.training.last_snapshot()
            if requests.has(m.Resign) and not self.training.has_uncommitted_work:
                self._resign()

    def _resign(self) -> None:
        self._requests.answer_all(m.Resign)
        self._stop(DRAINING, "its orchestrator has handed it over")

    # Stopping

    def _superseded(self) -> None:
        who = self.network.history.orchestrator
        self._stop(STALE_TERM, f"another orchestrator, {short(who)}, has taken the network", who)

    def _closed(self) -> None:
        closing = self.network.history.closing
        assert closing is not None
        self._requests.answer_all(m.CancelRequested)
        self._stop(CLOSED, closed_by_owner(self.network.graph.name, closing.reason))

    def _unload(self) -> None:
        network = self.network
        hosts = dict.fromkeys((*network.current_hosts, *self._recovery.pending.hosts))
        network.out += [network.release(host, network.term) for host in hosts]
        self._stop(DRAINING, NOT_IN_USE, event="stored")

    def _stop(
        self, code: common_pb2.RefusalCode, reason: str, orchestrator: str = "", event: str = "over"
    ) -> None:
        network = self.network
        network.phase, network.why = Phase.OVER, reason
        self._recovery.stop()
        self._log.forget()
        self.training.end(STALE_TERM if code == DRAINING else code, reason)
        self._requests.answer_all(m.Request, code, reason)
        if code in (CLOSED, STALE_TERM):  # our hosts may not know yet
            term = network.history.term if code == CLOSED else network.term
            network.out += [network.release(host, term) for host in network.current_hosts]
        network.emit("closed" if code == CLOSED else event, reason=reason, peer=orchestrator)
        network.out.append(m.Stopped(code, reason))
