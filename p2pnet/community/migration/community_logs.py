"""Reads the logs of a community's networks, also of those that have ended or lost their quorum."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from p2pnet.base.keys import peer_id_of
from p2pnet.base.tasks import call_each
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.signed_lists import find, find_all
from p2pnet.community.migration.succession import (
    latest_networks,
    manifest_of,
    newest_provable,
)
from p2pnet.errors import RemoteError
from p2pnet.log.history import History
from p2pnet.log.replication.single_replica import read_from_any
from p2pnet.records.community import Community
from p2pnet.records.community_history import CommunityHistory
from p2pnet.v1 import log_pb2

logger = logging.getLogger(__name__)

LOGS_TIMEOUT_S = 10.0


async def history_of(session: Session, community: Community) -> CommunityHistory:
    """Returns the versions of the community's charter that peers still have."""
    assert community.charter is not None
    versions = await find_all(
        session, await find(session, community.community_id), community.charter
    )
    return CommunityHistory(community.community_id, versions)


async def ever_trusted(session: Session, history: CommunityHistory) -> list[str]:
    """Returns the live nodes that the community trusts or has trusted, the latest first."""
    generations = history.trusted_by_generation()
    nodes = (node for trusted in generations.values() for node in trusted)
    alive = {member.peer_id for member in await session.live_member_records()}
    return [peer for peer in dict.fromkeys(nodes) if peer in alive]


async def read_logs(
    session: Session,
    community: Community,
    nodes: Sequence[str],
    on_missing: Callable[[str], object] = lambda what: None,
) -> list[History]:
    """Returns the `newest_provable` copy of each log that these nodes have.

    `on_missing` is called with a description of what cannot be read.
    """
    replies = await call_each(session, nodes, log_pb2.ListLogsRequest(), LOGS_TIMEOUT_S)
    lengths: dict[str, dict[str, int]] = {}  # by network and node; only claims
    for peer, reply in replies.items():
        for log in reply.logs:
            lengths.setdefault(log.network_id, {})[peer] = log.next_slot

    async def longest(network_id: str, peers: Sequence[str]) -> History | None:
        try:
            return await read_from_any(session, network_id, peers)
        except RemoteError as error:
            if peers:
                logger.warning("the log of network %s cannot be read: %s", network_id, error)
            return None

    found = []
    for network_id, claimed in sorted(lengths.items()):
        peers = sorted(claimed, key=lambda peer: -claimed[peer])
        remaining = await longest(network_id, [p for p in peers if p in community.trusted])
        known = 0 if remaining is None else remaining.next_slot
        ahead = [p for p in peers if p not in community.trusted and claimed[p] > known]
        removed = await longest(network_id, ahead)
        best = newest_provable(remaining, removed, community.trusted)
        if removed is not None and _is_cancelled_by_governor(community, removed):
            best = removed  # the remaining nodes were offline then
        if best is not None:
            found.append(best)
        elif any(claimed.values()):
            on_missing(f"the log of network {network_id}")
    return found


def _is_cancelled_by_governor(community: Community, log: History) -> bool:
    """Removed nodes cannot forge that, but a dismissed governor's key may be stolen."""
    owners = (*community.governors, community.resigned)
    return log.closing is not None and peer_id_of(manifest_of(log).owner) in owners


async def networks_of(session: Session, community: Community) -> list[History]:
    """Returns the logs of the community's `latest_networks`."""
    sources = await ever_trusted(session, await history_of(session, community))
    logs = await read_logs(session, community, sources)
    return latest_networks(community, logs)


async def look_up_latest(session: Session, network_id: str) -> NetworkInfo | None:
    """Like `Session.look_up`, but follows a community's network to its successor."""
    community = await session.community()
    if community is not None and community.generation:
        for log in await networks_of(session, community):
            if network_id in manifest_of(log).predecessors:
                return await session.look_up(log.network_id)
    return await session.look_up(network_id)
