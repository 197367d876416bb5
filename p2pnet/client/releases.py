"""Resolves the name by which a user means a model: to a release, or else to a network."""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import suppress
from dataclasses import replace

from p2pnet.client.connection import Connection
from p2pnet.client.inference.held_release import held_model
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.network_lookup import check_not_ended, list_networks, look_up, records_of
from p2pnet.client.networks import NetworkInfo
from p2pnet.client.replicated_logs import ReplicatedLog, find_logs, read_replicated_log
from p2pnet.client.signed_lists import find as find_lists
from p2pnet.client.signed_lists import released
from p2pnet.errors import NotFoundError, RemoteError, UnreachableError
from p2pnet.records.charter import is_release
from p2pnet.records.manifest import is_network_id
from p2pnet.records.policy import Policy, policy_of
from p2pnet.records.release_numbers import identity_of, number_in
from p2pnet.records.service import Service
from p2pnet.v1 import records_pb2

logger = logging.getLogger(__name__)

COMMUNITIES_ASKED = 4


async def find(connection: Connection, name: str) -> NetworkInfo:
    """Finds a network by name or id, or a release by its charter's id or its community's name.

    Those mean the current release, or with @vNUMBER or @STEP that one. The id of a network that has
    moved to other trusted nodes means its successor.

    Raises:
        NotFoundError: there is no such network, or the release was pruned.
        UsageError: several networks have that name, or several releases that step.
        UnreachableError: no trusted node of the community is up.
    """
    policy = await connection.policy()
    if named := policy.release_named(name):
        return await _held_or_found(connection, policy, named)
    found = await look_up(connection, name)
    # A charter comes before names, since anybody can name a network after its id.
    if (found is None or found.network_id != name) and (
        decided := await released(connection, name)
    ):
        found = await _running(connection, *decided)
    if not policy.community_id:
        await _check_namesakes(connection, name, found)
    elif found is None and is_network_id(name):
        found = await _successor(connection, name)
    if found is None:
        await check_not_ended(connection, name)
        model, _, step = name.rpartition("@")
        if (step.isdecimal() or number_in(step)) and model and not is_network_id(model):
            raise NotFoundError(
                f"{'@' + step if number_in(step) else '--step'} chooses a release, so name the "
                "model by its community's name or its charter's id"
            )
        # DHT keys are exact names, so try only a few likely spellings.
        for near in dict.fromkeys((name.strip(), name.lower(), name.capitalize())):
            if near != name and await records_of(connection, near):
                raise NotFoundError(
                    f"there is no network {name!r} in this swarm, but one named {near!r}"
                )
        advice = "submit one with `p2pnet submit SPEC`"
        if policy.release is not None:
            advice = f"use {policy.name!r} for the community's latest release"
        raise NotFoundError(
            f"there is no network {name!r} in this swarm: check the name, or {advice}"
        )
    return found


async def _successor(connection: Connection, network_id: str) -> NetworkInfo | None:
    """Finds the network that continues an ended one, whose id a charter may still have."""
    ended = await look_up(connection, network_id, ended=True)
    found = None if ended is None else await look_up(connection, ended.name)
    return found if found is not None and network_id in found.lineage else None


async def _running(
    connection: Connection, charter: Service, release: records_pb2.Release, named: str
) -> NetworkInfo | None:
    """Finds the network of a release, given the results of `released`."""
    found = await find_release(connection, release, policy_of(charter))
    assert charter.charter is not None
    if identity_of(release) != identity_of(charter.charter.release):
        await _check_not_pruned(connection, charter, release, named, found)
    return None if found is None else replace(found, charter=named, release=release)


