"""Where a node's policy (`p2pnet.records.policy`) comes from, and what keeps it up to date."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Sequence
from typing import Any

from p2pnet.errors import P2PNetError
from p2pnet.gossip.statements import Capabilities
from p2pnet.node.event_bus import EventBus
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.records.keyspace import service_key
from p2pnet.records.policy import SWARM_POLICY, Policy
from p2pnet.records.record import OpenRecord
from p2pnet.wiring import Slot

logger = logging.getLogger(__name__)

FIND_LIST_S = 10.0


class PolicySource:
    """The source for a node without a service or a community. Subclasses follow a signed list."""

    def policy(self) -> Policy:
        """The policy as it is now. Thread-safe."""
        return SWARM_POLICY

    def member_seen(self, peer_id: str, capabilities: Capabilities) -> None:
        """Called on trio with each new member record, which may hint at a newer charter."""

    def adopt_stored(self) -> None:
        """Adopts a newer list that a lookup or a peer has stored on this node. Runs on trio."""

    def describe(self) -> dict[str, Any] | None:
        """The service that the node is restricted to, as JSON, or None. Thread-safe."""
        return None

    async def look_up(self) -> bool:
        """Looks once for the list that the policy follows; returns whether it has one."""
        return True

    async def run(self) -> None:
        """Keeps the policy up to date until cancelled. Runs on trio."""


MakeSource = Callable[[NodeDht, EventBus, random.Random], PolicySource]
_SOURCES: Slot[Callable[[str], MakeSource]] = Slot("host policy")


def load_source(service: str, community_id: str = "") -> MakeSource:
    """Returns a factory for the source of `join --service` or `join LINK`, or else the default.

    Raises:
        UsageError: the service is invalid. A node never falls back to hosting everything.
    """
    if community_id:
        return _SOURCES["community"](community_id)
    return _SOURCES["service"](service) if service else lambda *_: PolicySource()


async def refresh_list(dht: NodeDht, list_id: str) -> Sequence[OpenRecord]:
    """Looks up the signed lists under an id, and republishes them if too few peers do."""
    try:
        found = await dht.get(service_key(list_id), FIND_LIST_S)
    except P2PNetError as error:
        logger.info("the lookup of list %s failed: %s", list_id, error)
        return ()
    dht.lists.renew(list_id, found)
    return found
