"""Checks that a governor has confirmed the keys that a community's proposal adds."""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.base.keys import KeyPair
from p2pnet.client.session import GONE, Session
from p2pnet.community.charters.appointments import Directory
from p2pnet.records.community import Community
from p2pnet.records.member_keys import check_confirmed
from p2pnet.records.service import Service
from p2pnet.v1.gossip_pb2 import MemberRecord


async def directory_of(session: Session, community: Community) -> Directory:
    """Returns the community's keys and names, as the local node knows them."""
    rows = [
        (MemberRecord.FromString(row.member_record.payload), row.state)
        for row in await session.members()
    ]
    alive = [member.peer_id for member, state in rows if state not in GONE]
    return Directory(community, (member for member, _ in rows), alive)


async def check_fingerprints(
    session: Session,
    governor: KeyPair,
    community: Community | None,
    proposal: Service,
    fingerprints: Sequence[str],
) -> None:
    """Raises like `check_confirmed`, for the keys that a community's proposal adds."""
    after, gaining = Community.of(proposal), []
    if community is not None and after is not None:
        directory = await directory_of(session, community)
        gaining = directory.gaining(after.trusted, after.governors, after.terms.names)
    check_confirmed(gaining, fingerprints, await own_ids(session, governor) if gaining else ())


async def own_ids(session: Session, governor: KeyPair) -> tuple[str, str]:
    """The keys that need no confirmation: the governor's, and the local node's."""
    return governor.peer_id, (await session.info()).peer_id
