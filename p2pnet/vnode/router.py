"""Sends messages to VNodes, wherever they live now.

Locations are cached, from the claim's placement; missing or wrong ones are looked up in the DHT. If
a host is busy, the sender retries. So a slow VNode slows down its senders, which keep only a few
messages for it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from p2pnet.base.backoff import Backoff
from p2pnet.base.core import keep_latest
from p2pnet.base.keys import short
from p2pnet.errors import P2PNetError, RefusedError, RemoteError
from p2pnet.hops.frames import PAYLOAD_BYTES_MAX, Buffer
from p2pnet.hops.peers import Peers, find_allocations
from p2pnet.hops.refusals import LEASE_EXPIRED, NOT_HOSTED, Meaning, meaning
from p2pnet.hops.tensors import CodecChooser
from p2pnet.hops.traffic import Traffic
from p2pnet.net.rpc.server import refusal_for
from p2pnet.v1 import common_pb2, vnode_pb2
from p2pnet.vnode.hosting.hosted_network import LOOKUP_TIMEOUT_S, HostedNetwork

if TYPE_CHECKING:
    from p2pnet.hops.tensors import Array

logger = logging.getLogger(__name__)

HOP_TIMEOUT_S = 5.0  # plus the time for the payload at SLOWEST_BYTES_S
SLOWEST_BYTES_S = 128 << 10  # slower lines are too slow for training
BUSY_LIMIT_S = 60.0  # how long to retry while a host is busy; see `_busy_limit_s`
HOSTS_MAX = 1024
UNDER_WAY_MAX = 8  # messages in transit per edge; more wait
PACKED_BYTES_MIN = 256 << 10  # larger tensors are compressed in another thread
_TRIES = 4
_BUSY_PAUSE_S = 0.02
_BUSY_PAUSE_S_MAX = 0.5

BACKWARD = vnode_pb2.DIRECTION_BACKWARD
_NOTHING_TO_ADD = b"\0\0\0\x80"  # -0.0 as float32: it leaves every sum as it is, 0.0 does not

Hop = vnode_pb2.TrainRequest | vnode_pb2.ForwardRequest
Here = Callable[[], Awaitable[common_pb2.Refusal | None]]  # or raises RefusedError
Edge = tuple[str, str, str]  # network id, sender, receiver


class TermEnded(Exception):
    """The network has a newer epoch, so the message is obsolete."""


class HopFailed(Exception):
    """The message was not delivered; `host` is the peer that failed, or "" if unknown.

    `repeatable`: it cannot be sent to any peer, as it is too large.
    """

    def __init__(self, host: str, reason: str, *, repeatable: bool = False) -> None:
        super().__init__(reason)
        self.host = host
        self.repeatable = repeatable


class HopRouter:
    """Sends messages between VNodes. Lives on the gRPC thread."""

    def __init__(self, swarm: Peers, traffic: Traffic | None = None) -> None:
        self._swarm = swarm
        self._traffic = traffic or Traffic()
        self._chooser = CodecChooser()
        self._read_also: dict[str, None] = {}  # hosts to which a tensor for several nodes goes once
        self._in_transit = WeakValueDictionary[Edge, asyncio.Semaphore]()  # of the edges in use

    async def encode(
        self,
        net: HostedNetwork,
        node: str,
        array: Array,
        codec: common_pb2.Codec,
        host: str = "",
    ) -> tuple[common_pb2.Tensor, Buffer]:
        """Encodes a tensor for a node, or for its copy on a `host`; see `tensors.encode`.

        With AUTO it chooses the codec that was measured to be faster for that host.
        """
        from p2pnet.hops.tensors import AUTO, RAW, encode, probe

        if codec == AUTO:
            there = host or net.locations.get(net.graph.home(node), "")
            edge = f"{net.network_id} {node}"
            if self._chooser.wants_sample(there, edge, array.nbytes):
                began = self._swarm.now()
                size_bytes, left = probe(array.reshape(-1))
                self._chooser.sampled(edge, size_bytes, left, self._swarm.now() - began)
            packs = self._chooser.compresses(there, edge, array.nbytes)
            codec = common_pb2.CODEC_ZSTD if packs else RAW
        if codec == RAW or array.nbytes < PACKED_BYTES_MIN:
            return encode(array, codec)
        return await asyncio.to_thread(encode, array, codec)

    async def send(
        self, net: HostedNetwork, request: Hop, payload: Buffer | None, here: Here
    ) -> str:
        """Delivers `request` to its node, and returns its host; calls `here` if that is this one.

        An inference request follows its VNode into a newer epoch, which is then set in `request`. A
        training message ends with its epoch. An inference request uses only the replica that it
        names.

        Raises:
            HopFailed: it could not be delivered.
            TermEnded: the network has a newer epoch.
        """
        async with self._turn((net.network_id, request.source, request.vnode)):
            return await self._send(net, request, payload, here)

    async def send_to(
        self,
        host: str,
        net: HostedNetwork,
        request: vnode_pb2.TrainRequest | vnode_pb2.FollowRequest,
        payload: Buffer | None,
    ) -> None:
        """Delivers `request` to the copy of a VNode on one host; retries while it is busy.

        Raises:
            HopFailed: it could not be delivered.
            TermEnded: the network has a newer epoch.
        """
        source = request.source if isinstance(request, vnode_pb2.TrainRequest) else ""
        async with self._turn((net.network_id, source, host)):
            until = self._swarm.now() + _busy_limit_s(net, request)
            backoff = Backoff(_BUSY_PAUSE_S)
            while (refusal := await self._deliver(net, host, request, payload, None)) is not None:
                if refusal.epoch > net.term:
                    raise TermEnded
                means = meaning(refusal.code)
                # A host that does not know our epoch yet hears of it in a moment.
                early = means is Meaning.ELSEWHERE and refusal.epoch < net.term
                if not (early or means is Meaning.AGAIN) or self._swarm.now() >= until:
                    raise HopFailed(host, refusal.detail)
                await asyncio.sleep(min(backoff.failed(), _BUSY_PAUSE_S_MAX))

    def _turn(self, edge: Edge) -> asyncio.Semaphore:
        """Returns the semaphore that limits the messages in transit over an edge."""
        if (slots := self._in_transit.get(edge)) is None:
            slots = self._in_transit[edge] = asyncio.Semaphore(UNDER_WAY_MAX)
        return slots

    async def _send(
        self, net: HostedNetwork, request: Hop, payload: Buffer | None, here: Here
    ) -> str:
        vnode = net.graph.home(request.vnode)
        term = net.term
        there = _known_host(net, vnode, request)
        loop = asyncio.get_running_loop()
        tries, busy_until = 0, loop.time() + _busy_limit_s(net, request)
        busy, behind = Backoff(_BUSY_PAUSE_S, _BUSY_PAUSE_S_MAX), Backoff(2 * _BUSY_PAUSE_S)
        while tries < _TRIES:
            if not there:
                there, found = await self.locate(net, vnode, term)
                term = _follow(request, net, found)
            refusal = await self._deliver(net, there, request, payload, here)
            if refusal is None:
                return there
            means = meaning(refusal.code)
            if means is Meaning.AGAIN and loop.time() < busy_until:
                await asyncio.sleep(busy.failed())
                continue
            # Without a lease a host has its VNode still, until there is a newer epoch.
            expired = refusal.code == LEASE_EXPIRED
            stays = (expired and refusal.epoch <= term) or getattr(request, "replica", 0) > 0
            if means is not Meaning.ELSEWHERE or stays:
                raise HopFailed(there, refusal.detail)  # who asks tries another replica
            tries += 1
            net.locations.pop(vnode, None)
            there = ""
            if refusal.epoch > term:
                term = _follow(request, net, refusal.epoch)
                there = refusal.host
            elif refusal.code == NOT_HOSTED:
                if refusal.host and refusal.epoch == term:
                    there = refusal.host
            else:
                # Older than ours: that host hears of ours in a moment, or was left out of it.
                await asyncio.sleep(behind.failed())
            if there and term == net.term:
                net.locations[vnode] = there
        raise HopFailed(
            net.locations.get(vnode, ""), f"the host of {vnode} was not found after {_TRIES} tries"
        )

    async def locate(self, net: HostedNetwork, vnode: str, term: int) -> tuple[str, int]:
        """Looks up a VNode's host in the DHT; returns it with its epoch, `epoch` or a newer one.

        The result is cached if it is of the network's own epoch.

        Raises:
            HopFailed: the DHT has no record of such an epoch.
        """
        try:
            found = await find_allocations(
                self._swarm, net.network_id, vnode, timeout_s=LOOKUP_TIMEOUT_S
            )
        except P2PNetError as error:
            raise HopFailed("", f"could not look up the host of {vnode}: {error}") from None
        if found and found[0].epoch > max(term, net.term):
            return str(found[0].host), int(found[0].epoch)
        for allocation in found:
            ours = allocation.claimant == net.claimant or term != net.term
            if allocation.epoch == term and ours:
                logger.debug("found %s on %s in the DHT", vnode, short(allocation.host))
                self._swarm.emit(
                    "located",
                    network=net.graph.name,
                    network_id=net.network_id,
                    epoch=term,
                    vnode=vnode,
                    host=allocation.host,
                )
                if term == net.term:
                    net.locations[vnode] = allocation.host
                return str(allocation.host), term
        raise HopFailed("", f"the DHT has no record of the host of {vnode}")

    async def _deliver(
        self,
        net: HostedNetwork,
        host: str,
        request: Hop | vnode_pb2.FollowRequest,
        payload: Buffer | None,
        here: Here | None,
    ) -> common_pb2.Refusal | None:
        size_bytes = 0 if payload is None else len(payload)
        try:
            if here is not None and host == self._swarm.keypair.peer_id:
                try:
                    return await here()
                except RefusedError as no:
                    return refusal_for(no)
            began = self._swarm.now()
            timeout_s = HOP_TIMEOUT_S + size_bytes / SLOWEST_BYTES_S
            if (
                isinstance(request, vnode_pb2.FollowRequest)
                or not request.also
                or host in self._read_also
            ):
                reply, _ = await self._swarm.hop(host, request, payload, timeout_s=timeout_s)
            else:
                reply = await self._one_by_one(host, request, payload, timeout_s)
        except RemoteError as error:
            raise HopFailed(host, str(error)) from None
        except P2PNetError as error:  # our own failure: do not blame the host
            raise HopFailed("", str(error), repeatable=size_bytes > PAYLOAD_BYTES_MAX) from None
        if reply.reads_also and host not in self._read_also:
            keep_latest(self._read_also, host, None, HOSTS_MAX)
        if reply.HasField("refusal"):
            return reply.refusal
        now = self._swarm.now()
        self._chooser.delivered(host, size_bytes, now - began)
        if size_bytes:
            edge = _edge(net, request)
            self._traffic.add(net.network_id, net.graph.name, edge, size_bytes, now)
        return None

    async def _one_by_one(
        self, host: str, request: Hop, payload: Buffer | None, timeout_s: float
    ) -> vnode_pb2.HopReply:
        """Sends a tensor to each of its inputs by itself; returns a refusal, if there is one."""
        hops = [
            self._swarm.hop(host, *one, timeout_s=timeout_s)
            for one in _without_also(request, payload)
        ]
        replies = [reply for reply, _ in await asyncio.gather(*hops)]
        return next((it for it in replies if it.HasField("refusal")), replies[0])


def _without_also(request: Hop, payload: Buffer | None) -> Iterator[tuple[Hop, Buffer | None]]:
    """A message for each input, for hosts that do not read `also`."""
    first = type(request).FromString(request.SerializeToString())
    del first.also[:]
    yield first, payload
    for it in request.also:
        other = type(first).FromString(first.SerializeToString())
        other.slot = it.slot
        if isinstance(other, vnode_pb2.TrainRequest) and other.direction == BACKWARD:
            other.source, other.tensor.codec = it.vnode, common_pb2.CODEC_RAW
            yield other, _NOTHING_TO_ADD * math.prod(other.tensor.shape)
        else:
            other.vnode = it.vnode
            yield other, payload


def _busy_limit_s(net: HostedNetwork, request: Hop | vnode_pb2.FollowRequest) -> float:
    """The last of the messages in transit waits for a step of each of the others."""
    if isinstance(request, vnode_pb2.ForwardRequest):
        return BUSY_LIMIT_S
    return BUSY_LIMIT_S + UNDER_WAY_MAX * net.graph.slow_step_s


def _edge(net: HostedNetwork, request: Hop | vnode_pb2.FollowRequest) -> tuple[str, str]:
    """The VNodes between which a tensor goes; copies of one exchange their gradients."""
    to = net.graph.home(request.vnode)
    if isinstance(request, vnode_pb2.FollowRequest) or request.source in net.graph.inputs:
        return to, to
    return net.graph.home(request.source), to


def _known_host(net: HostedNetwork, vnode: str, request: Hop) -> str:
    """The known host of a VNode, or of the copy that a request names; "" if unknown."""
    replica = request.replica if isinstance(request, vnode_pb2.ForwardRequest) else 0
    if not replica:
        return net.locations.get(vnode, "")
    if host := net.assignment.copy(vnode, replica):
        return host
    raise HopFailed("", f"{vnode} has no copy number {replica}")


def _follow(request: Hop, net: HostedNetwork, term: int) -> int:
    """Moves an inference request to a newer epoch; raises TermEnded for training messages."""
    if term > net.term:
        if not isinstance(request, vnode_pb2.ForwardRequest):
            raise TermEnded
        request.epoch = term
    return term
