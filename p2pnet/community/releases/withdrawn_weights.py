"""Finds a community's networks that have learned withdrawn data, and deletes them."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, peer_id_of, short
from p2pnet.client.connection import with_timeout
from p2pnet.client.provenance import withdrawn_provenance
from p2pnet.client.releases import find_release
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import withdrawals
from p2pnet.community.charters import charters, governed_networks
from p2pnet.community.charters.charter_actions import SHORT, Governed, Stage
from p2pnet.community.migration.succession import age_of, manifest_of
from p2pnet.community.releases.release_datasets import delete_leftovers
from p2pnet.community.releases.release_list import read_logs
from p2pnet.errors import NotFoundError, P2PNetError, UsageError
from p2pnet.log.history import History
from p2pnet.log.provenance import has_learned, provenance_of
from p2pnet.records.charter import Changes, is_release
from p2pnet.records.community import Community
from p2pnet.records.proposals import version_id
from p2pnet.v1.data_pb2 import Withdrawal

logger = logging.getLogger(__name__)

BEYOND_REACH = "Backups, and copies that people have exported, cannot be deleted from here."
MEMBERS_FOLLOW = (
    "Members delete their copies when they are online. One that chats with such a release keeps it "
    "until it has downloaded the current one."
)
_WHY = "it has learned data that was withdrawn"


@dataclass(frozen=True, slots=True)
class Affected:
    """A network that has learned withdrawn data.

    Attributes:
        number: of the release that it is, if any.
        stays: why even its owner cannot delete it now; "" if it can.
    """

    log: History
    number: int | None
    is_current: bool
    stays: str = ""

    @property
    def name(self) -> str:
        return str(manifest_of(self.log).name)

    def to_json(self) -> dict[str, Any]:
        """A row of `p2pnet prune --withdrawn --json`."""
        return {"number": self.number, "name": self.name, "stays": self.stays or None}


async def find_affected(
    session: Session, community: Community, withdrawn: Sequence[Withdrawal]
) -> list[Affected]:
    """The networks whose weights still exist and have learned any of this data, oldest first."""
    if not withdrawn:
        return []
    logs = await read_logs(session)
    ours = [log for log in logs if manifest_of(log).community == community.community_id]
    continued = {each for log in ours for each in log.lineage[1:]}
    releases, found = await charters.find_releases(session, community.community_id), []
    for log in sorted(ours, key=age_of):
        has_ended = log.closing is not None or log.network_id in continued
        if log.manifest and not has_ended and has_learned(provenance_of(log), withdrawn):
            same = [each for each in releases if is_release(each.release, log.manifest)]
            number = same[0].number if same else None
            found.append(Affected(log, number, any(each.is_current for each in same)))
    return [replace(each, stays=_why_needed(community, each, found)) for each in found]


async def what_remains(session: Session, withdrawn: Sequence[Withdrawal]) -> dict[str, Any]:
    """The weights that have learned this data, as keys of `p2pnet data withdraw --json`."""
    if (community := await session.community()) is None:
        return {"releases": [], "networks": [], "current_release": None}
    try:
        found = await with_timeout(find_affected(session, community, withdrawn))
    except P2PNetError as error:
        logger.warning("cannot tell which weights have learned from it: %s", error)
        return {"releases": None, "networks": None, "current_release": None}
    titles = {each.number: f"{community.name}@v{each.number}" for each in found if each.number}
    current = next((each.number for each in found if each.is_current), None)
    return {
        "releases": [titles[number] for number in sorted(titles)],
        "networks": [each.name for each in found if not each.number],
        "current_release": titles[current] if current else None,
    }


def remains_lines(row: Mapping[str, Any], *, is_withdrawn: bool) -> Iterator[str]:
    """Puts a result of `what_remains` into words. Data that is only dropped leaves no record."""
    if row["releases"] is None and is_withdrawn:
        yield "Weights may have learned from it: `p2pnet prune --withdrawn` lists them."
    if not (names := [*(row["releases"] or ()), *(row["networks"] or ())]):
        return
    yield f"{', '.join(names)} learned from it."
    if not is_withdrawn:
        yield "`p2pnet prune` deletes a superseded release, and `p2pnet cancel` another network."
    elif current := row["current_release"]:
        yield (
            f"Members keep using {current} until the governors have trained and released a model "
            "without it. Then `p2pnet prune --withdrawn` deletes all these weights."
        )
    else:
        yield "These weights exist until a governor runs `p2pnet prune --withdrawn`."
    yield BEYOND_REACH


async def ids_to_drop(session: Session, state: Governed) -> list[str]:
    """The listed networks that a new release takes off the charter, so that they can be pruned."""
    community, release = state.community, state.release
    if community is None or release is None or not (withdrawn := await withdrawals(session)):
        return []
    current = await find_release(session, release, community)
    if current is None or await withdrawn_provenance(session, current) is None:
        return []
    found = await find_affected(session, community, withdrawn)
    return _listed(state, [each for each in found if not _why_ended(community, each)])


async def prune(
    session: Session, governor: KeyPair, state: Governed, names: Sequence[str], *, dry_run: bool
) -> list[dict[str, Any]]:
    """Deletes all affected networks, or those of these names; see `Client.prune`."""
    state.check_governor(governor)
    if (community := state.community) is None:
        raise UsageError(f"{state.current.name} is not a community, so nobody withdraws data")
    found = await find_affected(session, community, await withdrawals(session))
    if names:
        found = _named(community, found, names)
    listed = _listed(state, [each for each in found if not each.stays])
    proposal = "" if dry_run or not listed else await _drop(session, governor, state, listed)
    rows, cancelled = [], []
    for each in found:
        stays = each.stays or _why_not_owner(community, governor, each)
        if not stays and proposal and _listed(state, [each]):
            stays = f"run this again when enough governors have signed {proposal}, which drops it"
        if not (stays or dry_run):
            network = await session.find(each.log.network_id)
            await governed_networks.cancel(session, governor, network, _WHY)
            cancelled.append(network.network_id)
        rows.append(replace(each, stays=stays).to_json())
    if not dry_run:
        await delete_leftovers(session, governor, cancelled)
    return rows


def _named(community: Community, found: Sequence[Affected], names: Sequence[str]) -> list[Affected]:
    known = {each.name: each for each in found}
    known |= {f"v{each.number}": each for each in found if each.number}
    wanted = [name.removeprefix(f"{community.name}@") for name in names]
    if unknown := [name for name in wanted if name not in known]:
        raise NotFoundError(
            f"{unknown[0][:80]!r} is not among the weights that have learned withdrawn data: "
            "`p2pnet prune --withdrawn` lists them"
        )
    return [each for each in found if any(known[name] is each for name in wanted)]


def _why_needed(community: Community, affected: Affected, found: Sequence[Affected]) -> str:
    if affected.is_current:
        return "it is the current release, until one without that data is trained and released"
    release = community.release
    if release and release.of in affected.log.lineage and any(each.is_current for each in found):
        return "the current release was made from it"
    return _why_ended(community, affected)


def _why_ended(community: Community, affected: Affected) -> str:
    assert affected.log.manifest is not None
    if community.why_excluded(affected.log.manifest):
        return (
            "it was left behind by a handover: `p2pnet propose --host "
            f"{affected.log.network_id}` and `p2pnet charter migrate` bring it back within reach"
        )
    return community.why_ended(affected.log.manifest)


def _why_not_owner(community: Community, governor: KeyPair, affected: Affected) -> str:
    if (owner := peer_id_of(manifest_of(affected.log).owner)) == governor.peer_id:
        return ""
    return f"its owner {community.terms.names.get(owner) or short(owner)} must run this too"


def _listed(state: Governed, found: Sequence[Affected]) -> list[str]:
    return [name for each in found for name in each.log.lineage if name in state.current.networks]


async def _drop(session: Session, governor: KeyPair, state: Governed, ids: Sequence[str]) -> str:
    """Proposes to take networks off the charter. Returns the proposal's id; "" once decided."""
    for proposal in state.open_proposals(wall_ms()):
        if {*ids}.isdisjoint(proposal.networks):
            return version_id(proposal.payload)[:SHORT]
    changes, why = Changes(drop=tuple(ids)), "Delete weights that have learned withdrawn data"
    row = await charters.propose(session, governor, state.charter_id, changes, why=why)
    return "" if row["stage"] == Stage.DECIDED else str(row["id"])
