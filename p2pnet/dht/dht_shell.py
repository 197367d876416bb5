"""The I/O shell of the DHT: runs the `Kademlia` core over a `Network`, on trio.

It only executes requests, replies and timers; the core makes all decisions.
"""

from __future__ import annotations

import itertools
import logging
import math
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, TypeVar

import trio

from p2pnet.base import clock
from p2pnet.base.core import Tick
from p2pnet.base.keys import KeyPair, parse_canonical, peer_id_bytes
from p2pnet.dht import dht_events as ev
from p2pnet.dht import wire
from p2pnet.dht.kademlia import Kademlia
from p2pnet.dht.lookup import QUORUM
from p2pnet.dht.snapshot import StoreSnapshot
from p2pnet.dht.transport_shell import Transport
from p2pnet.dht.wire import KAD_PROTOCOL, RECORD_PROTOCOL, Kind, Message
from p2pnet.errors import (
    CancelledByUs,
    LocalError,
    MalformedError,
    NewerError,
    P2PNetError,
    RefusedError,
    RemoteError,
    UnreachableError,
    UsageError,
)
from p2pnet.net.network import MESSAGE_BYTES_MAX, Network, PeerInfo
from p2pnet.records.record import RECORD_PAYLOAD_BYTES_MAX, OpenRecord, Validator
from p2pnet.records.sequence_numbers import SequenceNumbers
from p2pnet.v1 import common_pb2, records_pb2

if TYPE_CHECKING:
    from trio_typing import TaskStatus  # libp2p installs trio-stubs, which hides trio's own

R = TypeVar("R")
T = TypeVar("T")

DHT_TIMEOUT_S = 10.0
_CORE_GRACE_S = 2.0

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _PendingOperation:
    """A caller that waits for an operation."""

    done: trio.Event = field(default_factory=trio.Event)
    result: ev.Result = field(default_factory=lambda: ev.Failed("the lookup did not end in time"))


