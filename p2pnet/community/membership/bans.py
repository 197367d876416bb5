"""Bans machines from a community, lifts their bans and lists them, as a governor.

Results are what `p2pnet community ban --json` prints.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, is_peer_id
from p2pnet.client.machine_names import machine_names
from p2pnet.client.session import Session
from p2pnet.client.signed_lists import revoked_by
from p2pnet.community.membership.seat_table import (
    ask_trusted,
    governed_by,
    tell_trusted,
)
from p2pnet.errors import UsageError
from p2pnet.node.community.exclusions import save_exclusion
from p2pnet.records.community import Community
from p2pnet.records.member_keys import NamedKey, resolve, user_of
from p2pnet.records.seats import Seats
from p2pnet.v1.gossip_pb2 import MemberRecord
from p2pnet.v1.invitations_pb2 import Ban, ClaimSeatReply, Exclusion, InvitationsRequest


async def list_all(session: Session, governor: KeyPair) -> list[dict[str, Any]]:
    """Lists the banned machines. Raises like `ban`."""
    community = await governed_by(session, governor)
    seats = (await ask_trusted(session, community, InvitationsRequest())).seats
    banned = (peer for peer in sorted(seats.bans) if seats.is_banned(peer, community))
    return [{"peer_id": peer, "name": seats.bans[peer].name} for peer in banned]


async def ban(
    session: Session, governor: KeyPair, data_dir: Path, machine: str, lift: bool = False
) -> dict[str, Any]:
    """Bans a machine, given by its name or a part of its id, or lifts its ban.

    Raises:
        UsageError: the user is not a governor, or the machine has a role that a ban does not end.
        NotFoundError: there is no such machine.
        RemoteError: no trusted node answers.
    """
    community = await governed_by(session, governor)
    seats = (await ask_trusted(session, community, InvitationsRequest())).seats
    records = [
        MemberRecord.FromString(row.member_record.payload) for row in await session.members()
    ]
    found = _find(machine, records, seats, await machine_names(session))
    peer = found.peer_id
    if not lift:
        record = next((each for each in records if each.peer_id == peer), MemberRecord())
        await _check_has_no_role(session, community, found, record)
    last = seats.bans.get(peer, Ban(lifted=True))
    if changed := last.lifted != lift:
        version = max(wall_ms(), last.version + 1)
        last = Ban(machine=peer, version=version, lifted=lift, name=found.name)
        await tell_trusted(session, community, InvitationsRequest(ban=last))
    if last.machine:
        exclusion = Exclusion(community=community.community_id, ban=last)
        await asyncio.to_thread(save_exclusion, data_dir, governor, exclusion)
    return {
        "peer_id": peer,
        "name": found.name,
        "banned": not lift,
        "changed": changed,
        "open_invitation": _open_invitation(seats, community, peer),
    }


def _find(
    text: str, records: Sequence[MemberRecord], seats: Seats, names: Mapping[str, str]
) -> NamedKey:
    """Finds a machine among the members, and among the absent ones that have a seat or a ban."""
    known = [record.peer_id for record in records]
    known += [peer for entry in seats.entries.values() for peer in sorted(entry.machines)]
    known += seats.bans
    if is_peer_id(text):
        known.append(text)
    named = []
    for peer in known:
        own_names = names.get(peer, ""), seats.bans.get(peer, Ban()).name
        named.append(NamedKey(peer, tuple(filter(None, own_names))))
    return resolve(text, named, "member")


async def _check_has_no_role(
    session: Session, community: Community, machine: NamedKey, record: MemberRecord
) -> None:
    peer, offer = machine.peer_id, record.capabilities
    if peer in community.trusted:
        raise UsageError(
            f"{machine} is a trusted node: first run `p2pnet propose --remove-trusted {peer}`"
        )
    for key in (peer, user_of(peer, offer.user)):
        if key in community.governors:
            raise UsageError(
                f"{machine} is a governor's: first run `p2pnet propose --remove-governor {key}`"
            )
    has_credential = community.may_compute(peer, offer.credentials, wall_ms())
    if has_credential and peer not in await revoked_by(session, community.governors):
        raise UsageError(
            f"{machine} has a credential, and sees prompts: first run `p2pnet trust revoke {peer}`"
        )


def _open_invitation(seats: Seats, community: Community, peer: str) -> str | None:
    """The name of a machine's invitation, if its owner could take another seat with a new key."""
    invitation = seats.invitation_of(peer, community)
    if invitation is None:
        return None
    outcome = seats.entries[invitation.invitation_id].outcome(community, wall_ms())
    return invitation.name if outcome == ClaimSeatReply.UNDECIDED else None
