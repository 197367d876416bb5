"""Makes, lists and revokes a community's invitations, as a governor.

Results are what the commands print with `--json`. Needs no numpy, so it works in a light install.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.base.tasks import call_each
from p2pnet.bootstrap.link import INVITATION_SECRET_BYTES, parse_link
from p2pnet.client.connection import raise_refusal
from p2pnet.client.machine_names import machine_names
from p2pnet.client.session import Session
from p2pnet.client.swarm_invitation import invite_to_swarm
from p2pnet.community.charters import charters, governed_networks
from p2pnet.community.charters.charter_actions import Stage
from p2pnet.community.membership import communities
from p2pnet.community.membership.seat_table import (
    INVITATIONS_TIMEOUT_S,
    ask_trusted,
    governed_by,
    tell_trusted,
)
from p2pnet.errors import MalformedError, NotFoundError, UsageError, reraised
from p2pnet.node.community.exclusions import save_exclusion
from p2pnet.records.charter import Changes
from p2pnet.records.community import Community
from p2pnet.records.invitations import SEATS_MAX, invitation_in, invitation_key, sign_invitation
from p2pnet.records.seats import Entry, Seats
from p2pnet.v1.invitations_pb2 import ClaimSeatReply, Exclusion, InvitationsRequest, InvitationTerms
from p2pnet.v1.orchestrator_pb2 import StandingsRequest

CLASS_SEATS = 100  # of an invitation whose size nobody has chosen
INVITATION_VALID_S = 7 * 86400.0
INVITATION_VALID_S_MAX = 366 * 86400.0


async def admit(
    session: Session, user: Callable[[], KeyPair], dnsaddr: Sequence[str] = ()
) -> dict[str, Any]:
    """Returns a link that admits machines, as a plain `p2pnet invite --json` prints it.

    In a private community that is a new invitation for a class, which needs the `user`'s key.
    Raises like `create`.
    """
    if not dnsaddr and await session.community() is None:
        return await invite_to_swarm(session)
    community, _ = await communities.joined(session)
    if not community.is_private:
        return await communities.invite(session, dnsaddr)
    if (key := user()).peer_id not in community.governors:
        raise UsageError(
            f"{community.name} is private, so only its governors can let machines in: ask one for "
            "a link from `p2pnet invite`"
        )
    return await create(session, key, CLASS_SEATS, dnsaddr=dnsaddr)


async def create(
    session: Session,
    governor: KeyPair,
    machines: int,
    name: str = "",
    valid_s: float | None = None,
    dnsaddr: Sequence[str] = (),
    registered: bool = False,
) -> dict[str, Any]:
    """Makes an invitation. Returns what `p2pnet invite --machines N --json` prints.

    Raises:
        UsageError: a value is invalid, the name is in use, or the user is not a governor.
        RemoteError: too few trusted nodes answer, or the community has too many invitations.
    """
    community = await governed_by(session, governor)
    valid_s = INVITATION_VALID_S if valid_s is None else valid_s
    if not 1 <= valid_s <= INVITATION_VALID_S_MAX:
        raise UsageError("an invitation lasts from a second to a year: give for example --for 30d")
    if not 1 <= machines <= SEATS_MAX:
        raise UsageError(f"an invitation is for 1 to {SEATS_MAX} machines")
    plain = await communities.invite(session, dnsaddr)
    secret = secrets.token_hex(INVITATION_SECRET_BYTES)
    terms = InvitationTerms(
        community=community.community_id,
        public_key=invitation_key(secret).public_key,
        name=name,
        seats=machines,
        expires_at_ms=wall_ms() + math.ceil(valid_s * 1000),
        trusted=community.trusted,
        registered=registered,
    )
    with reraised(MalformedError, as_=UsageError):
        invitation = sign_invitation(governor, terms)
    known = await ask_trusted(session, community, InvitationsRequest())
    in_force = [entry for entry in known.seats.entries.values() if entry.is_in_force(community)]
    if any(entry.invitation.name == name for entry in in_force):
        raise UsageError(f"there is an invitation named {name!r} already: choose another --name")
    proposal = await _allow_sampling(session, governor, community) if registered else None
    request = InvitationsRequest(add=invitation.signed)
    raise_refusal(await session.call(known.nodes[0], request, timeout_s=INVITATIONS_TIMEOUT_S))
    with_own_standing = [entry for entry in in_force if not entry.invitation.terms.for_members]
    others = len(community.trusted) + sum(len(entry.machines) for entry in with_own_standing)
    if not community.is_private or with_own_standing != in_force:
        others += await _subnets_with_standing(session, known.nodes)
    return plain | {
        "link": parse_link(plain["link"]).with_secret(secret),
        "invitation": _row(Entry(invitation), community),
        "share": machines / (machines + others),
        "proposal": proposal,
    }


async def _allow_sampling(session: Session, governor: KeyPair, community: Community) -> str | None:
    """Proposes `sample_registered` if necessary. Returns the proposal's id while it is open."""
    if community.terms.sample_registered:
        return None
    charter_id = community.community_id
    state = await charters.find_charter(session, charter_id)
    if state.terms.community.sample_registered:  # the local node has yet to learn of it
        return None
    for proposal in charters.proposals_json(state):
        if proposal["changes"].keys() == {"sample_registered"}:
            return str(proposal["id"])
    changes = Changes(sample_registered=True)
    proposal = await charters.propose(session, governor, charter_id, changes)
    if proposal["stage"] != Stage.DECIDED:
        return str(proposal["id"])
    await governed_networks.apply_to_all(session, governor, charter_id)
    return None


