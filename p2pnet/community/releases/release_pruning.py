"""Deletes superseded releases, and those that were proposed but never decided.

A release is deleted by cancelling its network, which only the governor who owns that can do.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, peer_id_of
from p2pnet.client import ownership
from p2pnet.client.connection import with_timeout
from p2pnet.client.networks import is_pinned
from p2pnet.client.releases import find_release
from p2pnet.client.replicated_logs import find_logs, read_replicated_logs
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.community.charters import governed_networks
from p2pnet.community.charters.charter_actions import Governed, Stage
from p2pnet.community.charters.charters import find_charter, find_releases
from p2pnet.community.migration.community_logs import look_up_latest
from p2pnet.community.migration.succession import manifest_of
from p2pnet.community.releases.release_datasets import delete_leftovers
from p2pnet.errors import NotFoundError, RemoteError, UsageError
from p2pnet.log.frozen import is_community_release
from p2pnet.log.governed import governed
from p2pnet.log.stored_networks import is_storable
from p2pnet.records.charter import LAPSE_MS
from p2pnet.records.manifest import community_of
from p2pnet.records.policy import SWARM_POLICY
from p2pnet.records.release_numbers import NumberedRelease, identity_of, number_in, select
from p2pnet.v1.records_pb2 import Manifest, Release

logger = logging.getLogger(__name__)


async def prune(
    session: Session, owner: KeyPair, charter_id: str, wanted: Sequence[str]
) -> list[dict[str, Any]]:
    """Deletes releases, given as `v3` or `NAME@v3`. Returns what `p2pnet prune --json` prints.

    Raises:
        UsageError, NotFoundError: one of them cannot be deleted. Then none is.
    """
    state = await find_charter(session, charter_id)
    state.check_governor(owner)
    name, releases = state.current.name, await find_releases(session, charter_id)
    chosen: dict[int, NetworkInfo] = {}
    for text in wanted:
        suffix = text.removeprefix(f"{name}@").removeprefix(f"{charter_id}@")
        if not number_in(suffix):
            raise UsageError(f"{text[:80]!r} is not the number of a release of {name}, such as v1")
        found = select(releases, name, suffix)
        chosen[found.number] = await _prunable(session, owner, state, found)
    for number, network in chosen.items():
        await governed_networks.cancel(session, owner, network, f"{name}@v{number} was pruned")
        await _warn_of_origin(session, releases, number)
    rows = [{"number": number, "name": network.name} for number, network in chosen.items()]
    undecided = [] if wanted else await _prune_undecided(session, owner, charter_id)
    await delete_leftovers(session, owner, [each.network_id for each in chosen.values()])
    return [*rows, *({"number": None, "name": each} for each in undecided)]


async def cancel(session: Session, owner: KeyPair, network: NetworkInfo, reason: str) -> None:
    """Cancels any network, as `p2pnet cancel`. A community's release takes its datasets along."""
    await governed_networks.cancel(session, owner, network, reason)
    if community_of(network.manifest) and is_pinned(network):
        await delete_leftovers(session, owner, [network.network_id])


async def check_not_pruned(
    session: Session, charter_id: str, trained: NetworkInfo, step: int
) -> None:
    """Raises UsageError if a commit was released before, and that release is gone."""
    earlier: list[NumberedRelease] = []
    with suppress(NotFoundError):
        earlier = await find_releases(session, charter_id)
    same = [
        each for each in earlier if each.release.of in trained.lineage and each.release.step == step
    ]
    if not same or same[-1].is_current:
        return
    try:
        await session.find(f"{charter_id}@v{same[-1].number}")
    except NotFoundError:
        raise UsageError(
            f"{trained.name} after step {step} was released as v{same[-1].number}, which is "
            "pruned: to release those weights again, give them a new name with --as NAME"
        ) from None


