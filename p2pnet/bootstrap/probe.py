"""Tests the path to a peer, also for a path MTU black hole (RFC 2923, section 2.1).

There a link drops large packets without saying so by ICMP: connections open, and then hang at the
first long message. Runs on trio.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass

from p2pnet.base.keys import KeyPair, short
from p2pnet.errors import UnreachableError
from p2pnet.net.libp2p import open_network
from p2pnet.net.multiaddr import parse

TIMEOUT_S = 5.0
_LARGE_BYTES = 12 << 10  # more than a jumbo frame
_PING_BYTES = {576: 384, 1280: 1120}  # by the MTU that they fit into, with all headers


@dataclass(frozen=True, slots=True)
class BlackHole:
    """Packets of `mtu` bytes reach the peer at this multiaddr, but large ones do not."""

    addr: str
    mtu: int

    @property
    def problem(self) -> str:
        """What is wrong."""
        end = parse(self.addr)
        return (
            f"{short(end.peer_id)} answers at {end.where}, but large packets are lost on the way "
            "(an MTU problem, as with some VPNs and tunnels)"
        )

    @property
    def advice(self) -> str:
        """What to do."""
        return (
            f"lower this machine's MTU with `sudo ip link set dev INTERFACE mtu {self.mtu}`, or "
            "have the router clamp TCP's MSS"
        )


async def probe(
    addr: str, keypair: KeyPair | None = None, credentials: Sequence[bytes] = ()
) -> BlackHole | None:
    """Connects to a multiaddr with /p2p/; None if large packets pass, or nothing can be told.

    Args:
        keypair, credentials: what a closed swarm admits; default: a new identity.

    Raises:
        RemoteError: there is no connection.
    """
    keypair = keypair or KeyPair.from_seed(os.urandom(32))

    async def echoed(*sizes_bytes: int) -> int:
        """How many of these pings come back, on a new connection: a lost one blocks it."""
        async with open_network(keypair, listen=(), credentials=credentials) as network:
            peer_id = await network.identify(addr, timeout_s=TIMEOUT_S)
            for count, size_bytes in enumerate(sizes_bytes):
                try:
                    if not await network.ping(peer_id, size_bytes, timeout_s=TIMEOUT_S):
                        return count
                except UnreachableError:  # a peer that hangs up says nothing about the path
                    return 0
        return len(sizes_bytes)

    if await echoed(_LARGE_BYTES):
        return None
    count = await echoed(*_PING_BYTES.values(), _LARGE_BYTES)
    return BlackHole(addr, list(_PING_BYTES)[count - 1]) if 0 < count <= len(_PING_BYTES) else None