class Dht:
    """One peer's DHT client and server. Operations require `run` to be running.

    Args:
        validate: verifies every record before it is stored or returned.
        keypair: signs our own records again if they need a higher sequence number.
        server: whether to answer requests and store records for others. A short-lived client
            does not, and stays out of other peers' routing tables.
    """

    def __init__(
        self,
        network: Network,
        validate: Validator,
        *,
        rng: random.Random,
        keypair: KeyPair | None = None,
        server: bool = True,
        protocol: str = KAD_PROTOCOL,
        now: Callable[[], float] = clock.now,
        wall_ms: Callable[[], int] = clock.wall_ms,
    ) -> None:
        self._network = network
        self._server = server
        self._protocol = protocol
        self._now = now
        self._wall_ms = wall_ms
        self._core = core = Kademlia(network.peer_id, rng, validate, server=server)
        self.validate = validate
        self._nursery: trio.Nursery | None = None
        self._early: list[tuple[Callable[..., Awaitable[None]], tuple[object, ...]]] = []
        self._alarm = trio.Event()
        self._alarm_at: float | None = None
        self._ids = itertools.count(1)
        self._waiting: dict[int, _PendingOperation] = {}
        self._replies: dict[int, Message | MalformedError | None] = {}
        self._makers: dict[bytes, Callable[[], common_pb2.Signed]] = {}
        self._numbering = None if keypair is None else SequenceNumbers(keypair)
        self._answered = 0
        self._transport = Transport(network, core, protocol, self._feed, self.spawn, now, wall_ms)

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the DHT until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                if self._server:
                    self._network.serve(self._protocol, self._serve)
                    self._network.serve(RECORD_PROTOCOL, self._serve_batch)
                for task, arguments in self._early:
                    nursery.start_soon(task, *arguments)
                self._early.clear()
                task_status.started()
                await self._run_timer()
            finally:
                self._nursery = None
                for waiting in self._waiting.values():
                    waiting.done.set()

    # Operations

    async def find_peer(self, peer_id: str, timeout_s: float = DHT_TIMEOUT_S) -> PeerInfo | None:
        """Finds a peer's addresses; None if no peer knows them.

        Raises:
            MalformedError: not a peer id.
            UnreachableError: no other peer answered.
        """
        if peer_id == self._network.peer_id:
            return self._transport.us()
        peer_id_bytes(peer_id)
        return (await self._operate(ev.FindNode, peer_id, timeout_s, ev.Nodes)).target

    async def get(
        self, key: bytes, timeout_s: float = DHT_TIMEOUT_S, *, quorum: int = QUORUM
    ) -> list[OpenRecord]:
        """Reads the verified records under a key: the newest of each author, newest first.

        The replies of at least `quorum` of the closest holders are merged.

        Raises:
            UnreachableError: peers are known, but none replied.
        """
        _check_key(key)
        newer = self._core.local.records_newer
        result = await self._operate(partial(ev.Get, quorum=quorum), key, timeout_s, ev.Records)
        if not result.records and self._core.local.records_newer > newer == 0:  # once
            _log.warning("%s", NewerError("a record in the DHT"))
        return list(result.records)

    async def put(self, record: common_pb2.Signed, timeout_s: float = DHT_TIMEOUT_S) -> int:
        """Stores a record; returns how many peers stored it, including this node.

        Raises:
            LocalError: every peer would refuse the record.
            UnreachableError: no peer stored it.
        """
        opened = self._with_fresh_sequence(self._open(record))
        return (await self._operate(ev.Put, opened, timeout_s, ev.Stored)).holders

    def keep(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> None:
        """Publishes the record that `make` creates, and renews it after each third of its TTL.

        Call this again to publish a newer record immediately. Errors of the first `make` call
        propagate, and LocalError is raised if every peer would refuse the record. Later failures of
        `make` are logged and retried.
        """
        self._feed(ev.Keep(self._register_renewal(key, make)))

    async def publish(
        self, key: bytes, make: Callable[[], common_pb2.Signed], timeout_s: float = DHT_TIMEOUT_S
    ) -> int:
        """Like `keep`, but waits for the first put and returns how many peers stored the record.

        Raises:
            UnreachableError: no peer has stored it yet; the put will be retried.
            CancelledByUs: the DHT is not running yet; the record is put once it runs.
        """
        if self._nursery is None:
            self.keep(key, make)
            raise CancelledByUs("the DHT is not running")
        record = self._register_renewal(key, make)
        result = await self._operate(
            lambda op_id, record, _: ev.Keep(record, op_id), record, timeout_s, ev.Stored
        )
        return result.holders

    def _register_renewal(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> OpenRecord:
        """Creates one of our records, and registers `make` to renew it."""
        record = self._with_fresh_sequence(self._open(make(), is_ours=True))
        if record.key != key:
            raise LocalError("a record's key differs from the key that it is published under")
        self._makers[key] = make
        return record

    def stop_renewing(self, key: bytes) -> None:
        """Stops renewing our record under a key, so that it expires."""
        self._makers.pop(key, None)
        self._feed(ev.Unkeep(key))

    async def provide(self, key: bytes, timeout_s: float = DHT_TIMEOUT_S) -> int:
        """Periodically announces to the peers closest to a key that this node provides it.

        Returns how many peers got the first announcement, including this node. Raises
        UnreachableError if none did.
        """
        _check_key(key)
        return (await self._operate(ev.Provide, key, timeout_s, ev.Stored)).holders

    async def providers(self, key: bytes, timeout_s: float = DHT_TIMEOUT_S) -> list[PeerInfo]:
        """The peers that claim to provide a key: unsigned hints, at most 32.

        Raises:
            UnreachableError: peers are known, but none answered.
        """
        _check_key(key)
        result = await self._operate(ev.FindProviders, key, timeout_s, ev.Providers)
        ours = self._transport.us()
        return [ours if peer.peer_id == ours.peer_id else peer for peer in result.peers]

    # Notifications from the node

    def seen(self, peer_id: str, addrs: Sequence[str] = (), *, hidden: bool | None = None) -> None:
        """Notes that a peer is alive: a bootstrap peer, a member, or one that connected.

        The peer becomes a candidate for the routing table if it announces our protocol. A `hidden`
        peer, which is reachable only through relays, has the lowest priority.
        """
        self._feed(ev.PeerMoved(peer_id, tuple(addrs), hidden))
        self._transport.consider(peer_id, tuple(addrs))

    async def meet(self, peer_id: str, addrs: Sequence[str] = ()) -> None:
        """Like `seen`, but waits until the peer is admitted to the routing table or rejected."""
        self._feed(ev.PeerMoved(peer_id, tuple(addrs)))
        self._transport.consider(peer_id, tuple(addrs), waited_for=True)
        await self._transport.decided(peer_id)

    def gone(self, peer_id: str) -> None:
        """Notes that a peer has left or failed."""
        self._feed(ev.PeerGone(peer_id))

    def stats(self) -> dict[str, int | float | None]:
        """Statistics, as shown by `p2pnet dht stats`."""
        return self._core.stats() | {
            "requests_sent": self._transport.sent,
            "requests_failed": self._transport.failed,
            "requests_answered": self._answered,
        }

    # Persistence

    @property
    def changes(self) -> int:
        """A counter that increases whenever the data stored for other peers changes."""
        return self._core.local.store.changes + self._core.local.providers.changes

    def held(self) -> StoreSnapshot:
        """A copy of the data stored for other peers, for `snapshot.serialise` on any thread."""
        return self._core.held(self._now())

    def restore(self, held: StoreSnapshot) -> None:
        """Restores the output of `snapshot.parse`; call it before `run`."""
        self._core.restore(held, self._now())
        self._alarm.set()

    # Effects

    def _feed(self, *events: ev.Event) -> None:
        now = self._now()
        requests: dict[str, list[ev.SendRequest]] = {}
        for event in events:
            for effect in self._core.handle(event, now):
                if isinstance(effect, ev.SendRequest):
                    requests.setdefault(effect.peer.peer_id, []).append(effect)
                else:
                    self._perform(effect)
        for peer_id, together in requests.items():
            self._transport.send(peer_id, together)
        self._transport.end_decided()
        deadline = self._core.deadline()
        if deadline is not None and (self._alarm_at is None or deadline < self._alarm_at):
            self._alarm.set()

    def _perform(self, effect: ev.Effect) -> None:
        match effect:
            case ev.SendReply(request_id, message):
                self._replies[request_id] = message
            case ev.OperationDone(op_id, result) if op_id in self._waiting:
                self._waiting[op_id].result = result
                self._waiting[op_id].done.set()
            case ev.Renew(key):
                self.spawn(self._renew, key)
            case ev.Outdated(record) if self._numbering is not None:
                self._numbering.refused(record, self._wall_ms())

    def spawn(self, task: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Starts a task that lives as long as `run`; before `run`, the start is deferred."""
        if self._nursery is None:
            self._early.append((task, arguments))
        else:
            self._nursery.start_soon(task, *arguments)

    async def _run_timer(self) -> None:
        while True:
            self._alarm = trio.Event()
            self._alarm_at = self._core.deadline()
            wait_s = math.inf if self._alarm_at is None else max(0.0, self._alarm_at - self._now())
            with trio.move_on_after(wait_s):
                await self._alarm.wait()
            if self._alarm_at is not None and self._alarm_at <= self._now():
                self._feed(Tick())

    async def _operate(
        self, make: Callable[[int, T, float], ev.Event], subject: T, timeout_s: float, kind: type[R]
    ) -> R:
        """Runs the operation `make(id, subject, timeout_s)`; raises UnreachableError on failure."""
        if self._nursery is None:
            raise CancelledByUs("the DHT is not running")
        op_id = next(self._ids)
        waiting = self._waiting[op_id] = _PendingOperation()
        try:
            self._feed(make(op_id, subject, timeout_s))
            with trio.move_on_after(timeout_s + _CORE_GRACE_S):
                await waiting.done.wait()
        finally:
            del self._waiting[op_id]
        if self._nursery is None:
            raise CancelledByUs("the DHT is shutting down")
        if isinstance(waiting.result, ev.Failed):
            raise UnreachableError(f"the DHT request failed: {waiting.result.reason}")
        assert isinstance(waiting.result, kind)
        return waiting.result

    async def _serve(self, peer_id: str, data: bytes) -> bytes | None:
        """Answers a request; None if the protocol has no answer."""
        return self._answer(peer_id, wire.parse(data))

    def _answer(self, peer_id: str, message: Message) -> bytes | None:
        if self._nursery is None:
            raise CancelledByUs("the DHT is shutting down")
        request_id = next(self._ids)
        addr = self._network.seen_at(peer_id)
        self._feed(ev.RequestArrived(request_id, peer_id, message, self._wall_ms(), addr))
        reply = self._replies.pop(request_id)
        if isinstance(reply, MalformedError):
            if message.kind is Kind.PUT_VALUE:  # possibly a value of another libp2p application
                raise RefusedError(str(reply))
            raise reply
        self._answered += 1
        addrs = [peer.addrs for peer in message.closer[:1] if peer.peer_id == peer_id]
        self._transport.consider(peer_id, addrs[0] if addrs else ())
        if reply is None:
            return None
        return wire.serialise(wire.reply_with_us(reply, self._transport.us()))

    async def _serve_batch(self, peer_id: str, data: bytes) -> bytes | None:
        """Answers a batch of requests, omitting the replies that do not fit into the message."""
        replies: list[bytes] = []
        size_bytes = 0
        messages = [wire.parse(request) for request in wire.parse_batch(data)]
        for message in messages:
            try:
                reply = self._answer(peer_id, message) or b""
            except RefusedError:
                reply = b""
            size_bytes += len(reply) + wire.BATCH_ENTRY_BYTES
            if replies and size_bytes > MESSAGE_BYTES_MAX:
                break
            replies.append(reply)
            await trio.lowlevel.checkpoint()
        return wire.join_batch(replies)

    async def _renew(self, key: bytes) -> None:
        make = self._makers.get(key)
        if make is None:
            return
        try:
            self.keep(key, make)
        except P2PNetError as error:
            _log.warning("cannot renew one of our DHT records: %s", error)

    # Our own records

    def _open(self, signed: common_pb2.Signed, *, is_ours: bool = False) -> OpenRecord:
        """Validates one of our own records. Raises LocalError if peers would refuse it."""
        try:
            record = parse_canonical(records_pb2.Record, signed.payload, RECORD_PAYLOAD_BYTES_MAX)
            return self.validate(signed, record.key, self._wall_ms(), is_ours=is_ours)
        except RemoteError as error:
            raise LocalError(f"peers would refuse this record: {error}") from error

    def _with_fresh_sequence(self, record: OpenRecord) -> OpenRecord:
        """Returns the record, signed again if its sequence number was already used."""
        known = self._core.local.store.rank_of(record.key, record.author)
        again = None if self._numbering is None else self._numbering.again(record, known)
        return record if again is None else self._open(again, is_ours=True)


def _check_key(key: bytes) -> None:
    if not 0 < len(key) <= wire.KEY_BYTES_MAX:
        raise UsageError(f"a DHT key has from 1 to {wire.KEY_BYTES_MAX} bytes, not {len(key)}")
