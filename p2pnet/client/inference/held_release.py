"""Asks the user's own node for the release on its disk, which then needs no other node."""

from __future__ import annotations

import logging

from p2pnet.client.connection import Connection
from p2pnet.errors import RemoteError, UsageError
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.records.policy import Policy
from p2pnet.v1.pnode_pb2 import HeldReleaseReply, HeldReleaseRequest

logger = logging.getLogger(__name__)

HELD_TIMEOUT_S = 10.0


async def ask_own_node(connection: Connection, tokenizer: str = "") -> HeldReleaseReply:
    """See `HeldReleaseRequest`. Empty unless the node is a member that contributes memory."""
    info = await connection.info()
    hosts = await connection.live_member_records() if info.community else ()
    if any(each.peer_id == info.peer_id and each.capabilities.memory_bytes for each in hosts):
        try:
            request = HeldReleaseRequest(tokenizer=tokenizer)
            return await connection.call(info.peer_id, request, timeout_s=HELD_TIMEOUT_S)
        except (RemoteError, UsageError) as error:  # it may run an earlier version
            logger.info("the local node does not say which release it holds: %s", error)
    return HeldReleaseReply()


async def held_log(connection: Connection, policy: Policy) -> History | None:
    """The log of the community's current release, if the user's node holds that."""
    entries = (await ask_own_node(connection)).entries if policy.release else ()
    if policy.release is None or not entries:
        return None
    history = History(parse_entry(entries[0]).network_id)
    for signed in entries:
        history.add(signed)
    is_current = history.manifest and policy.runs_release(history.manifest, policy.release)
    return history if is_current else None
