"""Asks the user's own node for the release on its disk, which then needs no other node."""

from __future__ import annotations

import logging
from dataclasses import replace

from p2pnet.base.waits import working
from p2pnet.client.connection import Connection
from p2pnet.client.networks import NetworkInfo, info_of
from p2pnet.client.replicated_logs import ReplicatedLog
from p2pnet.errors import RefusedError, UnreachableError
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.v1.pnode_pb2 import HeldReleaseReply, HeldReleaseRequest

logger = logging.getLogger(__name__)

HELD_TIMEOUT_S = 10.0
AWAIT_UPDATE_TIMEOUT_S = 40.0  # longer than the node waits


async def ask_own_node(connection: Connection, tokenizer: str = "") -> HeldReleaseReply:
    """See `HeldReleaseRequest`. Empty unless the node is a member that contributes memory."""
    return await _ask(connection, HeldReleaseRequest(tokenizer=tokenizer), HELD_TIMEOUT_S)


async def is_updating(connection: Connection) -> bool:
    """Whether the user's node is fetching the current release. Waits if that has just begun."""
    request = HeldReleaseRequest(await_update=True)
    with working("fetching the community's new release"):
        return (await _ask(connection, request, AWAIT_UPDATE_TIMEOUT_S)).updating


async def _ask(
    connection: Connection, request: HeldReleaseRequest, timeout_s: float
) -> HeldReleaseReply:
    info = await connection.info()
    hosts = await connection.live_member_records() if info.community else ()
    if any(each.peer_id == info.peer_id and each.capabilities.memory_bytes for each in hosts):
        try:
            return await connection.call(info.peer_id, request, timeout_s=timeout_s)
        except (UnreachableError, RefusedError) as error:  # it is stopping, or another user's
            logger.info("the local node does not say which release it holds: %s", error)
    return HeldReleaseReply()


async def held_model(connection: Connection) -> NetworkInfo | None:
    """The release or imported model that the user's node holds, with its graph."""
    if not (entries := (await ask_own_node(connection)).entries):
        return None
    log = History(parse_entry(entries[0]).network_id)
    for signed in entries:
        log.add(signed)
    if log.genesis is None or log.parsed_manifest is None:
        return None
    replicated = ReplicatedLog(log.network_id, log.parsed_manifest.name, log.log_replicas, (), ())
    return replace(info_of(replicated, log), held_graph=log.genesis.graph, may_be_held=True)
