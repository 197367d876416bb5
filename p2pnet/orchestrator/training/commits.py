"""Commits snapshots: hosts store the states of all VNodes, then a log entry names them.

Part of `Controller`. Sans-I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from p2pnet.base.keys import sha256
from p2pnet.base.progress import BYTES_PER_S_MIN, TimeoutScale
from p2pnet.errors import RemoteError
from p2pnet.graph.settings import ALL
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.refusals import BUSY, NO_MEMORY, STATE_LOST
from p2pnet.hops.timings import SAVE_TIMEOUT_S, STORE_TIMEOUT_S, WORKING_S
from p2pnet.log.entries import HOLDERS_MAX
from p2pnet.log.new_entries import new_commit
from p2pnet.log.restrictions import check_new_entry
from p2pnet.log.trusted_nodes import TRUSTED_HOLDERS, on_trusted_nodes
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.orchestrator.training.journal import HOLDERS, Journal, reference
from p2pnet.orchestrator.training.snapshots import (
    Snapshots,
    States,
    StatesDiffer,
    StoredSnapshot,
    copies_of,
)
from p2pnet.orchestrator.training.step_ledger import Decide, Saved, Unsaved
from p2pnet.orchestrator.training.verifier import StepVerifier
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, vnode_pb2

COMMIT_RETRY_S = 2.0
RETAIN_TIMEOUT_S = 2.0


class Commits:
    """The snapshots of one network, until they are committed.

    Attributes:
        going_to: the hosts that a migration adds; they get copies of the next snapshot.
        run_start: the step of the commit from which the current run began.
        retry_at: when a failed append or snapshot is retried.
        verifier: if set, two replicas store each state, and it compares them.
    """

    def __init__(self, network: ControllerState) -> None:
        self.going_to: tuple[str, ...] = ()
        self.run_start: int | None = None
        self.retry_at: float | None = None
        self._network = network
        self.journal = Journal()
        self.verifier: StepVerifier | None = None
        self._snapshots = Snapshots()
        self.norms: tuple[float, ...] = ()  # gradient norms of the last steps before the snapshot
        self._signed = b""  # the journal that the pending commit refers to
        self._busy_replies = Counter[str]()  # for the current snapshot, by host
        self._is_unstored = False  # a snapshot waits for `retry_at`
        self._timeout_scale = TimeoutScale()

    @property
    def busy(self) -> bool:
        """Whether a snapshot is being stored or committed."""
        return self._snapshots.busy

    def begin_term(self) -> None:
        """Resets to the last commit."""
        self._network.uncommitted = ""
        self.going_to, self.retry_at, self._is_unstored = (), None, False
        self.journal.forget()
        self.retain_again()

    def begin_run(self, begin: orchestrator_pb2.TrainBegin) -> None:
        """Sets `run_start`. A run that is resumed, or has a new orchestrator, keeps its own."""
        network, job = self._network, self._network.job
        history = network.history
        if job is None:
            start = begin.run_start if begin.HasField("run_start") else network.committed_step
        elif job.begin.continues_run and history.commits.run_start is not None:
            start = history.commits.run_start.step
        else:
            start = job.begin.after_step
        self.run_start = int(start) if start in history.revertible else network.committed_step

    def interrupt(self) -> None:
        """Ends the term. A fully stored snapshot may still be committed before the next claim."""
        self._snapshots.forget_storing()
        self.retry_at = None

    # Storing

    def store(self, step: int, result: Decide | None) -> None:
        """Asks the hosts to store the states of all VNodes after a step."""
        network, witnesses = self._network, self._witnesses()
        placement, term, trainer = network.placement, network.term, network.trainer
        self._busy_replies.clear()
        self._is_unstored = False
        self._ask(self._snapshots.begin(placement, term, step, result, witnesses, trainer))

    def stored(
        self,
        result: Decide,
        states: States,
        reports: Mapping[int, Sequence[common_pb2.Signed]],
        contributions: Sequence[log_pb2.Credit] = (),
        untrained: Sequence[range] = (),
        unverified: Sequence[str] = (),
    ) -> None:
        """Commits states that peers already store: the result of rounds with these `reports`."""
        network = self._network
        self.journal.forget_rounds()
        for step, signed in reports.items():
            self.journal.round_finished(step, signed)
        self._snapshots.stored = StoredSnapshot(
            network.term,
            result.step,
            dict(sorted(states.items())),
            result,
            network.trainer,
            contributions,
            untrained,
            unverified,
        )
        network.flush_log()

    def store_again(self) -> bool:
        """Asks other replicas after a host has failed; False if no snapshot is being stored."""
        if self._snapshots.step is None:
            return False
        self._ask(self._snapshots.ask_again(self._network.placement, self._witnesses()))
        return True

    def _witnesses(self) -> dict[str, str]:
        """Maps each VNode to the host of its second replica, if the network is verified."""
        if self.verifier is None:
            return {}
        replicas = self._network.assignment.left
        return {vnode: hosts[1] for vnode, hosts in replicas.items() if hosts[1:]}

    def _ask(self, vnodes_of: Mapping[str, tuple[str, ...]]) -> None:
        network, graph = self._network, self._network.graph
        if graph.checked == ALL and network.lacks_verifier:
            network.recover(f"no other replica can verify step {self._snapshots.step}", "")
            return
        for host, vnodes in vnodes_of.items():
            request = vnode_pb2.SaveRequest(
                network_id=network.network_id,
                term=network.term,
                step=self._snapshots.step,
                vnodes=vnodes,
                copy_to=self._copy_to(host, vnodes),
                norms=self.norms,
            )
            size_bytes = sum(graph.node(vnode).state_bytes for vnode in vnodes)
            timeout_s = STORE_TIMEOUT_S + mode_of(graph).slow_step_s()  # the step is computed first
            # The host reports a stalled upload itself, so this is only the floor against trickling.
            timeout_s += size_bytes * (1 + copies_of(size_bytes)) / BYTES_PER_S_MIN
            network.out.append(m.CallHost(host, request, timeout_s))

    def _copy_to(self, host: str, vnodes: Sequence[str]) -> list[str]:
        """The peers that get copies of a host's states; the choice differs by host."""
        network, hosts = self._network, self._network.hosts
        if network.trusted:
            return trusted_holders(network, host)
        barred = hosts.excluded(network.now)
        others = [
            peer
            for peer, member in hosts.members.items()
            if peer in hosts.alive
            and peer not in (host, *barred)
            and member.hosting
            and not member.community  # it would refuse
        ]
        at = sum(host.encode()) % max(1, len(others))
        turned = others[at:] + others[:at]
        copies = copies_of(sum(network.graph.node(vnode).state_bytes for vnode in vnodes))
        wanted = min(max(copies, len(self.going_to)), HOLDERS_MAX - 1)
        chosen = sorted(turned, key=lambda peer: peer not in self.going_to)[:wanted]
        # The owner's node comes last: it may have a slow link, and the others copy from the first.
        owner_node = network.parsed_manifest.owner_node
        is_paused = owner_node in hosts.alive and hosts.is_leaving(owner_node)
        if (owner_node in others or is_paused) and owner_node not in (host, *chosen):
            return [*chosen[: HOLDERS_MAX - 2], owner_node]
        return chosen

    def host_replied(self, event: m.HostReplied | m.HostFailed) -> Saved | Unsaved | None:
        """Handles the reply to a `SaveRequest`; returns the snapshot's outcome once known."""
        request: vnode_pb2.SaveRequest = event.call.request
        host, step = event.call.host, int(request.step)
        if isinstance(event, m.HostFailed):
            return self._failed(event.call, event.reason, event.code)
        if not self._network.ready:
            return None
        try:
            snapshot = self._snapshots.host_stored(host, request.term, step, event.reply.states)
        except StatesDiffer as error:
            self._snapshots.forget_storing()
            if self.verifier is None:
                self._network.dispute(step, tuple(error.digests))
            else:
                self.verifier.states_differ(step, error)
            return None
        except ValueError as error:
            self._network.hosts.exclude_temporarily(host, self._network.now)
            return self._failed(event.call, str(error), 0)
        if snapshot is None:
            return None
        if self.verifier is not None:
            self.verifier.states_agree(snapshot)
        return Saved(snapshot.step)

    def _failed(self, call: m.CallHost, reason: str, code: int) -> Unsaved | None:
        network, host, step = self._network, call.host, int(call.request.step)
        if not self._snapshots.is_for(call.request.term, step):
            return None
        if code == BUSY:
            self._busy_replies[host] += 1
            if self._busy_replies[host] * SAVE_TIMEOUT_S < self._timeout_scale.factor * WORKING_S:
                network.out.append(call)
                return None
            self._timeout_scale.exceeded()
        if code == NO_MEMORY:
            # A new term would not free space, and would lose the steps since the last commit.
            self._snapshots.forget_storing()
            self._cannot_commit(reason)
            return Unsaved(step)
        if code == STATE_LOST:
            network.lost.reported(network.committed_step, network.term, reason, network.now)
            host = ""
        network.recover(f"the snapshot at step {step} failed: {reason}", host)
        return None

    # The log

    def entry(self) -> common_pb2.Signed | None:
        """The commit entry to append next, if any."""
        network, snapshot = self._network, self._snapshots.stored
        if snapshot is None or self.retry_at is not None:
            return None
        mine = network.history.orchestrator == network.key.peer_id
        if not mine or not snapshot.term == network.term == network.history.term:
            self._snapshots.forget_stored()
            return None
        result = snapshot.result
        states = on_trusted_nodes(snapshot.states, network.parsed_manifest)
        losses = self._losses(snapshot.step)
        self._signed = self.journal.statements(snapshot.step)
        journal = reference(self._signed, _holders(states))
        entry = new_commit(
            network.history,
            network.key,
            snapshot.step,
            states,
            result=None if result is None else (result.loss, result.correct, result.samples),
            log_replicas=network.next_log_replicas,
            feeder=snapshot.feeder,
            losses=losses,
            journal=journal,
            contributions=snapshot.contributions,
            untrained=snapshot.untrained,
            unverified=snapshot.unverified,
            run_start=self.run_start,
            is_owners=self._is_owners(),
        )
        try:
            check_new_entry(entry, network.history)
        except RemoteError as error:  # already in the log, or no longer valid
            network.emit("cut_dropped", step=snapshot.step, reason=str(error))
            self._snapshots.forget_stored()
            return None
        return entry

    def _is_owners(self) -> bool | None:
        """The value of `Commit.is_owners` for the next commit."""
        network = self._network
        if not network.exempt_host:  # the swarm is not public
            return None
        is_owner_node = network.key.peer_id == network.parsed_manifest.owner_node
        return is_owner_node and network.history.owners_commit(network.committed_step) is not None

    def _losses(self, step: int) -> log_pb2.Losses | None:
        """The losses for the commit of a step; see `p2pnet.log.loss_curve`."""
        network, job = self._network, self._network.history.job
        losses = self.journal.losses(network.committed_step, step, network.fingerprint)
        if losses is None or job is None or not network.graph.rounds:
            return losses
        return job.curve.extended(losses, step).to_proto()

    def committed(self, before: Mapping[str, common_pb2.BlobRef]) -> None:
        """Handles a new commit of ours; `before` has the states of the previous one."""
        network, step = self._network, self._network.committed_step
        if self._snapshots.stored is not None and self._snapshots.stored.step <= step:
            self._snapshots.forget_stored()
        network.uncommitted = ""
        self._store_journal()
        self._retain(before)
        committed = orchestrator_pb2.Committed(step=step)
        network.send_to_feeder(orchestrator_pb2.TrainEvent(committed=committed))
        slot = network.history.next_slot - 1
        network.emit("committed", step=step, epoch=network.term, slot=slot)

    def tick(self) -> None:
        """Retries a failed append, or the snapshot of `store_later`, when that is due."""
        if self.retry_at is not None and self._network.now >= self.retry_at:
            self.retry_at = None
            if self._is_unstored and not self.busy:
                self.store(self._network.committed_step, None)
            self._network.flush_log()

    def store_later(self) -> None:
        """Repeats a snapshot without new steps that hosts had no room for."""
        self._is_unstored, self.retry_at = True, self._network.now + COMMIT_RETRY_S

    def not_committed(self, reason: str) -> None:
        """Handles a failed append. Steps continue, and are committed once a quorum is back."""
        self.retry_at = None  # when not ready, it is retried before the next claim
        if self._network.ready:
            self.retry_at = self._network.now + COMMIT_RETRY_S
            self._cannot_commit(reason)

    def _cannot_commit(self, reason: str) -> None:
        """Records why steps cannot be committed for now, and reports that once."""
        network, is_known = self._network, bool(self._network.uncommitted)
        network.uncommitted = reason
        if not is_known:
            network.emit("uncommitted", reason=reason, step=network.committed_step)
            self.report_uncommitted()

    def report_uncommitted(self) -> None:
        """Tells the feeder if steps cannot be committed for now."""
        network = self._network
        if reason := network.uncommitted:
            uncommitted = orchestrator_pb2.Uncommitted(step=network.committed_step, reason=reason)
            network.send_to_feeder(orchestrator_pb2.TrainEvent(uncommitted=uncommitted))

    # Retention

    def retain_again(self) -> None:
        """Repeats which states to retain, since a holder that was offline may have missed it."""
        before = self._network.history.before
        self._retain({} if before is None else before.states)

    def _retain(self, before: Mapping[str, common_pb2.BlobRef]) -> None:
        """Tells holders which states to retain; see `Snapshots.to_retain`.

        `before` has the states of the commit before the last.
        """
        network, history = self._network, self._network.history
        claim = history.entry(history.claims[-1][0])
        assert claim is not None
        kept, earlier = history.kept, history.commits.commits[:-2]
        spare = [ref for commit in earlier for ref in commit.states.values()]
        spare += history.journals
        told, digests, unneeded = self._snapshots.to_retain(before, network.states, kept, spare)
        if network.trusted:  # other hosts have copies too, although no commit names them
            told = tuple(sorted({*told, *network.current_hosts}))
        owner_node, graph = network.parsed_manifest.owner_node, network.graph
        trained = (ref for vnode, ref in network.states.items() if not graph.is_frozen(vnode))
        if not any(owner_node in ref.holders for ref in trained):  # it keeps the last that it got
            told = tuple(peer for peer in told if peer != owner_node)
        # The claim lets a holder that does not know the network validate its log.
        request = vnode_pb2.RetainRequest(
            network_id=network.network_id, digests=digests, spare=unneeded, claim=claim
        )
        network.out += [m.CallHost(peer, request, RETAIN_TIMEOUT_S) for peer in told]

    def _store_journal(self) -> None:
        """Stores the journal that the last commit refers to."""
        history, signed = self._network.history, self._signed
        journal = None if history.commit is None else history.commit.journal
        if journal is not None and signed and journal.digest == sha256(signed):
            self._network.out.append(m.StoreJournal(tuple(journal.holders), signed))
        self._signed = b""
        self.journal.forget(self._network.committed_step)


def trusted_holders(network: ControllerState, host: str) -> list[str]:
    """The trusted nodes that get copies of a host's states; one that is leaving will be back."""
    others = [peer for peer in network.trusted if peer in network.hosts.alive and peer != host]
    barred = network.hosts.excluded(network.now)
    others.sort(key=lambda peer: peer in barred)
    return others[: TRUSTED_HOLDERS - (host in network.trusted)]


def _holders(states: Mapping[str, common_pb2.BlobRef]) -> tuple[str, ...]:
    """Picks some holders of a snapshot, to store its journal."""
    holders = dict.fromkeys(holder for ref in states.values() for holder in ref.holders)
    return tuple(sorted(holders)[:HOLDERS])
