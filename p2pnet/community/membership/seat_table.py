"""Reads and changes the trusted nodes' table of invitations and bans, as a governor."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from p2pnet.base.keys import KeyPair
from p2pnet.base.tasks import call_each
from p2pnet.base.text import counted
from p2pnet.client.connection import online_trusted, raise_refusal
from p2pnet.client.session import Session
from p2pnet.community.membership import communities
from p2pnet.errors import UnreachableError, UsageError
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
    online = await online_trusted(session, community)
    replies = await call_each(session, online, request, INVITATIONS_TIMEOUT_S)
    accepted = {node: reply for node, reply in replies.items() if not reply.HasField("refusal")}
    if not accepted:
        raise_refusal(next(iter(replies.values()), None))
        raise UnreachableError(
            f"no trusted node of {community.name} answers about seats and bans: start them, and "
            "try again"
        )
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
