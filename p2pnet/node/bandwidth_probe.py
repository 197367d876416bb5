"""Measures this node's uplink and downlink bandwidth.

The node sends a peer messages of increasing size until one takes long enough to time, and then has
that size echoed. It probes soon after it meets its first nearby peer and its first distant peer,
and then at most once an hour, as long as probes are a small share of its traffic: so an idle node
probes about once a week. Competing traffic can only lower a measurement, so the estimate is the
best of the last few.

A low estimate can leave machines idle in a job's rounds, and then no traffic makes a probe due. So
it is checked again every few minutes while the node is available for rounds.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import trio

from p2pnet.base.backoff import Backoff
from p2pnet.errors import MalformedError, P2PNetError, RefusedError
from p2pnet.gossip.statements import Capabilities
from p2pnet.net import traffic
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.node.context import NodeContext
from p2pnet.platforms.system import trim_heap
from p2pnet.v1 import bandwidth_pb2

logger = logging.getLogger(__name__)

SIZES = (64 << 10, 256 << 10, 1 << 20, 4 << 20)  # message sizes in bytes
LONG_S = 0.25  # a transfer this long gives a usable measurement
NEAR_S = 0.01  # a shorter round trip means the same site; placement uses the same threshold
PROBE_CALL_S = 20.0
AT_FIRST = 3  # initial probes, seconds apart, in case other peers probe at the same time
PROBE_SOON_S, TARGET_POLL_S, LATER_S = 2.0, 30.0, 3600.0
TRAFFIC_SHARE_MAX = 0.02
LOW_BYTES_PER_S = 1e6  # probing a slower link takes less than 1 MB
REPROBE_S, REPROBE_S_MAX = 60.0, 600.0
TRIM_AFTER_S = 0.5
_WINDOW = 4


@dataclass(frozen=True, slots=True)
class Measurement:
    """Round-trip times of an empty message, and of `size_bytes` sent one way (`sent_s`) and both
    ways (`echoed_s`).
    """

    empty_s: float
    size_bytes: int
    sent_s: float
    echoed_s: float


class BandwidthEstimate:
    """The best recent measurements, capped at the configured limits (bytes/s). Sans-I/O."""

    def __init__(self, up_max: float, down_max: float) -> None:
        self._up_max, self._down_max = up_max, down_max
        self._up, self._down, self._near = (deque[float](maxlen=_WINDOW) for _ in range(3))

    @property
    def is_low(self) -> bool:
        """Whether a direction to distant peers seems slow, and not because of its limit."""
        return any(
            samples and max(samples) < min(LOW_BYTES_PER_S, limit)
            for samples, limit in ((self._up, self._up_max), (self._down, self._down_max))
        )

    def add(self, found: Measurement, *, may_lower: bool = True) -> None:
        """Adds a measurement. Without `may_lower`, it counts only where it is the best."""
        sending_s = max(1e-6, found.sent_s - found.empty_s)
        # The downlink is often so much faster that its time is lost in the noise.
        receiving_s = max(sending_s / 16, found.echoed_s - found.sent_s)
        up, down = found.size_bytes / sending_s, found.size_bytes / receiving_s
        if found.empty_s < NEAR_S:
            rates = [(self._near, min(up, self._up_max, self._down_max))]
        else:
            rates = [(self._up, min(up, self._up_max)), (self._down, min(down, self._down_max))]
        for samples, rate in rates:
            if may_lower or rate > max(samples, default=0):
                samples.append(rate)

    def advertise(self, capabilities: Capabilities) -> Capabilities:
        """Returns `capabilities` with the estimates, rounded so that the member record rarely
        changes.
        """
        up, down, near = (
            int(float(f"{max(samples, default=0):.2g}"))
            for samples in (self._up, self._down, self._near)
        )
        return replace(
            capabilities, up_bytes_per_s=up, down_bytes_per_s=down, near_bytes_per_s=near
        )


class BandwidthProbe:
    """Echoes other peers' probes and times this node's own. Runs on the gRPC thread, except for
    `run`.

    Args:
        is_in_rounds: whether an orchestrator counts on this node for a job's rounds.
    """

    def __init__(self, node: NodeContext, is_in_rounds: Callable[[], bool]) -> None:
        self._node, self._is_in_rounds = node, is_in_rounds
        self._trimming: asyncio.TimerHandle | None = None

    def services(self) -> Mapping[str, Mapping[str, Method]]:
        """The methods for the gRPC server."""
        return {"Bandwidth": served(self._echo)}

    async def run(self) -> None:
        """Probes periodically and advertises the results, until cancelled. Runs on trio."""
        node = self._node
        config, gossip, record, rng = node.config, node.gossip, node.record, node.rng
        estimate = BandwidthEstimate(config.up_bytes_per_s, config.down_bytes_per_s)
        me = node.keypair.peer_id
        targets, pause_s, again_at = ProbeTargets(rng), PROBE_SOON_S, 0.0
        again_at_bytes = 0.0
        while True:
            await trio.sleep(rng.uniform(0.5, 1.5) * pause_s)
            live = (
                member.peer_id
                for member in gossip.members()
                if member.state.live and not member.member_record.capabilities.paused
            )
            round_trips_s = {peer: gossip.round_trip_s(me, peer) for peer in live if peer != me}
            if not round_trips_s or not record.accepts_vnodes:
                continue
            now = trio.current_time()
            is_due = now >= again_at and sum(traffic.totals()) >= again_at_bytes
            peer_id = targets.peer(round_trips_s, is_due)
            is_recheck = not peer_id and estimate.is_low and await self._has_rounds()
            if is_recheck:
                peer_id = targets.peer_to_recheck(round_trips_s, now)
            pause_s = PROBE_SOON_S if peer_id else TARGET_POLL_S
            if not peer_id:
                continue
            if not is_recheck:
                again_at = now + rng.uniform(0.5, 1.5) * LATER_S
            try:
                found = await node.bridge.to_asyncio(
                    self._measure, peer_id, timeout_s=len(SIZES) * PROBE_CALL_S
                )
            except (P2PNetError, TimeoutError) as error:
                logger.info("the bandwidth to a peer could not be measured: %s", error)
                continue
            if not is_recheck:
                probe_bytes = 3 * found.size_bytes  # sent, sent again, and echoed
                again_at_bytes = sum(traffic.totals()) + probe_bytes / TRAFFIC_SHARE_MAX
            estimate.add(found, may_lower=not is_recheck)  # it may compete with a round's traffic
            if (updated := estimate.advertise(record.capabilities)) != record.capabilities:
                record.change(updated)

    async def _has_rounds(self) -> bool:
        """Runs on trio, and asks on the gRPC thread, where the roles run."""

        async def ask() -> bool:
            return self._is_in_rounds()

        try:
            return await self._node.bridge.to_asyncio(ask, timeout_s=PROBE_CALL_S)
        except (P2PNetError, TimeoutError):  # too busy for a useful measurement
            return False

    async def _echo(
        self, request: bandwidth_pb2.EchoRequest, caller: Caller
    ) -> bandwidth_pb2.EchoReply:
        if len(request.data) > SIZES[-1]:
            raise MalformedError(f"an echo may have at most {SIZES[-1]} bytes")
        if self._node.record.capabilities.paused:
            raise RefusedError("this peer is paused")
        self._trim_soon()
        return bandwidth_pb2.EchoReply(data=request.data if request.back else b"")

    async def _measure(self, peer_id: str) -> Measurement:
        """Raises RemoteError if the peer is unreachable."""
        await self._took_s(peer_id, 0, back=False)  # connects
        empty_s = min([await self._took_s(peer_id, 0, back=False) for _ in range(3)])
        for size in SIZES:
            sent_s = await self._took_s(peer_id, size, back=False)
            # The wait for the node's own limit is not timed, but it holds up its other uploads.
            if max(sent_s, size / self._node.config.up_bytes_per_s) >= LONG_S:
                break
        return Measurement(empty_s, size, sent_s, await self._took_s(peer_id, size, back=True))

    async def _took_s(self, peer_id: str, size: int, *, back: bool) -> float:
        if self._node.bandwidth is not None:
            await self._node.bandwidth.send(size)
        # The block is too long for a link to compress; new random bytes take as long as sending.
        data = random.randbytes(min(size, SIZES[0])) * max(1, size // SIZES[0])
        request = bandwidth_pb2.EchoRequest(data=data, back=back)
        began = time.perf_counter()
        await self._node.peers.call(peer_id, request, timeout_s=PROBE_CALL_S)
        self._trim_soon()
        return time.perf_counter() - began

    def _trim_soon(self) -> None:
        """Releases the messages' buffers once a probe is over; malloc would keep 25 MiB of them."""
        if self._trimming is not None:
            self._trimming.cancel()
        self._trimming = asyncio.get_running_loop().call_later(TRIM_AFTER_S, trim_heap)


