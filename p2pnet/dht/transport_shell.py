"""The DHT's outgoing traffic: the core's requests, and probes of newly seen peers.

Concurrent requests to one peer are batched into one message, if that peer is a record holder.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from p2pnet.base.core import keep_latest
from p2pnet.dht import dht_events as ev
from p2pnet.dht import wire
from p2pnet.dht.kademlia import Kademlia
from p2pnet.dht.wire import RECORD_PROTOCOL, Kind, Message
from p2pnet.errors import MalformedError, RemoteError
from p2pnet.net.network import MESSAGE_BYTES_MAX, Network, PeerInfo

_PROBE_TIMEOUT_S = 5.0
_PROBES_RUNNING_MAX = 8
_PROBES_PENDING_MAX = 256
_PROBE_RETRY_S = 10.0
_RETRIES_MAX = 1024

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Probe:
    """A probe in progress. `fed` is True once it was handed to the core, which completes it."""

    done: trio.Event = field(default_factory=trio.Event)
    fed: bool = False


@dataclass(eq=False)
class Transport:
    """Sends requests and probes, and feeds their results to the core as events.

    Args:
        protocol: the DHT's protocol id.
        feed: passes events to the core.
        spawn: starts a task.
        now, wall_ms: the monotonic clock and the wall clock.
    """

    network: Network
    core: Kademlia
    protocol: str
    feed: Callable[..., None]
    spawn: Callable[..., None]
    now: Callable[[], float]
    wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        # Requests that wait until a batch to the same peer is answered.
        self._queues: dict[str, list[ev.SendRequest]] = {}
        self._probes: dict[str, _Probe] = {}
        self._retry_at: dict[str, float] = {}  # peers whose last probe had no result
        self._slots = trio.CapacityLimiter(_PROBES_RUNNING_MAX)
        self.sent = 0
        self.failed = 0

    def send(self, peer_id: str, requests: list[ev.SendRequest]) -> None:
        """Sends requests to one peer.

        While a batch to the peer is pending, further requests wait and form the next batch. This is
        Nagle's algorithm (RFC 896), which needs no timer.
        """
        holder = self.core.is_holder(peer_id)
        batched: list[ev.SendRequest] = []
        for request in requests:
            if holder and request.message.kind is not Kind.ADD_PROVIDER:
                batched.append(request)
            else:
                self.spawn(self._request, request)
        if peer_id in self._queues:
            self._queues[peer_id] += batched
        else:
            self._send_batched(peer_id, batched)

    def us(self) -> PeerInfo:
        """This node with its current addresses."""
        return PeerInfo(self.network.peer_id, self.network.addrs()[: wire.ADDRS_MAX])

    def _serialised(self, request: ev.SendRequest) -> bytes:
        is_server = self.core.local.server
        return wire.serialise(wire.request_with_us(request.message, self.us(), server=is_server))

    def _send_batched(self, peer_id: str, requests: list[ev.SendRequest]) -> None:
        requests = [request for request in requests if self.core.requests.get(request.rpc_id)]
        if len(requests) > 1:
            self._queues[peer_id] = requests[wire.BATCHED_MAX :]
            self.spawn(self._request_batch, requests[: wire.BATCHED_MAX])
        elif requests:
            self.spawn(self._request, requests[0])

    async def _request(self, effect: ev.SendRequest) -> None:
        wants_reply = effect.message.kind is not Kind.ADD_PROVIDER
        event: ev.Event
        try:
            request = self._serialised(effect)
            data = await self._ask(effect, self.protocol, request, wants_reply=wants_reply)
            message = wire.parse(data) if wants_reply else None
            event = await self._arrived(effect, message)
        except RemoteError as error:
            event = self._no_answer(effect, error)
        self.feed(event)

    async def _request_batch(self, effects: list[ev.SendRequest]) -> None:
        peer_id = effects[0].peer.peer_id
        events: list[ev.Event] = []
        replies: list[bytes] = []
        try:
            batch = wire.join_batch([self._serialised(effect) for effect in effects])
            if len(batch) <= MESSAGE_BYTES_MAX:
                reply = await self._ask(effects[0], RECORD_PROTOCOL, batch, wants_reply=True)
                replies = wire.parse_batch(reply)
            if len(replies) > len(effects):
                raise MalformedError("a batch with more replies than requests")
        except RemoteError as error:
            events += [self._no_answer(effect, error) for effect in effects]
        else:
            for effect, data in zip(effects, replies, strict=False):
                try:
                    events.append(await self._arrived(effect, wire.parse(data)))
                except RemoteError as error:
                    events.append(self._no_answer(effect, error))
        self.feed(*events)
        for effect in effects[len(events) :]:  # send those that did not fit individually
            self.spawn(self._request, effect)
        self._send_batched(peer_id, self._queues.pop(peer_id))

    async def _ask(
        self, effect: ev.SendRequest, protocol: str, data: bytes, *, wants_reply: bool
    ) -> bytes:
        self.sent += 1
        try:
            return await self.network.request(
                effect.peer.peer_id,
                protocol,
                data,
                timeout_s=effect.timeout_s,
                addrs=effect.peer.addrs,
                wants_reply=wants_reply,
            )
        except RemoteError:
            self.failed += 1
            raise

    async def _arrived(self, effect: ev.SendRequest, message: Message | None) -> ev.ReplyArrived:
        peer_id = effect.peer.peer_id
        spoken = await self.network.protocols(peer_id, timeout_s=effect.timeout_s)
        holder, addr = RECORD_PROTOCOL in spoken, self.network.seen_at(peer_id)
        addrs = self.network.listen_addrs(peer_id)[: wire.ADDRS_MAX]
        return ev.ReplyArrived(effect.rpc_id, message, holder, self.wall_ms(), addr, addrs)

    def _no_answer(self, effect: ev.SendRequest, error: RemoteError) -> ev.RequestFailed:
        _log.debug("%s to peer %s: %s", effect.message.kind.name, effect.peer.peer_id, error)
        return ev.RequestFailed(effect.rpc_id)

    # Admission: probes find out whether a peer is a DHT server for the routing table

    def consider(self, peer_id: str, addrs: tuple[str, ...], *, waited_for: bool = False) -> None:
        """Probes a peer if the routing table has room for it.

        A peer whose probe had no result is not probed again immediately. If a caller is waiting for
        the result, the probe skips the queue; otherwise unresponsive peers could block all others.
        """
        if not self.core.wants(peer_id) or peer_id in self._probes:
            return
        is_backing_off = self._retry_at.get(peer_id, 0.0) > self.now()
        if waited_for or (not is_backing_off and len(self._probes) < _PROBES_PENDING_MAX):
            self._probes[peer_id] = _Probe()
            slots = trio.CapacityLimiter(1) if waited_for else self._slots
            self.spawn(self._probe, peer_id, addrs, slots)

    async def decided(self, peer_id: str) -> None:
        """Waits until the peer has been admitted to the routing table or rejected."""
        if (probe := self._probes.get(peer_id)) is not None:
            await probe.done.wait()

    def end_decided(self) -> None:
        """Completes the probes that the core has finished."""
        for peer_id, probe in list(self._probes.items()):
            if probe.fed and peer_id not in self.core.requests.probed:
                del self._probes[peer_id]
                probe.done.set()

    async def _probe(
        self, peer_id: str, addrs: tuple[str, ...], slots: trio.CapacityLimiter
    ) -> None:
        try:
            async with slots:
                if peer_id not in self.network.connected():
                    await self.network.connect(peer_id, addrs, timeout_s=_PROBE_TIMEOUT_S)
                spoken = await self.network.protocols(peer_id, timeout_s=_PROBE_TIMEOUT_S)
            if spoken:
                addrs = addrs or self.network.listen_addrs(peer_id)[: wire.ADDRS_MAX]
                server, holder = self.protocol in spoken, RECORD_PROTOCOL in spoken
                addr = self.network.seen_at(peer_id)
                self._probes[peer_id].fed = True
                self.feed(ev.PeerSeen(peer_id, addrs, server, holder, addr))
        except RemoteError as error:
            _log.debug("peer %s: %s", peer_id, error)
        finally:
            if peer_id in self._probes and not self._probes[peer_id].fed:
                self._probes.pop(peer_id).done.set()
                keep_latest(self._retry_at, peer_id, self.now() + _PROBE_RETRY_S, _RETRIES_MAX)
