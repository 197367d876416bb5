"""Proposals that change a community's trusted nodes and governors."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from p2pnet.base.keys import KeyPair, peer_id_of
from p2pnet.client.session import Session
from p2pnet.community.charters import governed_networks
from p2pnet.community.charters.added_keys import directory_of, own_ids
from p2pnet.community.charters.appointments import Appointments, as_id
from p2pnet.community.charters.charter_actions import Governed
from p2pnet.community.migration.community_logs import networks_of
from p2pnet.community.migration.succession import manifest_of
from p2pnet.log.frozen import is_community_release
from p2pnet.records.charter import Changes
from p2pnet.records.member_keys import check_confirmed
from p2pnet.records.service import parse_public_key

logger = logging.getLogger(__name__)


async def appoint(
    session: Session,
    governor: KeyPair,
    state: Governed,
    wanted: Appointments,
    fingerprints: Sequence[str],
) -> Changes:
    """Returns the changes that a governor means.

    A removed governor's networks are listed, so that they remain the community's. They also end,
    and continue under another owner, since an owner may still train and revert them. Those that
    the governors have dropped stay behind.

    Raises:
        UsageError: see `Directory.changes` and `check_confirmed`.
    """
    if (community := state.community) is None:
        check_confirmed((), fingerprints)
        return Changes(
            add=tuple(map(parse_public_key, wanted.add_governors)),
            remove=tuple(map(parse_public_key, wanted.remove_governors)),
            trust=tuple(wanted.add_trusted),  # which a plain charter refuses
            distrust=tuple(wanted.remove_trusted),
        )
    directory = await directory_of(session, community)
    changes = directory.changes(wanted)
    gaining = directory.gaining(changes.trust, map(peer_id_of, changes.add), changes.names or {})
    typed = map(as_id, (*wanted.add_trusted, *wanted.add_governors))
    check_confirmed(gaining, fingerprints, (*await own_ids(session, governor), *typed))
    theirs = await _networks_to_move(session, state, changes.remove) if changes.remove else ()
    return replace(changes, networks=theirs, new_generation=bool(theirs))


async def _networks_to_move(
    session: Session, state: Governed, owners: Sequence[bytes]
) -> tuple[str, ...]:
    assert state.community is not None
    dropped, found = await governed_networks.dropped(session, state), []
    for log in await networks_of(session, state.community):
        if (manifest := manifest_of(log)).owner not in owners:
            continue
        is_listed = not {*log.lineage}.isdisjoint(state.current.networks)
        # A superseded release is listed only for a move, and is kept until it is pruned.
        if is_listed or dropped.isdisjoint(log.lineage) or is_community_release(manifest):
            found.append(log.network_id)
        else:
            logger.warning(
                "%s was dropped, so it does not move. It stays on the present trusted nodes' "
                "disks, unless its owner runs `p2pnet cancel` on it first", manifest.name,
            )  # fmt: skip
    return tuple(found)