class ProbeTargets:
    """Chooses which peer to probe. Sans-I/O."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        # probes so far of near (True), distant (False) and unlocated (None) peers
        self._tried = Counter[bool | None]()
        self._rechecks = Backoff(REPROBE_S, REPROBE_S_MAX)
        self._recheck_at = 0.0

    def peer(self, round_trips_s: Mapping[str, float | None], is_due: bool) -> str:
        """Returns a peer of a rarely probed distance class, else any peer if `is_due`, else "".

        `round_trips_s` has each peer's round-trip time, or None if it is unknown.
        """
        is_near = {
            peer_id: None if rtt_s is None else rtt_s < NEAR_S
            for peer_id, rtt_s in round_trips_s.items()
        }
        for kind in (False, True, None):
            candidates = [peer_id for peer_id, near in is_near.items() if near is kind]
            if candidates and self._tried[kind] < AT_FIRST:
                self._tried[kind] += 1
                return self._rng.choice(candidates)
        return self._rng.choice([*round_trips_s]) if is_due else ""

    def peer_to_recheck(self, round_trips_s: Mapping[str, float | None], now: float) -> str:
        """Returns a distant peer if another check of a low estimate is due, else ""."""
        distant = [
            peer for peer, rtt_s in round_trips_s.items() if rtt_s is None or rtt_s >= NEAR_S
        ]
        if now < self._recheck_at or not distant:
            return ""
        self._recheck_at = now + self._rechecks.failed()
        return self._rng.choice(distant)
