"""Reads and changes the trusted nodes' table of invitations and bans, as a governor."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from p2pnet.base.keys import KeyPair
from p2pnet.base.text import counted
from p2pnet.client.connection import call_trusted, raise_refusal
from p2pnet.client.session import Session
from p2pnet.community.membership import communities
from p2pnet.errors import UsageError
from p2pnet.records.community import Community
from p2pnet.records.seats import Seats
from p2pnet.v1.invitations_pb2 import InvitationsRequest

logger = logging.getLogger(__name__)

INVITATIONS_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class TableReplies:
    """What the trusted nodes that have answered know, merged. `members` only if asked for."""

    nodes: list[str]
    seats: Seats
    members: list[str]


async def governed_by(session: Session, user: KeyPair) -> Community:
    """The local node's community. Raises UsageError unless this user is one of its governors."""
    community, _ = await communities.joined(session)
    if user.peer_id not in community.governors:
        raise UsageError(
            f"only the governors of {community.name} hand out seats and ban machines: ask one"
        )
    return community


async def ask_trusted(
    session: Session, community: Community, request: InvitationsRequest
) -> TableReplies:
    """Sends a request to all trusted nodes that are online. Raises RemoteError if none accepts."""
    replies = await call_trusted(session, community, request, INVITATIONS_TIMEOUT_S)
    accepted = {node: reply for node, reply in replies.items() if not reply.HasField("refusal")}
    if not accepted:
        raise_refusal(next(iter(replies.values())))
    seats = Seats(community.community_id)
    for reply in accepted.values():
        seats.merge(reply.table)
    members = [peer for reply in accepted.values() for peer in reply.members]
    return TableReplies(list(accepted), seats, members)


async def tell_trusted(session: Session, community: Community, change: InvitationsRequest) -> None:
    """Makes a change that needs no majority, and warns if some trusted nodes have missed it."""
    told = await ask_trusted(session, community, change)
    if missing := len(community.trusted) - len(told.nodes):
        logger.warning(
            "%s did not answer, and will learn of this from the others",
            counted(missing, "trusted node"),
        )
