"""Decides which peers may receive a user's prompts and inputs.

For a community's network these are the user's own node, trusted nodes, and hosts with a governor's
credential. What peers or the DHT say about who hosts or serves the network counts for nothing.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable
from dataclasses import replace

from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import loop_time
from p2pnet.base.keys import short
from p2pnet.client import signed_lists
from p2pnet.client.connection import Connection, check_admitted
from p2pnet.errors import RemoteError, UnreachableError
from p2pnet.records.community import Community
from p2pnet.records.policy import SWARM_POLICY, Policy, open_policy
from p2pnet.v1 import common_pb2, control_pb2, gossip_pb2, records_pb2

logger = logging.getLogger(__name__)

CHARTER_FRESH_S = 10.0  # how long a change of the charter or a revocation may go unnoticed


class Recipients:
    """The peers that may compute a network's answers. Runs on an asyncio loop.

    Args:
        of: a network's verified manifest; or a policy, for all of its networks.
    """

    def __init__(self, connection: Connection, of: common_pb2.Signed | Policy | None) -> None:
        self._connection = connection
        if of is None or isinstance(of, common_pb2.Signed):
            self._manifest = records_pb2.Manifest.FromString(of.payload if of else b"")
        else:
            self._manifest = records_pb2.Manifest(community=of.community_id)
        self._community: Community | None = None
        self._me = ""
        self._hosts: frozenset[str] = frozenset()  # those that are up
        self._read_at = -math.inf
        self._reading = asyncio.Lock()

    @property
    def community_id(self) -> str:
        """The network's community, or ""."""
        return self._manifest.community

    @property
    def are_restricted(self) -> bool:
        """Whether the network belongs to a community. Otherwise any peer may answer."""
        return bool(self._manifest.community)

    async def policy(self) -> Policy:
        """The network's policy; the open one if its charter cannot be found."""
        if self.are_restricted:
            await self._refresh(CHARTER_FRESH_S)
        return self._community or SWARM_POLICY

    async def allow(self, peers: Iterable[str]) -> bool:
        """Whether all of these peers may receive inputs."""
        if not self.are_restricted:
            return True
        await self._refresh(CHARTER_FRESH_S)
        return all(peer == self._me or peer in self._hosts for peer in peers)

    async def names(self) -> list[str]:
        """The online hosts that may receive inputs, by their names in the charter or their ids."""
        await self._refresh(CHARTER_FRESH_S)
        community = self._community
        known = community.terms if community and community.charter else records_pb2.Community()
        return sorted(known.names.get(peer) or short(peer) for peer in self._hosts)

    async def check_any_is_up(self) -> None:
        """Raises UnreachableError if no trusted node is up; other hosts need one too."""
        if not self.are_restricted:
            return
        await self._refresh(0.0)
        trusted = self._community.trusted if self._community else self._manifest.orchestrators
        if self._hosts.isdisjoint(trusted):
            await check_admitted(self._connection, self._community or SWARM_POLICY)
            raise UnreachableError(_none_is_up(self._community, self._manifest))

    async def _refresh(self, fresh_s: float) -> None:
        async with self._reading:
            if loop_time() < self._read_at + fresh_s:
                return
            info = await self._connection.info()
            up = await self._connection.present_member_records()
            self._community = community = await self._find_community(info)
            if community is None:
                hosts = {member.peer_id for member in up} & set(self._manifest.orchestrators)
            else:
                hosts = await hosts_of(self._connection, community, up)
            self._me, self._hosts, self._read_at = info.peer_id, frozenset(hosts), loop_time()

    async def _find_community(self, info: control_pb2.InfoReply) -> Community | None:
        """The network's community; None if the user is no member, and no peer has its charter."""
        wanted = self._manifest.community
        own = open_policy(info.community, info.charter)
        joined = own if isinstance(own, Community) and info.community == wanted else None
        if joined is not None and joined.charter is not None:
            return joined
        try:
            lists = await signed_lists.find(self._connection, wanted)
        except RemoteError as error:
            logger.info("cannot look up the charter %s: %s", wanted, error)
            return self._community or joined
        return Community.of(lists.newest(wanted).service) or self._community or joined


async def hosts_of(
    connection: Connection, community: Community, members: Iterable[gossip_pb2.MemberRecord]
) -> set[str]:
    """The members that may compute for a community, by its governors' current revocation lists."""
    shown = {member.peer_id: member.capabilities.credentials for member in members}

    def able(community: Community) -> set[str]:
        return {peer for peer in shown if community.may_compute(peer, shown[peer], wall_ms())}

    trusted = shown.keys() & community.trusted
    if able(community) == trusted:
        return trusted
    try:
        revoked = await signed_lists.revoked_by(connection, community.governors)
    except RemoteError as error:
        logger.info("cannot look up the revocations of %s: %s", community.name, error)
        return trusted
    return able(replace(community, revoked=revoked))


def _none_is_up(community: Community | None, manifest: records_pb2.Manifest) -> str:
    """The message that nobody can answer. Without a community, `manifest` names the nodes."""
    if community is not None and community.charter is None:
        return f"the charter of {community.name} has not been found yet: try again in a minute"
    known = community.terms if community else records_pb2.Community()
    trusted = known.trusted or manifest.orchestrators
    name = community.name if community else "the model's community"
    nodes = ", ".join(known.names.get(peer) or short(peer) for peer in trusted)
    return (
        f"no trusted node of {name} is up, and prompts go to no stranger: try again when one is "
        f"back ({nodes})"
    )
