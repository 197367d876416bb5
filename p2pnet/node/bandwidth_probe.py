"""Measures this node's line: what it can send and receive a second.

About once an hour, and soon after the first peer in this place or the first elsewhere has come, a
node sends a peer ever larger messages, until one takes long enough to tell, and has that one sent
back. Others' traffic can only slow this down, so the best of the last measurements counts.
"""

from __future__ import annotations

import logging
import random
import time
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass, replace

import trio

from p2pnet.errors import MalformedError, P2PNetError
from p2pnet.gossip.statements import Capabilities
from p2pnet.net.rpc.server import Caller, Method, served
from p2pnet.node.context import NodeContext
from p2pnet.v1 import line_pb2

logger = logging.getLogger(__name__)

SIZES = (64 << 10, 256 << 10, 1 << 20, 4 << 20)  # bytes of the messages
LONG_S = 0.25  # a message that takes so long tells enough
NEAR_S = 0.01  # a shorter round trip means the same site; placement uses the same threshold
CALL_S = 20.0
AT_FIRST = 3  # measurements, some seconds apart, in case others measure at the same time
SOON_S, LOOK_S, LATER_S = 2.0, 30.0, 3600.0
_KEPT = 4


@dataclass(frozen=True, slots=True)
class Measurement:
    """An empty message took `empty_s` to a peer and back; one of `size_bytes` took `sent_s`, and
    `echoed_s` if it came back, too."""

    empty_s: float
    size_bytes: int
    sent_s: float
    echoed_s: float


class BandwidthEstimate:
    """What has been measured; pure. `up_max`, `down_max`: bytes a second that its owner lends."""

    def __init__(self, up_max: float, down_max: float) -> None:
        self._up_max, self._down_max = up_max, down_max
        self._up, self._down, self._near = (deque[float](maxlen=_KEPT) for _ in range(3))

    def timed(self, found: Measurement) -> None:
        """A measurement is done."""
        sending_s = max(1e-6, found.sent_s - found.empty_s)
        # The way back is often so much faster that it is lost in the noise.
        receiving_s = max(sending_s / 16, found.echoed_s - found.sent_s)
        up, down = found.size_bytes / sending_s, found.size_bytes / receiving_s
        if found.empty_s < NEAR_S:
            self._near.append(min(up, self._up_max, self._down_max))
        else:
            self._up.append(min(up, self._up_max))
            self._down.append(min(down, self._down_max))

    def said(self, capabilities: Capabilities) -> Capabilities:
        """As the advert has it: rounded, so that it seldom changes."""
        up, down, near = (int(float(f"{max(it, default=0):.2g}")) for it in
                          (self._up, self._down, self._near))  # fmt: skip
        return replace(
            capabilities, up_bytes_per_s=up, down_bytes_per_s=down, near_bytes_per_s=near
        )


class BandwidthProbe:
    """Echoes messages of peers that measure theirs, and times its own. On the gRPC thread."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node

    def services(self) -> Mapping[str, Mapping[str, Method]]:
        """What peers may call."""
        return {"Line": served(self._echo)}

    async def run(self) -> None:
        """Measures the line now and then, and says in the advert what came of it. Runs on trio."""
        node = self._node
        config, gossip, record, rng = node.config, node.gossip, node.record, node.rng
        line, me = (
            BandwidthEstimate(config.up_bytes_per_s, config.down_bytes_per_s),
            node.keypair.peer_id,
        )
        choice, pause_s, again_at = ProbeTargets(rng), SOON_S, 0.0
        while True:
            await trio.sleep(rng.uniform(0.5, 1.5) * pause_s)
            others = [it.peer_id for it in gossip.members() if it.state.live and it.peer_id != me]
            if not others or not record.accepts_vnodes:
                continue
            now = trio.current_time()
            peer_id = choice.peer(
                {it: gossip.round_trip_s(me, it) for it in others}, now >= again_at
            )
            pause_s = SOON_S if peer_id else LOOK_S
            if not peer_id:
                continue
            again_at = now + rng.uniform(0.5, 1.5) * LATER_S
            try:
                found = await node.bridge.to_asyncio(
                    self._measure, peer_id, timeout_s=len(SIZES) * CALL_S
                )
            except (P2PNetError, TimeoutError) as error:
                logger.info("the line to a peer could not be measured: %s", error)
                continue
            line.timed(found)
            if (said := line.said(record.capabilities)) != record.capabilities:
                record.change(said)

    async def _echo(self, request: line_pb2.EchoRequest, caller: Caller) -> line_pb2.EchoReply:
        if len(request.data) > SIZES[-1]:
            raise MalformedError(f"an echo is for at most {SIZES[-1]} bytes")
        return line_pb2.EchoReply(data=request.data if request.back else b"")

    async def _measure(self, peer_id: str) -> Measurement:
        """Raises RemoteError if the peer cannot be reached, or knows no echo."""
        await self._took_s(peer_id, 0, back=False)  # connects
        empty_s = min([await self._took_s(peer_id, 0, back=False) for _ in range(3)])
        for size in SIZES:
            sent_s = await self._took_s(peer_id, size, back=False)
            if sent_s >= LONG_S:
                break
        return Measurement(empty_s, size, sent_s, await self._took_s(peer_id, size, back=True))

    async def _took_s(self, peer_id: str, size: int, *, back: bool) -> float:
        if self._node.bandwidth is not None:
            await self._node.bandwidth.send(size)
        request = line_pb2.EchoRequest(data=random.randbytes(size), back=back)
        began = time.perf_counter()
        await self._node.peers.call(peer_id, request, timeout_s=CALL_S)
        return time.perf_counter() - began


class ProbeTargets:
    """Which peer is to be measured with; pure."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._tried = Counter[bool | None]()  # with peers near, elsewhere, and at unknown places

    def peer(self, ways_s: Mapping[str, float | None], is_time: bool) -> str:
        """One of those at a kind of place that is new to this node, else any if it `is_time`.

        `ways_s`: by peer, how long messages take there and back, if that is known. "": none now.
        """
        is_near = {it: None if way is None else way < NEAR_S for it, way in ways_s.items()}
        for kind in (False, True, None):
            able = [it for it, near in is_near.items() if near is kind]
            if able and self._tried[kind] < AT_FIRST:
                self._tried[kind] += 1
                return self._rng.choice(able)
        return self._rng.choice([*ways_s]) if is_time else ""
