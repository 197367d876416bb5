"""Tests the path to a peer, including for a path MTU black hole (RFC 2923, section 2.1).

In a black hole, a link drops large packets without sending an ICMP error: connections open, and
then hang at the first long message. Runs on trio.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass

from p2pnet.base.keys import KeyPair, short
from p2pnet.errors import UnreachableError
from p2pnet.net.libp2p import open_network
from p2pnet.net.multiaddr import parse
from p2pnet.records.swarm_key import LinkHolders
from p2pnet.v1.swarm_pb2 import SwarmKey

IDENTIFY_TIMEOUT_S = 5.0
_LARGE_BYTES = 12 << 10  # more than a jumbo frame
_PING_BYTES = {576: 384, 1280: 1120}  # ping sizes by the MTU that they fit with all headers


@dataclass(frozen=True, slots=True)
class BlackHole:
    """Packets of `mtu` bytes reach the peer at this multiaddr, but large ones do not."""

    addr: str
    mtu: int

    @property
    def problem(self) -> str:
        """A description of the problem for the user."""
        end = parse(self.addr)
        return (
            f"{short(end.peer_id)} answers at {end.where}, but large packets are lost on the way "
            "(an MTU problem, as with some VPNs and tunnels)"
        )

    @property
    def advice(self) -> str:
        """The fix to suggest to the user."""
        return (
            f"lower this machine's MTU with `sudo ip link set dev INTERFACE mtu {self.mtu}`, or "
            "have the router clamp TCP's MSS"
        )


async def probe(
    addr: str,
    keypair: KeyPair | None = None,
    credentials: Sequence[bytes] = (),
    swarm_key: SwarmKey | None = None,
) -> BlackHole | None:
    """Connects to a multiaddr with /p2p/; None if large packets pass or the test is inconclusive.

    Args:
        keypair, credentials: an identity that a closed swarm admits; by default a new one.
        swarm_key: that of a private swarm.

    Raises:
        RemoteError: the connection failed.
    """
    keypair = keypair or KeyPair.from_seed(os.urandom(32))
    holders = None if swarm_key is None else LinkHolders(keypair.peer_id, swarm_key)

    async def echoed(*sizes_bytes: int) -> int:
        """Counts the pings that are echoed. Uses a new connection, as a lost ping blocks it."""
        async with open_network(
            keypair, listen=(), credentials=credentials, membership=holders, reports_refusals=False
        ) as network:
            peer_id = await network.identify(addr, timeout_s=IDENTIFY_TIMEOUT_S)
            for count, size_bytes in enumerate(sizes_bytes):
                try:
                    if not await network.ping(peer_id, size_bytes, timeout_s=IDENTIFY_TIMEOUT_S):
                        return count
                except UnreachableError:  # a disconnect reveals nothing about the path
                    return 0
        return len(sizes_bytes)

    if await echoed(_LARGE_BYTES):
        return None
    count = await echoed(*_PING_BYTES.values(), _LARGE_BYTES)
    return BlackHole(addr, list(_PING_BYTES)[count - 1]) if 0 < count <= len(_PING_BYTES) else None
