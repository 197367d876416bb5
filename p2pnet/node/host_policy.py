"""Host policies, which decide which networks a node hosts and orchestrates."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Sequence
from typing import Any

from p2pnet.errors import P2PNetError
from p2pnet.gossip.statements import Capabilities
from p2pnet.node.event_bus import EventBus
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.records.community import Community
from p2pnet.records.keyspace import service_key
from p2pnet.records.record import OpenRecord
from p2pnet.wiring import Slot

logger = logging.getLogger(__name__)

FIND_LIST_S = 10.0


class HostPolicy:
    """The default policy, which accepts every network. Subclasses are more restrictive."""

    def hosts(self, network_id: str, owner: bytes) -> str:
        """Returns "" if this node accepts the network, else the reason why not. Thread-safe."""
        return ""

    def community(self) -> Community | None:
        """The community that the node has joined, or None. Thread-safe."""
        return None

    def member_seen(self, peer_id: str, capabilities: Capabilities) -> None:
        """Called on trio with each new member record, which may hint at a newer charter."""

    def describe(self) -> dict[str, Any] | None:
        """The service that the node is restricted to, as JSON, or None. Thread-safe."""
        return None

    async def look_up(self) -> bool:
        """Looks once for the list that the policy follows; returns whether it has one."""
        return True

    async def run(self) -> None:
        """Keeps the policy up to date until cancelled. Runs on trio."""


MakePolicy = Callable[[NodeDht, EventBus, random.Random], HostPolicy]
_POLICIES: Slot[Callable[[str], MakePolicy]] = Slot("host policy")


def load_policy(service: str, community_id: str = "") -> MakePolicy:
    """Returns a factory for the policy of `join --service` or `join LINK`, or else the default.

    Raises:
        UsageError: the service is invalid, or the governance feature is not installed. A node
            never falls back to hosting everything.
    """
    if community_id:
        return _POLICIES["community"](community_id)
    return _POLICIES["service"](service) if service else lambda *_: HostPolicy()


async def refresh_list(dht: NodeDht, list_id: str) -> Sequence[OpenRecord]:
    """Looks up the signed lists under an id, and republishes them if too few peers do."""
    try:
        found = await dht.get(service_key(list_id), FIND_LIST_S)
    except P2PNetError as error:
        logger.info("the lookup of list %s failed: %s", list_id, error)
        return ()
    dht.lists.renew(list_id, found)
    return found
