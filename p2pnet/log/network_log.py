"""`Log`, the interface to a network's log, and its implementation on Paxos replicas."""

from __future__ import annotations

import asyncio
import logging
import random
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from google.protobuf.message import Message

from p2pnet.base.driver import Driver, TaskSet
from p2pnet.base.progress_shell import report_progress
from p2pnet.errors import ForgedError, P2PNetError, RemoteError, UnreachableError
from p2pnet.hops.peers import Peers
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.replication import proposer as writing
from p2pnet.log.replication import reader as reading
from p2pnet.log.replication.quorum import add_proof
from p2pnet.log.timings import REPLICA_TIMEOUT_S, transfer_s
from p2pnet.records.keyspace import by_distance, name_key
from p2pnet.v1 import common_pb2, log_pb2


class Log(ABC):
    """The log of one network. Lives on the gRPC thread."""

    def __init__(self, network_id: str) -> None:
        self._known = History(network_id)
        self._one_at_a_time = asyncio.Lock()
        self.is_stuck = False  # the last read failed without any progress

    @abstractmethod
    async def append(self, history: History, entry: common_pb2.Signed) -> common_pb2.Signed:
        """Proposes an entry for the next slot of `history`; returns the slot's decided entry.

        That is `entry`, another peer's entry, or an earlier one of ours that seemed to have failed.
        `history` must not change during the call.

        Raises:
            MalformedError, ForgedError: the entry is invalid.
            UnreachableError: no quorum, or no store. The entry may still be decided.
        """

    async def read(self, from_slot: int = 1) -> list[common_pb2.Signed]:
        """The verified entries from a slot on, in order. Raises as `history`."""
        return (await self.history()).since(from_slot)

    async def history(self) -> History:
        """Reads all decided entries, verifying each only once.

        The result is read-only, and later calls extend it. An entry that is just being decided may
        be missing.

        Raises:
            UnreachableError: no quorum, or no store.
            ForgedError, MalformedError: the store does not have this network's log.
        """
        async with self._one_at_a_time:
            before, self.is_stuck = self._known.next_slot, False
            try:
                await self._sync()
            except P2PNetError:  # a cancelled read says nothing about the replicas
                self.is_stuck = self._known.next_slot == before
                raise
            return self._known

    async def confirm(self, entry: common_pb2.Signed) -> History:
        """Confirms that this entry is decided; returns the history, at least up to its slot.

        Slots that were read before need no RPC. The history is read-only, and later calls extend
        it.

        Raises:
            ForgedError: the slot has another entry.
            UnreachableError: the slot is not known to be decided.
            MalformedError: not an entry.
        """
        slot = parse_entry(entry).slot
        async with self._one_at_a_time:
            if self._known.entry(slot) is None:
                await self._sync(at_least=slot)
            known = self._known.entry(slot)
            if known is None:
                raise UnreachableError(f"slot {slot} of the log is not decided")
            if known.payload != entry.payload:
                raise ForgedError(f"slot {slot} of the log holds another entry")
            return self._known

    @abstractmethod
    async def _sync(self, *, at_least: int = 0) -> None:
        """Fetches newly decided entries, at least up to slot `at_least`."""

    @property
    def is_busy(self) -> bool:
        """Whether a read or an append is in progress."""
        return self._one_at_a_time.locked()

    @property
    def genesis(self) -> log_pb2.Genesis | None:
        """The graph and initial states; None until the first claim has been read."""
        return self._known.genesis

    @property
    def owners_states(self) -> Mapping[str, common_pb2.BlobRef]:
        """Those of the owner's last commit, if another node orchestrates; as of the last read."""
        known, commit = self._known, self._known.commits.owners
        if commit is None or known.parsed_manifest is None:
            return {}
        return {} if known.orchestrator == known.parsed_manifest.owner_node else commit.states

    @property
    def size_bytes(self) -> int:
        """The size of the known entries, which stay in memory for the next call."""
        return self._known.size_bytes

    @abstractmethod
    async def close(self) -> None:
        """Cancels appends in progress. Readers need not call this."""


logger = logging.getLogger(__name__)


WriteDriver = Driver[writing.Event, writing.Effect, None]
ReadDriver = Driver[reading.Event, reading.Effect, None]


