"""Finds the networks that members of the swarm host."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from p2pnet.base.core import keep_latest
from p2pnet.base.tasks import call_each
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import P2PNetError
from p2pnet.v1 import pnode_pb2

logger = logging.getLogger(__name__)

ALL_NETWORKS = "*"
NETWORKS_MAX = 256
VNODES_MAX = 10_000
MEMBERS_ASKED = 256
DESCRIBE_TIMEOUT_S = 5.0


class NetworkFinder:
    """Finds the given networks, by name or id, or for ALL_NETWORKS all that members host.

    Without names it finds all in a public swarm, and none in a private one, whose networks are
    not for a gateway's callers.
    """

    def __init__(self, session: Session, names: Sequence[str]) -> None:
        self._session = session
        self._names = names
        self._known: dict[str, NetworkInfo] = {}  # by id
        self._warned: dict[str, None] = {}
        self._first = 0  # the member to ask first, if there are too many to ask all

    async def find(self) -> list[NetworkInfo]:
        """Returns the current networks, at most one per name.

        Raises:
            UsageError: the node is not running.
        """
        finds_all = ALL_NETWORKS in self._names
        if not self._names:
            finds_all = not (await self._session.policy()).is_private
        wanted = await self._hosted() if finds_all else self._names[:NETWORKS_MAX]
        known: dict[str, NetworkInfo] = {}
        for name in wanted:
            if name in self._known:
                known[name] = self._known[name]
                continue
            try:
                known[name] = await self._session.find(name)
            except P2PNetError as error:
                logger.info("network %s: %s", name, error)
        if finds_all:  # keyed by id; a name may later belong to another network
            self._known = known
        found: dict[str, NetworkInfo] = {}
        vnodes = 0
        for info in known.values():
            first = found.get(info.name)
            if first is not None and first.network_id != info.network_id:
                self._warn_once(
                    f"two networks are named {info.name}: {first.network_id} is offered, "
                    f"{info.network_id} is not. Choose one by id with --network"
                )
            elif first is None and vnodes + len(info.vnodes) > VNODES_MAX:
                self._warn_once(
                    f"network {info.name} is not offered: a gateway offers at most {VNODES_MAX} "
                    "VNodes. Choose networks with --network"
                )
            elif first is None:
                found[info.name] = info
                vnodes += len(info.vnodes)
        return list(found.values())

    def _warn_once(self, what: str) -> None:
        if what not in self._warned:
            logger.warning("%s", what)
        keep_latest(self._warned, what, None, NETWORKS_MAX)

    async def _hosted(self) -> list[str]:
        """The ids of the networks whose VNodes members host."""
        members = await self._session.hosting()
        if len(members) > MEMBERS_ASKED:
            first = self._first % len(members)
            members = (members[first:] + members[:first])[:MEMBERS_ASKED]
            self._first += MEMBERS_ASKED
        request = pnode_pb2.DescribeRequest()
        replies = await call_each(self._session, members, request, DESCRIBE_TIMEOUT_S)
        ids = {vnode.network_id for reply in replies.values() for vnode in reply.vnodes}
        return sorted(ids)[:NETWORKS_MAX]
