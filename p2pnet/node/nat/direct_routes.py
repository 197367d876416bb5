"""Finds direct gRPC routes to peers behind NAT, to avoid their relays.

In order of preference: the same local network, connection reversal (the peer dials this node), and
hole punching. Runs on the gRPC thread, and asks the trio thread to arrange the last two.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field

from p2pnet.errors import UnreachableError
from p2pnet.net.bridge import Bridge
from p2pnet.net.interfaces import in_our_networks
from p2pnet.net.nat.hole_punching import MEET_S, HolePuncher
from p2pnet.net.nat.tunnel import GRPC_LISTENER
from p2pnet.net.rpc.channel import target_uri
from p2pnet.net.rpc.dialer import PeerContact
from p2pnet.node.event_bus import EventBus

LOCAL, VIA_RELAY = "local", "relayed"
SEARCHES_AT_ONCE = 4  # concurrent searches


@dataclass
class DirectRoutes:
    """The route finder of a node's gRPC dialer."""

    puncher: HolePuncher
    bridge: Bridge
    events: EventBus
    _turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(SEARCHES_AT_ONCE))

    async def find(self, contact: PeerContact) -> AsyncGenerator[tuple[str, str], None]:
        """Yields candidate gRPC targets, best first, each with the kind of route."""
        async with self._turns:
            for target in near_targets(contact.targets[contact.relays :]):
                yield target_uri(target), LOCAL
            try:
                target, how = await self.bridge.to_trio(
                    self.puncher.meet_at_port, contact.peer_id, GRPC_LISTENER, timeout_s=2 * MEET_S
                )
            except TimeoutError:
                raise UnreachableError(
                    "the peer did not open a direct connection in time"
                ) from None
            yield target_uri(target), how

    def route_changed(self, peer_id: str, how: str) -> None:
        """Emits an event when the route to a peer changes."""
        self.events.emit("way", peer=peer_id, how=how or VIA_RELAY)


def near_targets(targets: Sequence[str]) -> list[str]:
    """Returns those of a peer's "host:port" targets that are in one of this machine's local
    networks.
    """
    return [target for target in targets if _is_near(target.rpartition(":")[0].strip("[]"))]


def _is_near(host: str) -> bool:
    try:
        return in_our_networks(host)
    except ValueError:  # a DNS name
        return False
