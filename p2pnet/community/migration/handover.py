"""Copies a community's seats, bans, withdrawals and members' data from its former trusted nodes.

The charter names none of these, so only a former node can say what there is. Its word counts until
a governor has finished the move, which the trusted nodes record in their table of seats.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import product

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, peer_id_of, short
from p2pnet.client.connection import raise_refusal
from p2pnet.client.session import Session
from p2pnet.client.signed_lists import revoke, revoked_by
from p2pnet.community.membership.seat_table import ask_trusted, tell_trusted
from p2pnet.errors import RemoteError, UsageError
from p2pnet.records.charter import REVOKED_HOSTS_MAX, Changes
from p2pnet.records.community import Community
from p2pnet.records.community_history import CommunityHistory
from p2pnet.records.seats import Seats
from p2pnet.v1.data_pb2 import DropDatasetRequest
from p2pnet.v1.invitations_pb2 import ClaimSeatReply, InvitationsRequest

logger = logging.getLogger(__name__)

COPY_WITHDRAWALS_S = 60.0


async def warn_before_handover(
    session: Session, signer: str, before: Community, after: Community
) -> None:
    """Tells a signer what becomes of seats and bans, and keeps a resigned governor's in force."""
    removed = {*before.governors} - {*after.governors}
    if signer not in before.governors or not (removed or before.resigned):
        return
    try:
        # This also makes the nodes record a resignation, which the next charter no longer shows.
        seats = (await ask_trusted(session, before, InvitationsRequest())).seats
    except RemoteError as error:  # which must not keep a stolen key in office
        logger.warning("a removed governor's invitations may end, and cannot be read: %s", error)
        return
    for entry in seats.entries.values():
        if entry.invitation.signer not in removed or not entry.is_in_force(before):
            continue
        fate = "ends with all its seats, unless that governor proposes the removal"
        if entry.is_in_force(after):
            fate = "keeps its seats, until `p2pnet community revoke` ends it"
        logger.warning("the removed governor's invitation %s %s", entry.invitation.name, fate)


async def with_revocations(session: Session, community: Community, changes: Changes) -> Changes:
    """Adds the revocations of the governors whom a change removes, as far as the charter has room.

    It never fails, since nothing must keep a stolen key in office.
    """
    removed = [key for key in map(peer_id_of, changes.remove) if key in community.governors]
    if not removed:
        return changes
    try:
        hosts = await revoked_by(session, removed) - community.revoked_by_former
    except RemoteError:  # `keep_revocations` tries again, and warns
        return changes
    room = REVOKED_HOSTS_MAX - len(community.revoked_by_former)
    return replace(changes, revoked=tuple(sorted(hosts)[:room]))


async def keep_revocations(
    session: Session, signer: KeyPair, before: Community, after: Community
) -> None:
    """Adds removed governors' revocations that the proposal lacks to the signer's own list.

    Otherwise a remaining governor's credential would let them see prompts again. A failure is only
    logged, since it must not keep a stolen key in office.
    """
    staying = [key for key in before.governors if key in after.governors]
    removed = [key for key in before.governors if key not in staying]
    if not (staying and removed):
        return
    try:
        hosts = await revoked_by(session, removed) - await revoked_by(session, staying)
    except RemoteError as error:
        logger.warning("a removed governor's revocations lapse, and cannot be read now: %s", error)
        return
    if not (hosts := hosts - after.revoked_by_former):
        return
    shown = ", ".join(sorted(hosts))
    if signer.peer_id in staying:
        with suppress(RemoteError, UsageError):
            await revoke(session, signer, hosts)
            logger.warning("you have taken over the removed governor's revocation of %s", shown)
            return
    logger.warning(
        "a removed governor's revocations lapse, so these hosts may see prompts again if they "
        "have another governor's credential: %s. To prevent that, a remaining governor must "
        "run `p2pnet trust revoke PEER` for each", shown,
    )  # fmt: skip


