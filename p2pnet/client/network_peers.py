"""Finds a network's orchestrator and its hosts.

A network's record in the DHT names its last known orchestrator, which may have been replaced since.
`find_orchestrator` asks peers for the current one. It is the only place in the client that follows
redirects.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace

from p2pnet.base.keys import short
from p2pnet.client.connection import Connection
from p2pnet.client.network_lookup import records_of
from p2pnet.client.networks import NetworkInfo
from p2pnet.errors import P2PNetError, RefusedError, RemoteError
from p2pnet.hops.refusals import CLOSED
from p2pnet.records.manifest import grants, open_manifest
from p2pnet.v1 import control_pb2, orchestrator_pb2

logger = logging.getLogger(__name__)

ASK_LEASE_S = 3.0
HOSTS_ASKED = 8


async def find_orchestrator(
    connection: Connection, network: NetworkInfo
) -> tuple[NetworkInfo, bool]:
    """Returns the network with its current orchestrator, and whether that peer confirmed it.

    It asks the orchestrators that DHT records name, the log replicas, and then the peers that those
    redirect to. If none of them orchestrates the network, it returns the newest record.

    Raises:
        RefusedError: the owner has cancelled the network (code CLOSED).
        RemoteError: no peer answers.
    """
    try:
        records = [network, *await records_of(connection, network.network_id)]
    except P2PNetError as error:
        logger.info("no record of network %s: %s", network.name, error)
        records = [network]
    # Anybody can name a network after another one's id.
    records = [info for info in records if info.network_id == network.network_id]
    newest = max(records, key=lambda info: info.term)
    asked: dict[str, None] = {}
    names = [*(info.orchestrator for info in records), *newest.log_replicas, *network.log_replicas]
    if not newest.log_replicas:
        names += await _some_hosts(connection, newest)
    leases: list[tuple[int, str]] = []
    closed: list[RefusedError] = []
    for _ in range(2):  # the second pass follows the redirects of the first
        peers = [peer for peer in dict.fromkeys(names) if peer not in asked]
        asked |= dict.fromkeys(peers)
        names = []
        replies = await asyncio.gather(*(_lease(connection, peer, newest) for peer in peers))
        for peer, lease in zip(peers, replies, strict=True):
            if lease is None:
                continue
            if not lease.HasField("refusal"):
                leases.append((lease.term, peer))
            elif lease.refusal.code == CLOSED:
                closed.append(RefusedError(lease.refusal.detail, code=CLOSED))
            elif lease.refusal.host:
                names.append(lease.refusal.host)
    if leases:
        term, peer = max(leases)
        return replace(newest, orchestrator=peer, term=term), True
    # A single peer may be faulty, so if several were asked, two must agree.
    if len(closed) > 1 or (closed and len(asked) == 1):
        raise closed[0]
    return newest, False


async def _lease(
    connection: Connection, peer_id: str, network: NetworkInfo
) -> orchestrator_pb2.LeaseReply | None:
    """Asks a peer whether it orchestrates a network. None if it is silent or not allowed to."""
    request = orchestrator_pb2.LeaseRequest(network_id=network.network_id)
    try:
        reply = await connection.call(peer_id, request, timeout_s=ASK_LEASE_S)
        may = network.manifest is None or grants(open_manifest(network.manifest), peer_id)
    except RemoteError as error:
        logger.info(
            "peer %s did not report the orchestrator of %s: %s", short(peer_id), network.name, error
        )
        return None
    return reply if may or reply.HasField("refusal") else None


async def _some_hosts(connection: Connection, network: NetworkInfo) -> list[str]:
    try:
        rows = await where_is(connection, network, network.vnodes[:HOSTS_ASKED])
    except P2PNetError:
        return []
    return [row.peer_id for row in rows]


async def where_is(
    connection: Connection, network: NetworkInfo, vnodes: Sequence[str] = ()
) -> Sequence[control_pb2.WhereIsRow]:
    """Looks up VNodes' hosts in the DHT; raises NotFoundError for an unknown VNode."""
    network.check_has(*vnodes)
    request = control_pb2.WhereIsRequest(
        network_id=network.network_id, vnodes=vnodes or network.vnodes
    )
    reply = await connection.ask_node(request)
    return list(reply.rows)


async def who_serves(connection: Connection, network: NetworkInfo) -> Sequence[str]:
    """Returns the live peers that serve the whole network, according to their member records."""
    request = control_pb2.WhereIsRequest(network_id=network.network_id)
    reply = await connection.ask_node(request)
    return list(reply.serving)