async def _check_not_pruned(
    connection: Connection,
    charter: Service,
    release: records_pb2.Release,
    named: str,
    found: NetworkInfo | None,
) -> None:
    """Raises NotFoundError if a superseded release is gone. Its DHT records may outlive it."""
    title = f"{charter.name}@{named.partition('@')[2]}"
    network_id = release.network_id if found is None else found.network_id
    for log in (await find_logs(connection, release.name, closed=True)).values():
        if log.network_id == network_id or (found is None and await _was(connection, log, release)):
            raise NotFoundError(
                f"{title} was pruned, so its weights are deleted: `p2pnet releases` lists the "
                "releases that are kept"
            )
    if found is None and (policy := await connection.policy()).community_id:
        await Recipients(connection, policy).check_any_is_up()
        await check_not_ended(connection, release.name)
        raise NotFoundError(
            f"{title} was pruned, or none of the online trusted nodes has it: `p2pnet releases` "
            "lists the releases that are kept"
        )


async def _was(connection: Connection, log: ReplicatedLog, release: records_pb2.Release) -> bool:
    manifest = (await read_replicated_log(connection, log)).manifest
    return manifest is not None and is_release(release, manifest)


async def _held_or_found(connection: Connection, policy: Policy, named: str) -> NetworkInfo:
    """Like `_community_release`, but the release that the user's node holds is always found."""
    release = policy.release
    held = None if release is None else await held_model(connection)
    if not (release and held and held.manifest and policy.runs_release(held.manifest, release)):
        return await _community_release(connection, policy, named)
    held = replace(held, charter=policy.community_id, release=release)
    try:
        if named == policy.community_id:
            await Recipients(connection, policy).check_any_is_up()
        found = await _community_release(connection, policy, named)
    except RemoteError:
        if named == policy.community_id:
            found = held
        elif (decided := await released(connection, named)) and decided[1] == held.release:
            found = replace(held, charter=decided[2])
        else:
            raise
    is_held = found.network_id == held.network_id
    return replace(found, held_graph=held.held_graph) if is_held else found


async def _community_release(connection: Connection, policy: Policy, named: str) -> NetworkInfo:
    """Finds a release of the user's community; see `released`. Errors say what to do instead."""
    policy.check_found()
    try:
        decided = await released(connection, named)
    except NotFoundError:
        if policy.release is not None:
            raise
        names = ", ".join(str(row["name"]) for row in await list_networks(connection))
        advice = f"use {names}" if names else "a governor can add a model with `p2pnet import`"
        raise NotFoundError(
            f"{policy.name} means its community's latest release, and there is none yet: until "
            f"the governors decide on `p2pnet propose --release STEP`, {advice}"
        ) from None
    if decided is None or (found := await _running(connection, *decided)) is None:
        raise UnreachableError(
            f"the release of {policy.name} is not running on its trusted nodes: try again in a "
            "minute; if they were changed, a governor must run `p2pnet charter migrate`"
        )
    return found


async def _check_namesakes(connection: Connection, name: str, found: NetworkInfo | None) -> None:
    """Tells a user outside any community that members belong to one with this name.

    The name cannot mean that community's release: only a link or an id authenticates a charter.
    """
    joined = Counter(m.capabilities.community for m in await connection.live_member_records())
    for charter_id, _ in joined.most_common(COMMUNITIES_ASKED):
        charter = None
        with suppress(RemoteError):
            if is_network_id(charter_id):
                charter = (await find_lists(connection, charter_id)).newest(charter_id).service
        if charter is None or charter.name != name.partition("@")[0]:
            continue
        advice = f"for the release of the community {charter.name}, give its link as --bootstrap"
        if found is None:
            raise NotFoundError(f"there is no network {name!r} in this swarm: {advice}")
        logger.warning("%s is a network that anybody may have submitted: %s", name, advice)
        return


async def find_release(
    connection: Connection, release: records_pb2.Release, policy: Policy
) -> NetworkInfo | None:
    """Finds the network of a release. In a community, its id changes with the trusted nodes."""
    if not policy.trusted:
        return await look_up(connection, release.network_id)

    def runs_it(info: NetworkInfo) -> bool:
        return info.manifest is not None and policy.runs_release(info.manifest, release)

    if recorded := list(filter(runs_it, await records_of(connection, release.name))):
        return max(recorded, key=lambda info: (info.network_id, info.term))
    found = await look_up(connection, release.name)  # it may have no orchestrator at present
    return found if found is not None and runs_it(found) else None
