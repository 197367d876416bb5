"""Routes hops to the current hosts of VNodes.

Locations are cached from the claim's placement; missing or stale ones are looked up in the DHT. If
a host is busy, the sender retries. This is the backpressure: a slow VNode slows down its senders,
which keep only a few messages in transit to it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from weakref import WeakValueDictionary

from p2pnet.base.backoff import Backoff
from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import short
from p2pnet.base.progress import TimeoutScale
from p2pnet.errors import P2PNetError, RefusedError, RemoteError
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.frames import PAYLOAD_BYTES_MAX, Buffer
from p2pnet.hops.peers import Peers, find_allocations, may_compute
from p2pnet.hops.refusals import LEASE_EXPIRED, NOT_HOSTED, Meaning, meaning
from p2pnet.hops.tensors import AUTO_CODEC, RAW, Array, CodecChooser, encode, probe
from p2pnet.hops.timings import hop_timeout_s
from p2pnet.hops.traffic import Traffic
from p2pnet.net.rpc.methods import refusal_for
from p2pnet.v1 import common_pb2, vnode_pb2
from p2pnet.vnode.hosting.hosted_network import QUICK_LOOKUP_S, HostedNetwork

logger = logging.getLogger(__name__)

BUSY_LIMIT_S = 60.0  # how long to retry while a host is busy; see `_busy_limit_s`
UNDER_WAY_MAX = 8  # messages in transit per edge; more wait
PACKED_BYTES_MIN = 256 << 10  # larger tensors are compressed in another thread
_TRIES = 4
_BUSY_PAUSE_S = 0.02
_BUSY_PAUSE_S_MAX = 0.5


Hop = vnode_pb2.TrainRequest | vnode_pb2.ForwardRequest
Here = Callable[[], Awaitable[None]]  # may raise RefusedError
Edge = tuple[str, str, str]  # network id, sender, receiver


class TermEnded(Exception):
    """The network has a newer term, so the message is obsolete."""


class HopFailed(Exception):
    """The message was not delivered. `host` is the peer that failed, or "" if unknown.

    `repeatable`: a retry would fail with any peer, because the message is too large.
    """

    def __init__(self, host: str, reason: str, *, repeatable: bool = False) -> None:
        super().__init__(reason)
        self.host = host
        self.repeatable = repeatable


class HopRouter:
    """Sends hops between VNodes. Runs on the gRPC thread."""

    def __init__(self, swarm: Peers, traffic: Traffic | None = None) -> None:
        self._swarm = swarm
        self._traffic = traffic or Traffic()
        self._chooser = CodecChooser()
        self._in_transit = WeakValueDictionary[Edge, asyncio.Semaphore]()  # of the edges in use
        self._busy_scale = TimeoutScale()

    async def encode(
        self, net: HostedNetwork, node: str, array: Array, codec: common_pb2.Codec, host: str = ""
    ) -> tuple[common_pb2.Tensor, Buffer]:
        """Encodes a tensor for a node, or for its replica on `host`; see `tensors.encode`.

        With AUTO_CODEC it chooses the codec that was measured to be faster for that host.
        """
        if codec == AUTO_CODEC:
            destination = host or net.locations.get(net.graph.home(node), "")
            edge = f"{net.network_id} {node}"
            if self._chooser.wants_sample(destination, edge, array.nbytes):
                began = self._swarm.now()
                size_bytes, left = probe(array.reshape(-1))
                self._chooser.sampled(edge, size_bytes, left, self._swarm.now() - began)
            packs = self._chooser.compresses(destination, edge, array.nbytes)
            codec = common_pb2.CODEC_ZSTD if packs else RAW
        if codec == RAW or array.nbytes < PACKED_BYTES_MIN:
            return encode(array, codec)
        return await asyncio.to_thread(encode, array, codec)

    async def send(
        self, net: HostedNetwork, request: Hop, payload: Buffer | None, here: Here
    ) -> str:
        """Delivers `request` to its node and returns the host. Calls `here` if the node is local.

        An inference request follows its VNode into a newer term, which is then set in `request`,
        but only uses the replica that it names. A training message expires with its term.

        Raises:
            HopFailed: it could not be delivered.
            TermEnded: the network has a newer term.
        """
        async with self._edge_slots((net.network_id, request.source, request.vnode)):
            return await self._send(net, request, payload, here)

    async def send_to(
        self,
        host: str,
        net: HostedNetwork,
        request: vnode_pb2.TrainRequest | vnode_pb2.FollowRequest,
        payload: Buffer | None,
    ) -> None:
        """Delivers `request` to the replica on one host, and retries while that host is busy.

        Raises:
            HopFailed: it could not be delivered.
            TermEnded: the network has a newer term.
        """
        source = request.source if isinstance(request, vnode_pb2.TrainRequest) else ""
        async with self._edge_slots((net.network_id, source, host)):
            until = self._swarm.now() + self._busy_limit_s(net, request)
            backoff = Backoff(_BUSY_PAUSE_S)
            while (refusal := await self._deliver(net, host, request, payload, None)) is not None:
                if refusal.term > net.term:
                    raise TermEnded
                means = meaning(refusal.code)
                # A host that does not know our term yet will learn of it shortly.
                early = means is Meaning.ELSEWHERE and refusal.term < net.term
                if not (early or means is Meaning.AGAIN):
                    raise HopFailed(host, refusal.detail)
                if self._swarm.now() >= until:
                    raise self._busy_too_long(host, request, refusal)
                await asyncio.sleep(min(backoff.failed(), _BUSY_PAUSE_S_MAX))

    def _busy_limit_s(self, net: HostedNetwork, request: Hop | vnode_pb2.FollowRequest) -> float:
        """The time to retry: the last message in transit waits one step for each of the others."""
        if isinstance(request, vnode_pb2.ForwardRequest):
            return BUSY_LIMIT_S
        step_s = BUSY_LIMIT_S + mode_of(net.graph).slow_step_s()
        return self._busy_scale.factor * UNDER_WAY_MAX * step_s

    def _busy_too_long(
        self, host: str, request: Hop | vnode_pb2.FollowRequest, refusal: common_pb2.Refusal
    ) -> HopFailed:
        """Returns the error, and allows more time when the step is repeated."""
        if not isinstance(request, vnode_pb2.ForwardRequest):
            self._busy_scale.exceeded()
        return HopFailed(host, refusal.detail)

    def _edge_slots(self, edge: Edge) -> asyncio.Semaphore:
        """Returns the semaphore that limits the messages in transit over an edge."""
        if (slots := self._in_transit.get(edge)) is None:
            slots = self._in_transit[edge] = asyncio.Semaphore(UNDER_WAY_MAX)
        return slots

    async def _send(
        self, net: HostedNetwork, request: Hop, payload: Buffer | None, here: Here
    ) -> str:
        vnode = net.graph.home(request.vnode)
        term = net.term
        destination = _known_host(net, vnode, request)
        loop = asyncio.get_running_loop()
        tries, busy_until = 0, loop.time() + self._busy_limit_s(net, request)
        busy, behind = Backoff(_BUSY_PAUSE_S, _BUSY_PAUSE_S_MAX), Backoff(2 * _BUSY_PAUSE_S)
        while tries < _TRIES:
            if not destination:
                destination, found = await self.locate(net, vnode, term)
                term = _follow(request, net, found)
            refusal = await self._deliver(net, destination, request, payload, here)
            if refusal is None:
                return destination
            means = meaning(refusal.code)
            if means is Meaning.AGAIN:
                if loop.time() >= busy_until:
                    raise self._busy_too_long(destination, request, refusal)
                await asyncio.sleep(busy.failed())
                continue
            # A host whose lease has expired still owns its VNode until there is a newer term.
            expired = refusal.code == LEASE_EXPIRED
            stays = (expired and refusal.term <= term) or getattr(request, "replica", 0) > 0
            if means is not Meaning.ELSEWHERE or stays:
                raise HopFailed(destination, refusal.detail)  # the caller tries another replica
            tries += 1
            net.locations.pop(vnode, None)
            destination = ""
            if refusal.term > term:
                term = _follow(request, net, refusal.term)
                destination = refusal.host
            elif refusal.code == NOT_HOSTED:
                if refusal.host and refusal.term == term:
                    destination = refusal.host
            else:
                # The host's term is older than ours: it will learn ours shortly, or has no role in
                # it.
                await asyncio.sleep(behind.failed())
            if destination and term == net.term:
                net.locations[vnode] = destination
        raise HopFailed(
            net.locations.get(vnode, ""), f"the host of {vnode} was not found after {_TRIES} tries"
        )

    async def locate(self, net: HostedNetwork, vnode: str, term: int) -> tuple[str, int]:
        """Looks up a VNode's host in the DHT, and returns it with its term: `term` or a newer one.

        The result is cached if it belongs to the network's current term.

        Raises:
            HopFailed: the DHT has no record of such a term.
        """
        try:
            found = await find_allocations(
                self._swarm, net.network_id, vnode, timeout_s=QUICK_LOOKUP_S
            )
        except P2PNetError as error:
            raise HopFailed("", f"could not look up the host of {vnode}: {error}") from None
        if found and found[0].term > max(term, net.term):
            return str(found[0].host), int(found[0].term)
        for allocation in found:
            ours = allocation.claimant == net.claimant or term != net.term
            if allocation.term == term and ours:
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
        if not may_receive(self._swarm, host):
            raise HopFailed(host, f"peer {short(host)} is not trusted, and has no valid credential")
        size_bytes = 0 if payload is None else len(payload)
        try:
            if here is not None and host == self._swarm.keypair.peer_id:
                try:
                    await here()
                except RefusedError as refused:
                    return refusal_for(refused)
                return None
            began = self._swarm.now()
            timeout_s = hop_timeout_s(size_bytes)
            reply, _ = await self._swarm.hop(host, request, payload, timeout_s=timeout_s)
        except RemoteError as error:
            raise HopFailed(host, str(error)) from None
        except P2PNetError as error:  # our own failure: do not blame the host
            raise HopFailed("", str(error), repeatable=size_bytes > PAYLOAD_BYTES_MAX) from None
        if reply.HasField("refusal"):
            return reply.refusal
        now = self._swarm.now()
        self._chooser.delivered(host, size_bytes, now - began)
        if size_bytes:
            edge = _edge(net, request)
            self._traffic.add(net.network_id, net.graph.name, edge, size_bytes, now)
        return None


def may_receive(swarm: Peers, host: str) -> bool:
    """Whether a hop may go to a peer, whatever a claim, a redirect or the DHT says about it."""
    return host == swarm.keypair.peer_id or may_compute(swarm, host, wall_ms())


def _edge(net: HostedNetwork, request: Hop | vnode_pb2.FollowRequest) -> tuple[str, str]:
    """The source and destination VNodes of a tensor. They are the same for an all-reduce."""
    to = net.graph.home(request.vnode)
    if isinstance(request, vnode_pb2.FollowRequest) or request.source in net.graph.inputs:
        return to, to
    return net.graph.home(request.source), to


def _known_host(net: HostedNetwork, vnode: str, request: Hop) -> str:
    """The cached host of a VNode, or of the replica that a request names; "" if unknown."""
    replica = request.replica if isinstance(request, vnode_pb2.ForwardRequest) else 0
    if not replica:
        return net.locations.get(vnode, "")
    if host := net.assignment.copy(vnode, replica):
        return host
    raise HopFailed("", f"{vnode} has no replica number {replica}")


def _follow(request: Hop, net: HostedNetwork, term: int) -> int:
    """Moves an inference request to a newer term. Raises TermEnded for training messages."""
    if term > net.term:
        if not isinstance(request, vnode_pb2.ForwardRequest):
            raise TermEnded
        request.term = term
    return term
