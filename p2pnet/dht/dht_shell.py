"""The shell of the DHT core: runs it over a `Network`, on trio.

It only carries out requests, replies and timers; `core` decides everything.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import trio

from p2pnet.base import clock
from p2pnet.base.core import Tick
from p2pnet.base.keys import KeyPair, parse_canonical, peer_id_bytes
from p2pnet.dht import dht_events as ev
from p2pnet.dht import wire
from p2pnet.dht.admission_shell import Newcomers
from p2pnet.dht.kademlia import Kademlia
from p2pnet.dht.lookup import QUORUM
from p2pnet.dht.request_handler import OnStored
from p2pnet.dht.snapshot import Held
from p2pnet.dht.transport_shell import Carrier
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
from p2pnet.net.multiaddr import GroupOf, ip_group
from p2pnet.net.network import MESSAGE_BYTES_MAX, Network, PeerInfo
from p2pnet.records.record import PAYLOAD_BYTES_MAX, OpenRecord, Validator
from p2pnet.records.sequence_numbers import Numbering
from p2pnet.v1 import common_pb2, records_pb2

if TYPE_CHECKING:
    from trio_typing import TaskStatus  # libp2p installs trio-stubs, which hides trio's own

TIMEOUT_S = 10.0
_GRACE_S = 2.0

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Waiting:
    """A caller that waits for an operation."""

    done: trio.Event = field(default_factory=trio.Event)
    result: ev.Result = field(default_factory=lambda: ev.Failed("the lookup did not end in time"))


class Dht:
    """One peer's part in the DHT. Everything but `run` needs `run` to be running.

    `server`: answers others and stores records for them. A short-lived client does not, and stays
    out of other peers' routing tables. `keypair` signs what this node keeps there.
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
        group_of: GroupOf = ip_group,
        on_stored: OnStored | None = None,
    ) -> None:
        self._network = network
        self._server = server
        self._protocol = protocol
        self._now = now
        self._wall_ms = wall_ms
        self._core = Kademlia(
            network.peer_id, rng, validate, server=server, group_of=group_of, on_stored=on_stored
        )
        self.validate = validate
        self._nursery: trio.Nursery | None = None
        self._early: list[tuple[Callable[..., Awaitable[None]], tuple[object, ...]]] = []
        self._alarm = trio.Event()
        self._alarm_at: float | None = None
        self._last_id = 0
        self._waiting: dict[int, _Waiting] = {}
        self._replies: dict[int, Message | MalformedError | None] = {}
        self._makers: dict[bytes, Callable[[], common_pb2.Signed]] = {}
        self._numbering = None if keypair is None else Numbering(keypair)
        self._answered = 0
        self._carrier = Carrier(
            network,
            self._core,
            server=server,
            protocol=protocol,
            feed=self._feed,
            spawn=self.spawn,
            wall_ms=wall_ms,
        )
        self._newcomers = Newcomers(
            network, self._core, protocol=protocol, feed=self._feed, spawn=self.spawn, now=now
        )

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Takes part until cancelled."""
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
                await self._keep_time()
            finally:
                self._nursery = None
                for waiting in self._waiting.values():
                    waiting.done.set()

    # Operations

    async def find_peer(self, peer_id: str, timeout_s: float = TIMEOUT_S) -> PeerInfo | None:
        """Finds a peer's addresses; None if no peer knows them.

        Raises:
            MalformedError: not a peer id.
            UnreachableError: no other peer answered.
        """
        if peer_id == self._network.peer_id:
            return self._carrier.us()
        peer_id_bytes(peer_id)
        result = await self._operate(
            lambda op_id: ev.FindNode(op_id, peer_id, timeout_s), timeout_s
        )
        assert isinstance(result, ev.Nodes)
        return result.target

    async def get(
        self, key: bytes, timeout_s: float = TIMEOUT_S, *, quorum: int = QUORUM
    ) -> list[OpenRecord]:
        """The checked records under a key: the newest of each author, newest first.

        `quorum`: merge the answers of at least this many of the nearest holders.

        Raises:
            UnreachableError: peers are known, but none answered.
        """
        _check_key(key)
        newer = self._core.local.records_newer
        result = await self._operate(lambda op_id: ev.Get(op_id, key, timeout_s, quorum), timeout_s)
        assert isinstance(result, ev.Records)
        if not result.records and self._core.local.records_newer > newer == 0:  # once
            _log.warning("%s", NewerError("what was looked up in the DHT"))
        return list(result.records)

    async def put(self, record: common_pb2.Signed, timeout_s: float = TIMEOUT_S) -> int:
        """Stores a record; returns how many peers did, this node included.

        Raises:
            LocalError: every peer would refuse the record.
            UnreachableError: no peer stored it.
        """
        opened = self._numbered(self._open(record))
        result = await self._operate(lambda op_id: ev.Put(op_id, opened, timeout_s), timeout_s)
        assert isinstance(result, ev.Stored)
        return result.holders

    def keep(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> None:
        """Puts the record that `make` creates, and a newer one after each third of its lifetime.

        Call this again to put a newer one at once. Raises what `make` raises this time, and
        LocalError if every peer would refuse the record; later failures of `make` are logged and
        retried.
        """
        self._feed(ev.Keep(self._kept(key, make)))

    async def publish(
        self, key: bytes, make: Callable[[], common_pb2.Signed], timeout_s: float = TIMEOUT_S
    ) -> int:
        """As `keep`, but returns how many peers stored the record at first, this node included.

        Raises:
            UnreachableError: no peer has stored it so far; it will be retried.
            CancelledByUs: this does not run yet; then it will be put, too.
        """
        if self._nursery is None:
            self.keep(key, make)
            raise CancelledByUs("the DHT is not running")
        record = self._kept(key, make)
        result = await self._operate(lambda op_id: ev.Keep(record, op_id), timeout_s)
        assert isinstance(result, ev.Stored)
        return result.holders

    def _kept(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> OpenRecord:
        """A record of our own, which `make` renews from now on."""
        record = self._numbered(self._open(make(), is_ours=True))
        if record.key != key:
            raise LocalError("a record has another key than the one to keep it under")
        self._makers[key] = make
        return record

    def unkeep(self, key: bytes) -> None:
        """Lets the record under a key expire."""
        self._makers.pop(key, None)
        self._feed(ev.Unkeep(key))

    async def provide(self, key: bytes, timeout_s: float = TIMEOUT_S) -> int:
        """Announces to the peers nearest to a key that we provide it, again and again.

        Returns how many were told, this node included. Raises UnreachableError: none so far.
        """
        _check_key(key)
        result = await self._operate(lambda op_id: ev.Provide(op_id, key, timeout_s), timeout_s)
        assert isinstance(result, ev.Stored)
        return result.holders

    async def providers(self, key: bytes, timeout_s: float = TIMEOUT_S) -> list[PeerInfo]:
        """The peers that claim to provide a key: unsigned hints, at most 32.

        Raises:
            UnreachableError: peers are known, but none answered.
        """
        _check_key(key)
        result = await self._operate(
            lambda op_id: ev.FindProviders(op_id, key, timeout_s), timeout_s
        )
        assert isinstance(result, ev.Providers)
        ours = self._carrier.us()
        return [ours if peer.peer_id == ours.peer_id else peer for peer in result.peers]

    # News from the node

    def seen(self, peer_id: str, addrs: Sequence[str] = (), *, hidden: bool | None = None) -> None:
        """A peer is alive: a bootstrap peer, a member, or one that connected.

        It is considered for the routing table if it announces our protocol, and last if it is
        `hidden`: only relays lead there.
        """
        self._feed(ev.PeerMoved(peer_id, tuple(addrs), hidden))
        self._newcomers.consider(peer_id, tuple(addrs))

    async def meet(self, peer_id: str, addrs: Sequence[str] = ()) -> None:
        """As `seen`, but returns when it is decided whether the peer enters the table."""
        self._feed(ev.PeerMoved(peer_id, tuple(addrs)))
        self._newcomers.consider(peer_id, tuple(addrs), waited_for=True)
        await self._newcomers.decided(peer_id)

    def gone(self, peer_id: str) -> None:
        """A peer has left or failed."""
        self._feed(ev.PeerGone(peer_id))

    def stats(self) -> dict[str, int | float | None]:
        """Statistics, also for `p2pnet dht stats`."""
        return self._core.stats() | {
            "requests_sent": self._carrier.sent,
            "requests_failed": self._carrier.failed,
            "requests_answered": self._answered,
        }

    # State kept over restarts

    @property
    def changes(self) -> int:
        """Grows with each change of what is stored for others."""
        return self._core.local.store.changes + self._core.local.providers.changes

    def held(self) -> Held:
        """What is stored for others, for `snapshot.serialise`, which any thread may call."""
        return self._core.held(self._now())

    def restore(self, held: Held) -> None:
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
            self._carrier.send(peer_id, together)
        self._newcomers.end_decided()
        deadline = self._core.deadline()
        if deadline is not None and (self._alarm_at is None or deadline < self._alarm_at):
            self._alarm.set()

    def _perform(self, effect: ev.Effect) -> None:
        match effect:
            case ev.SendReply(request_id, message):
                self._replies[request_id] = message
            case ev.Refuse(request_id, reason):
                self._replies[request_id] = MalformedError(reason)
            case ev.OperationDone(op_id, result):
                waiting = self._waiting.get(op_id)
                if waiting is not None:
                    waiting.result = result
                    waiting.done.set()
            case ev.Renew(key):
                self.spawn(self._renew, key)
            case ev.Outdated(record) if self._numbering is not None:
                self._numbering.refused(record, self._wall_ms())
            case _:
                # Forget: the core has removed the peer, and the network disconnects silent ones.
                pass

    def spawn(self, task: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Starts a task that lives as long as `run`; before `run`, the start is deferred."""
        if self._nursery is None:
            self._early.append((task, arguments))
        else:
            self._nursery.start_soon(task, *arguments)

    async def _keep_time(self) -> None:
        while True:
            self._alarm = trio.Event()
            self._alarm_at = self._core.deadline()
            wait_s = math.inf if self._alarm_at is None else max(0.0, self._alarm_at - self._now())
            with trio.move_on_after(wait_s):
                await self._alarm.wait()
            if self._alarm_at is not None and self._alarm_at <= self._now():
                self._feed(Tick())

    async def _operate(self, make: Callable[[int], ev.Event], timeout_s: float) -> ev.Result:
        """Runs an operation, made with its id; raises UnreachableError if it fails."""
        if self._nursery is None:
            raise CancelledByUs("the DHT is not running")
        self._last_id += 1
        op_id = self._last_id
        waiting = self._waiting[op_id] = _Waiting()
        try:
            self._feed(make(op_id))
            with trio.move_on_after(timeout_s + _GRACE_S):
                await waiting.done.wait()
        finally:
            del self._waiting[op_id]
        if self._nursery is None:
            raise CancelledByUs("the DHT is shutting down")
        if isinstance(waiting.result, ev.Failed):
            raise UnreachableError(f"the DHT request failed: {waiting.result.reason}")
        return waiting.result

    async def _serve(self, peer_id: str, data: bytes) -> bytes | None:
        """Answers a request; None if the protocol has no answer."""
        reply = self._answer(peer_id, wire.parse(data))
        return None if reply is None else wire.serialise(reply)

    async def _serve_batch(self, peer_id: str, data: bytes) -> bytes | None:
        """Answers several requests; leaves out replies that no longer fit into the message."""
        replies: list[bytes] = []
        size_bytes = 0
        for request in wire.parse_batch(data):
            try:
                reply = await self._serve(peer_id, request) or b""
            except RefusedError:
                reply = b""
            size_bytes += len(reply) + wire.BATCH_ENTRY_BYTES
            if replies and size_bytes > MESSAGE_BYTES_MAX:
                break
            replies.append(reply)
            await trio.lowlevel.checkpoint()
        return wire.join_batch(replies)

    def _answer(self, peer_id: str, message: Message) -> Message | None:
        if self._nursery is None:
            raise CancelledByUs("the DHT is shutting down")
        self._last_id += 1
        request_id = self._last_id
        addr = self._network.seen_at(peer_id)
        self._feed(ev.RequestArrived(request_id, peer_id, message, self._wall_ms(), addr))
        reply = self._replies.pop(request_id)
        if isinstance(reply, MalformedError):
            if message.kind is Kind.PUT_VALUE:  # perhaps another implementation's value
                raise RefusedError(str(reply))
            raise reply
        self._answered += 1
        addrs = [peer.addrs for peer in message.closer[:1] if peer.peer_id == peer_id]
        self._newcomers.consider(peer_id, addrs[0] if addrs else ())
        return None if reply is None else wire.reply_with_us(reply, self._carrier.us())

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
        """Opens a record of our own. Raises LocalError if peers would refuse it."""
        try:
            record = parse_canonical(records_pb2.Record, signed.payload, PAYLOAD_BYTES_MAX)
            return self.validate(signed, record.key, self._wall_ms(), is_ours=is_ours)
        except RemoteError as error:
            raise LocalError(f"peers would refuse this record: {error}") from error

    def _numbered(self, record: OpenRecord) -> OpenRecord:
        """The record, signed again if we have given its number before."""
        known = self._core.local.store.rank_of(record.key, record.author)
        again = None if self._numbering is None else self._numbering.again(record, known)
        return record if again is None else self._open(again, is_ours=True)


def _check_key(key: bytes) -> None:
    if not 0 < len(key) <= wire.KEY_BYTES_MAX:
        raise UsageError(f"a DHT key has from 1 to {wire.KEY_BYTES_MAX} bytes, not {len(key)}")