async def _warn_of_origin(
    session: Session, releases: Sequence[NumberedRelease], number: int
) -> None:
    """Says that a pruned release's weights still exist in the network that was trained."""
    origin = releases[number - 1].release.of
    if any(each.is_current and each.release.of == origin for each in releases):
        return
    with suppress(RemoteError):
        if (trained := await look_up_latest(session, origin)) is not None:
            logger.warning(
                "v%d was made from %s, whose weights stay until `p2pnet propose --drop %s` and "
                "`p2pnet cancel %s`", number, *[trained.name] * 3,
            )  # fmt: skip


async def prune_abandoned(session: Session, owner: KeyPair, state: Governed, new: Release) -> None:
    """Deletes a governor's undecided releases that are older than a proposal usually lasts.

    A failure is only reported, since the `new` release does not depend on it.
    """

    def is_abandoned(manifest: Manifest) -> bool:
        return manifest.name != new.name and manifest.created_at_ms + LAPSE_MS < wall_ms()

    if state.community is None:
        return
    try:
        names = await with_timeout(_prune_undecided(session, owner, state.charter_id, is_abandoned))
        if names:
            await with_timeout(delete_leftovers(session, owner))
    except (RemoteError, UsageError) as error:
        logger.warning("cannot look for abandoned releases (%s): run `p2pnet prune` later", error)
        return
    for name in names:
        logger.warning("%s was never released, and is deleted now", name)


async def _prunable(
    session: Session, owner: KeyPair, state: Governed, found: NumberedRelease
) -> NetworkInfo:
    last = state.current
    title = f"{last.name}@v{found.number}"
    if found.is_current:
        raise UsageError(f"{title} is the current release, so it cannot be pruned")
    if identity_of(found.release) in map(identity_of, _proposed(state, Stage.OPEN)):
        raise UsageError(f"an open proposal rolls back to {title}: see `p2pnet proposals`")
    network = await find_release(session, found.release, state.community or SWARM_POLICY)
    if network is None or await find_logs(session, network.network_id, closed=True):
        raise NotFoundError(f"{title} is pruned already, or no online peer has it")
    assert network.manifest is not None
    if network.manifest.public_key != owner.public_key:
        raise UsageError(
            f"only the governor who proposed or moved {title} can prune it: ask "
            f"{peer_id_of(network.manifest.public_key)}"
        )
    if listed := {*network.lineage} & {*last.networks}:
        raise UsageError(f"{last.name} lists {title}: first `p2pnet propose --drop {min(listed)}`")
    return network


async def _prune_undecided(
    session: Session,
    owner: KeyPair,
    charter_id: str,
    is_due: Callable[[Manifest], bool] = lambda manifest: True,
) -> list[str]:
    """Deletes a governor's releases in a community that nothing can decide; returns their names.

    An overtaken proposal is usually made again, so its release stays until it lapses.
    """
    state = await find_charter(session, charter_id)
    if (community := state.community) is None or (await session.info()).community != charter_id:
        return []
    last, decided = state.current, await find_releases(session, charter_id)
    needed = [*(each.release for each in decided), *_proposed(state, Stage.OPEN, Stage.OVERTAKEN)]
    names = {release.name for release in needed}

    def is_mine(manifest: Manifest) -> bool:
        return is_community_release(manifest) and manifest.owner == owner.public_key

    logs = await find_logs(session, details=True)
    others = {
        key: log for key, log in logs.items() if log.name not in names and is_mine(log.manifest)
    }
    pruned = []
    for log in await read_replicated_logs(session, others):
        manifest, by = manifest_of(log), governed(log.access)
        if not (is_mine(manifest) and is_due(manifest) and is_storable(community, log)):
            continue
        if by is not None and by.newest.version > last.version:
            continue  # this node has missed a decision, which may be about it
        if {*log.lineage} & {*last.networks}:
            continue
        network = await session.find(log.network_id)
        await ownership.cancel(session, network, owner, "the governors did not release it")
        pruned.append(manifest.name)
    return pruned


def _proposed(state: Governed, *stages: Stage) -> list[Release]:
    """The releases in the proposals that are in one of these stages."""
    found = (each for each in state.proposals if state.stage_of(each, wall_ms()) in stages)
    return [each.release for each in found if each.release is not None]