async def _subnets_with_standing(session: Session, trusted: Sequence[str]) -> int:
    replies = await call_each(session, trusted, StandingsRequest(), INVITATIONS_TIMEOUT_S)
    entries = (entry for reply in replies.values() for entry in reply.entries)
    groups = {entry.ip_group for entry in entries if entry.peer_id and not entry.until_ms}
    return sum(not invitation_in(group) for group in groups)


async def list_all(session: Session, governor: KeyPair) -> list[dict[str, Any]]:
    """Returns what `p2pnet community invitations --json` prints. Raises like `create`."""
    community = await governed_by(session, governor)
    known = await ask_trusted(session, community, InvitationsRequest())
    names = await machine_names(session)
    alive = {record.peer_id for record in await session.live_member_records()}
    rows = []
    for entry in known.seats.entries.values():
        machines = [
            {
                "peer_id": peer,
                "name": names.get(peer, ""),
                "alive": peer in alive,
                "banned": known.seats.is_banned(peer, community),
            }
            for peer in sorted(entry.machines)
        ]
        rows.append(_row(entry, community) | {"machines": machines})
    return sorted(rows, key=lambda row: (row["name"], row["expires_at_ms"]))


async def revoke(session: Session, governor: KeyPair, data_dir: Path, name: str) -> dict[str, Any]:
    """Revokes an invitation by name or id. Returns what `p2pnet community revoke --json` prints.

    Raises:
        NotFoundError: there is no such invitation. See also `create`.
    """
    community = await governed_by(session, governor)
    entry = _find((await ask_trusted(session, community, InvitationsRequest())).seats, name)
    invitation = entry.invitation
    await tell_trusted(session, community, InvitationsRequest(revoke=invitation.invitation_id))
    exclusion = Exclusion(community=community.community_id, revoked=invitation.invitation_id)
    await asyncio.to_thread(save_exclusion, data_dir, governor, exclusion)
    return {
        "id": invitation.invitation_id,
        "name": invitation.name,
        "changed": not entry.is_revoked,
        "machines": sorted(entry.machines),
    }


def _find(seats: Seats, name: str) -> Entry:
    """A revoked invitation's name may have been given to a new one, which is then meant."""
    if name in seats.entries:
        return seats.entries[name]
    named = [entry for entry in seats.entries.values() if entry.invitation.name == name]
    if not named:
        raise NotFoundError(f"no invitation is named {name!r}: see `p2pnet community invitations`")
    current = [entry for entry in named if not entry.is_revoked]
    if len(current) > 1:
        ids = ", ".join(entry.invitation.invitation_id for entry in current)
        raise UsageError(f"several invitations are named {name!r}: use an id, one of {ids}")
    return (current or named)[0]


def _row(entry: Entry, community: Community) -> dict[str, Any]:
    invitation, outcome = entry.invitation, entry.outcome(community, wall_ms())
    is_open = outcome == ClaimSeatReply.UNDECIDED
    return {
        "id": invitation.invitation_id,
        "name": invitation.name,
        "governor": invitation.signer,
        "seats": invitation.terms.seats,
        "registered": invitation.terms.registered,
        "expires_at_ms": invitation.terms.expires_at_ms,
        "state": "open" if is_open else ClaimSeatReply.Outcome.Name(outcome).lower(),
    }