class LogOnPeers(Log):
    """A log replicated by Paxos, whose entries reconfigure the replica set as peers come and go.

    Args:
        first: the replicas of slot 1, from the manifest.
        hints: newer replicas, as far as known.
    """

    def __init__(
        self, swarm: Peers, network_id: str, first: Sequence[str], hints: Sequence[str] = ()
    ) -> None:
        super().__init__(network_id)
        self._swarm = swarm
        self._first = tuple(first)
        self._hints = tuple(hints)
        self._proofs: dict[int, log_pb2.Proof] = {}
        self._catching_up: set[str] = set()  # replicas that are being sent earlier entries
        self._informing: dict[str, asyncio.Task[None]] = {}  # by learner
        self._rng = random.Random(swarm.keypair.peer_id + network_id)
        self._tasks = TaskSet(f"the log of network {network_id}")

    async def append(self, history: History, entry: common_pb2.Signed) -> common_pb2.Signed:
        async with self._one_at_a_time:
            if self._known.next_slot < history.next_slot:  # needed to catch up lagging replicas
                await self._sync(at_least=history.next_slot - 1)
            core = writing.Proposer(
                self._swarm.keypair.peer_id, history, entry, rng=self._rng, proofs=self._proofs
            )
            end: asyncio.Future[writing.Decided] = asyncio.get_running_loop().create_future()

            def carry_out(effect: writing.Effect) -> None:
                if isinstance(effect, writing.Send):
                    self._start_sending(effect, driver)
                elif isinstance(effect, writing.Decided):
                    end.set_result(effect)
                else:
                    end.set_exception(UnreachableError(effect.reason))

            driver = WriteDriver(core, carry_out, self._swarm.now)
            try:
                driver.feed(writing.Begin())
                decided = await end
            finally:
                driver.close()
            if history.next_slot == self._known.next_slot:
                self._known.add(decided.entry)
                add_proof(self._proofs, decided.entry, decided.proof)
            self._inform_learners()
            return decided.entry

    def _inform_learners(self) -> None:
        """Sends the learners their missing entries. No append waits for that."""
        self._informing = {node: task for node, task in self._informing.items() if not task.done()}
        for node in self._learners():
            if node not in self._known.log_replicas and node not in self._informing:
                self._informing[node] = self._tasks.spawn(self._send_missing(node))

    def _learners(self) -> list[str]:
        """The owner's node, and in a swarm of two the machine that is not the only replica.

        Without the log, that machine could not tell a network that waits from none.
        """
        manifest, replicas = self._known.parsed_manifest, self._known.log_replicas
        if manifest is None:
            return []
        learners = [manifest.owner_node] if manifest.owner_node else []
        if len(replicas) == 1 and not manifest.community:
            others = [
                member.peer_id
                for member in self._swarm.members()
                if member.alive and member.hosting and not member.community
                if member.peer_id not in replicas
            ]
            learners += by_distance(name_key(manifest.name), others)[:1]
        return learners

    async def _send_missing(self, node: str) -> None:
        """Sends a node the entries that it lacks, also those that are decided meanwhile."""
        network_id, sent_until = self._known.network_id, 0
        with suppress(P2PNetError):  # it is offline: the next append tries again
            while sent_until < self._known.next_slot:
                question = log_pb2.ListLogsRequest(name=network_id)
                reply = await self._swarm.call(node, question, timeout_s=REPLICA_TIMEOUT_S)
                slots = (log.next_slot for log in reply.logs if log.network_id == network_id)
                entries, sent_until = self._known.since(next(slots, 1)), self._known.next_slot
                for request in writing.learn_requests(network_id, entries, self._proofs):
                    timeout_s = REPLICA_TIMEOUT_S + transfer_s(request.ByteSize())
                    await self._swarm.call(node, request, timeout_s=timeout_s)

    async def close(self) -> None:
        await self._tasks.close()

    async def _sync(self, *, at_least: int = 0) -> None:
        hints = () if self._known.entries else (*self._hints, *self._first)
        core = reading.LogReader(self._known, first=self._first, hints=hints, at_least=at_least)
        asking = TaskSet("a read of a log")
        end: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def carry_out(effect: reading.Effect) -> None:
            if end.cancelled():  # the reader was cancelled, but has not cleaned up yet
                return
            match effect:
                case reading.Ask():
                    asking.spawn(self._ask(effect, driver))
                case reading.Found():
                    add_proof(self._proofs, effect.entry, effect.proof)
                    report_progress(len(effect.entry.payload))
                case reading.Done():
                    end.set_result(None)
                case reading.Failed():
                    end.set_exception(UnreachableError(effect.reason))

        driver = ReadDriver(core, carry_out, self._swarm.now)
        try:
            driver.feed(reading.Begin())
            await end
        finally:
            driver.close()
            await asking.close()

    async def _ask(self, ask: reading.Ask, driver: ReadDriver) -> None:
        try:
            reply = await self._swarm.call(ask.log_replica, ask.request, timeout_s=ask.timeout_s)
        except P2PNetError as error:
            driver.feed(reading.Missed(ask.log_replica, str(error)))
            return
        driver.feed(reading.Answered(ask.log_replica, reply))

    def _start_sending(self, send: writing.Send, driver: WriteDriver) -> None:
        """Starts the calls, unless they would repeat a slow catch-up and compete with it."""
        replica = send.log_replica
        is_catch_up = len(send.requests) > 1 and isinstance(
            send.requests[-1], log_pb2.PrepareRequest
        )
        if not is_catch_up:
            self._tasks.spawn(self._send(send, driver))
        elif replica not in self._catching_up:
            self._catching_up.add(replica)
            task = self._tasks.spawn(self._send(send, driver))
            task.add_done_callback(lambda _: self._catching_up.remove(replica))

    async def _send(self, send: writing.Send, driver: WriteDriver) -> None:
        request: Any = send.requests[-1]
        reply: Message | None = None
        try:
            for request in send.requests:
                timeout_s = REPLICA_TIMEOUT_S + transfer_s(request.ByteSize() + send.reply_bytes)
                reply = await self._swarm.call(send.log_replica, request, timeout_s=timeout_s)
        except RemoteError as error:
            if not isinstance(send.requests[-1], log_pb2.LearnRequest):
                driver.feed(writing.Missed(send.log_replica, send.requests[-1], str(error)))
            return
        except P2PNetError as error:
            logger.info("cannot call a log replica: %s", error)
            return
        if isinstance(reply, log_pb2.PrepareReply | log_pb2.AcceptReply):
            driver.feed(writing.Answered(send.log_replica, request, reply))