class Handover:
    """One attempt of a governor. `online` are the live nodes that are or were trusted."""

    def __init__(
        self,
        session: Session,
        community: Community,
        history: CommunityHistory,
        online: Sequence[str],
    ) -> None:
        self._session, self._community, self._history = session, community, history
        self._online = online
        self._trusted = [peer for peer in online if peer in community.trusted]

    async def copy_withdrawals(self) -> list[str]:
        """Like `copy`. It comes before any dataset is copied, so that none of these returns."""
        if not self._community.generation:
            return []
        try:
            since = (await self._ask(InvitationsRequest())).generation
            for generation, nodes in self._history.trusted_by_generation().items():
                if since <= generation < self._community.generation:
                    sources = self._reliable([peer for peer in nodes if peer in self._online])
                    for source, peer in product(sources, self._trusted):
                        request = DropDatasetRequest(copy_from=source)
                        raise_refusal(
                            await self._session.call(peer, request, timeout_s=COPY_WITHDRAWALS_S)
                        )
        except RemoteError as error:
            return [f"the list of withdrawn data ({error})"]
        return []

    async def copy(self, reached: int) -> list[str]:
        """Copies from each generation since the last finished move; describes what is missing.

        Args:
            reached: an earlier generation to which networks have moved. Nodes of those before it
                may be offline, since a stored table of seats may lack the end of a move.
        """
        if not self._community.generation:
            return []
        missing = []
        try:
            seats = await self._ask(InvitationsRequest())
            for generation, nodes in self._history.trusted_by_generation().items():
                if not seats.generation <= generation < self._community.generation:
                    continue
                if online := [peer for peer in nodes if peer in self._online]:
                    missing += await self._copy_datasets(online)
                    seats = await self._copy_seats(online)
                elif generation >= reached:
                    names = " or ".join(map(self._history.name_of, nodes))
                    missing.append(f"all networks, data, seats and bans (start {names})")
        except RemoteError as error:
            return [*missing, f"the seats and bans ({error})"]
        self._warn_of_closed(seats)
        return missing

    async def finish(self) -> None:
        """Ends the move, and with it the former nodes' access to a private community."""
        if self._community.generation:
            moved = InvitationsRequest(moved_to=self._community.generation)
            await tell_trusted(self._session, self._community, moved)

    async def _ask(self, request: InvitationsRequest) -> Seats:
        return (await ask_trusted(self._session, self._community, request)).seats

    def _reliable(self, nodes: Sequence[str]) -> Sequence[str]:
        """A removed node could have changed its tables since, so it counts only if none remains."""
        return [peer for peer in nodes if peer in self._trusted] or nodes

    async def _copy_seats(self, nodes: Sequence[str]) -> Seats:
        for peer in self._reliable(nodes):
            await self._ask(InvitationsRequest(copy_from=peer))
        return await self._ask(InvitationsRequest())

    async def _copy_datasets(self, nodes: Sequence[str]) -> list[str]:
        """Copies what the charter does not accept, within the limit for members' datasets."""
        from p2pnet.client.datasets import held_for_community  # numpy, which a light install lacks
        from p2pnet.community.migration.dataset_copies import copy_dataset

        session, missing = self._session, []
        held, statuses = await held_for_community(session, nodes)
        if statuses is None:
            return [f"the datasets of {', '.join(map(short, sorted(nodes)))} (no answer)"]
        for dataset, holders in held.values():
            if not self._community.accepts(dataset):
                is_inherited = self._history.has_resigned(peer_id_of(dataset.about.owner))
                why = await copy_dataset(
                    session, dataset, holders, self._trusted, is_contribution=not is_inherited
                )
                missing += [why] if why else []
        return missing

    def _warn_of_closed(self, seats: Seats) -> None:
        for entry in seats.entries.values():
            if entry.outcome(self._community, wall_ms()) == ClaimSeatReply.CLOSED:
                logger.warning(
                    "the machines of the invitation %s keep their seats, but further ones need a "
                    "new link from `p2pnet invite --machines N`", entry.invitation.name,
                )  # fmt: skip
