"""An authorized orchestrator that violates the protocol, which hosts and log replicas must refuse.

It signs with its own key, like any peer that the owner allows, but uses undecided claims and past
or future terms.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from google.protobuf.message import Message

from p2pnet.base.keys import LOG_ENTRY, sha256
from p2pnet.errors import P2PNetError
from p2pnet.graph.data_parallel import replicas_of
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_claim, new_commit
from p2pnet.log.replication.quorum import majority, prove
from p2pnet.orchestrator.allocation import allocate_requests
from p2pnet.sim.job import Job
from p2pnet.testing.checker import Decided
from p2pnet.testing.nodes.pnode import Process
from p2pnet.v1 import Asks, common_pb2, log_pb2

M = TypeVar("M", bound=Message)

_ATTACK_TIMEOUT_S = 2.0
_LEASE_S = 60


class ByzantineOrchestrator:
    """Attacks on command, based on the current log. It records each entry it reads."""

    def __init__(self, node: Process, job: Job) -> None:
        self.machine = node.machine
        self._node = node
        self._job = job
        self._rng = node.machine.world.rng_of("villain")
        self._round = 0

    def inject(self) -> str:
        """Reads the log, then performs one random attack. Returns the attack's name."""
        what = self._rng.choice((self._host_undecided, self._commit_stale, self._claim_ahead))
        self._node.begin(self._strike(what))
        return what.__name__.strip("_").replace("_", " ")

    async def _strike(self, what: Callable[[History], Awaitable[None]]) -> None:
        log = self._node.open_log(self._job.manifest)
        try:
            history = await log.history()
        except P2PNetError:
            return
        for entry in history.entries:
            self._job.recording.note(Decided(self.machine.peer_id, entry))
        if history.term and history.closing is None:
            await what(history)

    def _next_claim(self, history: History) -> common_pb2.Signed:
        return new_claim(history, self.machine.key, self._job.manifest, placement=history.placement)

    async def _host_undecided(self, history: History) -> None:
        """Asks hosts to allocate VNodes under a claim that is not in the log."""
        claim = self._next_claim(history)
        ahead = History(history.network_id)
        ahead.extend([*history.entries, claim])
        requests = allocate_requests(
            ahead,
            self._job.graph,
            claim,
            replicas_of(history.placement, history.standbys),
            lease_s=_LEASE_S,
            step=0,
            states={},
            state_url="",
        )
        for host, request in requests.items():
            await self._call(host, request)

    async def _commit_stale(self, history: History) -> None:
        """Commits under a past term, or under another orchestrator's term."""
        ref = common_pb2.BlobRef(digest=sha256(b"made up"), size_bytes=1)
        states = dict.fromkeys(self._job.graph.vnodes(), ref)
        step = 1 + (int(history.commit.step) if history.commit is not None else 0)
        entry = log_pb2.LogEntry.FromString(
            new_commit(history, self._node.keypair, step, states).payload
        )
        mine = history.orchestrator == self.machine.peer_id
        if mine:
            entry.commit.term = max(1, entry.commit.term - 1)
        if entry.commit.term < history.term or not mine:
            await self._propose(history, entry)

    async def _claim_ahead(self, history: History) -> None:
        """Claims a wrong term."""
        entry = log_pb2.LogEntry.FromString(self._next_claim(history).payload)
        entry.claim.term += self._rng.choice((-1, 1, 7))
        await self._propose(history, entry)

    async def _propose(self, history: History, entry: log_pb2.LogEntry) -> None:
        """Runs Paxos without validating the proposed entry."""
        payload = entry.SerializeToString(deterministic=True)
        signed = self._node.keypair.sign(LOG_ENTRY, payload)
        self._round += 1
        ballot = log_pb2.Ballot(round=self._round + 3, proposer=self.machine.peer_id)
        network, slot = history.network_id, history.next_slot
        prepare = log_pb2.PrepareRequest(network_id=network, slot=slot, ballot=ballot)
        accept = log_pb2.AcceptRequest(network_id=network, slot=slot, ballot=ballot, entry=signed)
        log_replicas, promised, votes = history.log_replicas, 0, dict[str, bytes]()
        for replica in log_replicas:
            answer = await self._call(replica, prepare)
            if answer is not None and answer.promised and not answer.HasField("accepted"):
                promised += 1
        if promised < majority(log_replicas):
            return
        for replica in log_replicas:
            vote = await self._call(replica, accept)
            if vote is not None and vote.accepted:
                votes[replica] = vote.vote
        if len(votes) < majority(log_replicas):
            return
        learn = log_pb2.LearnRequest(
            network_id=network, entries=[signed], proofs=[prove(ballot, votes)]
        )
        for replica in log_replicas:
            await self._call(replica, learn)

    async def _call(self, peer: str, request: Asks[M]) -> M | None:
        try:
            return await self._node.call(peer, request, timeout_s=_ATTACK_TIMEOUT_S)
        except P2PNetError:
            return None
