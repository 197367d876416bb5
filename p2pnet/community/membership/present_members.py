"""Gives the members of a public community seats, before it becomes private.

Every signer of that proposal does so first. So the trusted nodes have the seats by the time that
they enforce the decision, whichever signature completes it. Until then the seats change nothing.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Sequence

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.base.text import counted
from p2pnet.client.session import Session
from p2pnet.community.membership.seat_table import TableReplies, ask_trusted, tell_trusted
from p2pnet.community.membership.trusted_overview import ask_overview
from p2pnet.errors import UnreachableError
from p2pnet.records.community import Community
from p2pnet.records.invitations import SEATS_MAX, invitation_key, sign_invitation
from p2pnet.records.seats import ALL_SEATS_MAX, is_majority
from p2pnet.v1.gossip_pb2 import MemberRecord
from p2pnet.v1.invitations_pb2 import InvitationsRequest, InvitationTerms
from p2pnet.v1.orchestrator_pb2 import OverviewRequest

logger = logging.getLogger(__name__)

INVITATION_NAME = "members"  # they are numbered from the second on


async def seat_present_members(
    session: Session, governor: KeyPair, before: Community, after: Community
) -> None:
    """Seats the machines that the trusted nodes remember or credit, unless they are banned.

    Raises:
        RemoteError: too few trusted nodes answer.
    """
    if governor.peer_id not in before.governors:
        return  # the trusted nodes do not know a governor whom this proposal adds
    known = await ask_trusted(session, before, InvitationsRequest(list_members=True))
    if not is_majority(known.nodes, of=before.trusted):
        raise UnreachableError(
            f"the members of {before.name} cannot get seats, so nothing was signed: start more "
            "than half of its trusted nodes, and try again"
        )
    unseated = [
        peer
        for peer in await _members(session, before, known)
        if peer not in before.trusted
        and not known.seats.is_banned(peer, before)
        and not known.seats.has_seat(peer, after)
    ]
    seated = unseated[: known.seats.room(wall_ms())]
    if left_out := len(unseated) - len(seated):
        logger.warning(
            "a private community has up to %d seats, so %s will get none",
            ALL_SEATS_MAX, counted(left_out, "member"),
        )  # fmt: skip
    earlier = sum(entry.invitation.terms.for_members for entry in known.seats.entries.values())
    for number, start in enumerate(range(0, len(seated), SEATS_MAX), start=earlier + 1):
        name = INVITATION_NAME if number == 1 else f"{INVITATION_NAME}-{number}"
        request = _request(governor, before, name, seated[start : start + SEATS_MAX])
        await tell_trusted(session, before, request)


async def _members(session: Session, community: Community, known: TableReplies) -> list[str]:
    """Those with credits come first, so that a flood of new keys cannot take their seats."""
    overview = await ask_overview(session, known.nodes, OverviewRequest(all_credits=True))
    credited = [row.peer_id for row in sorted(overview.credits, key=lambda row: -row.samples)]
    records = (
        MemberRecord.FromString(row.member_record.payload) for row in await session.members()
    )
    joined = {record.peer_id: record.capabilities.community for record in records}
    ours = community.community_id
    found = dict.fromkeys((*credited, *known.members, *joined))
    return [peer for peer in found if joined.get(peer, ours) == ours]


def _request(
    governor: KeyPair, community: Community, name: str, machines: Sequence[str]
) -> InvitationsRequest:
    terms = InvitationTerms(
        community=community.community_id,
        public_key=invitation_key(secrets.token_hex()).public_key,  # only for its id
        name=name,
        seats=len(machines),
        expires_at_ms=wall_ms(),
        trusted=community.trusted,
        for_members=True,
    )
    return InvitationsRequest(add=sign_invitation(governor, terms).signed, machines=machines)
