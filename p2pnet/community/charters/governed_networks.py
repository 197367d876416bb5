"""Writes governors' decisions to the logs of their networks, where peers enforce them."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.client import ownership
from p2pnet.client.networks import check_owner
from p2pnet.client.replicated_logs import find_logs
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.community.charters.charter_actions import SHORT, Governed
from p2pnet.community.charters.charters import find_charter, versions_of
from p2pnet.errors import RemoteError, UnreachableError, UsageError
from p2pnet.log.frozen import is_community_release
from p2pnet.log.governed import (
    Delegation,
    forward_terms,
    governed,
    owner_signed_terms,
    why_not_closed,
)
from p2pnet.log.new_entries import new_access
from p2pnet.log.stored_networks import STORED, has_adapters, is_superseded
from p2pnet.records.access import OWNER, TRAIN, Access
from p2pnet.records.charter import access_of, differences
from p2pnet.records.policy import Policy, policy_of
from p2pnet.records.proposals import version_id
from p2pnet.records.service import Service, open_service, parse_signed
from p2pnet.v1 import common_pb2, log_pb2, records_pb2

logger = logging.getLogger(__name__)


async def apply(
    session: Session, user: KeyPair, network: NetworkInfo, charter_id: str
) -> Mapping[str, str | list[str]]:
    """Puts a network's access under a charter, or updates it. Returns the charter's access terms.

    The first call needs the network's owner, and is permanent. After that, anyone can forward later
    decisions.

    Raises:
        UsageError: `user` is not the network's owner, or the network is under another charter.
        RemoteError: there is no orchestrator, or the log cannot be written.
    """
    state = await find_charter(session, charter_id)
    last = state.current
    status = await session.status(network)
    if (by := governed(status.access)) is None:
        check_owner(network, user, "put it under a charter")
        before = log_pb2.AccessTerms.FromString(status.access.payload)
        access = replace(access_of(state.terms), revoked=tuple(sorted(before.revoked.items())))
        at_ms = max(wall_ms(), before.issued_at_ms + 1)
        signed = [last.signed.SerializeToString(deterministic=True)]
        terms = new_access(user, network.network_id, access, at_ms, charter=signed)
        await ownership.write_access(session, network, terms)
        return state.access
    decisions = await _decisions(session, state)
    if not _is_among(by, decisions):
        raise UsageError(
            f"{network.name} is permanently under another charter, {by.newest.name}: `p2pnet fork` "
            "makes a copy under a new one"
        )
    if by.newest.version < last.version:
        since = [version for version in reversed(decisions) if version.version > by.newest.version]
        needed = [version for version in since if version.before_id or version == last]
        known = [state.lists.of(version_id(version.payload))[0].signed for version in needed]
        data = [signed.SerializeToString(deterministic=True) for signed in known]
        owners = log_pb2.AccessTerms.FromString(owner_signed_terms(status.access).payload)
        # Of the lists forwarded before, the chain needs only those that changed the governors.
        earlier = by.lists[len(owners.charter) :]
        data = [*(each for each in earlier if open_service(parse_signed(each)).before_id), *data]
        await ownership.write_access(session, network, forward_terms(user, status.access, data))
    return state.access


async def cancel(session: Session, owner: KeyPair, network: NetworkInfo, reason: str) -> None:
    """Like `ownership.cancel`. A stored network may first have to learn that it was dropped."""
    check_owner(network, owner, "cancel it")
    access = (await session.status(network)).access
    if (by := governed(access)) is not None and why_not_closed(access, *network.lineage):
        await apply(session, owner, network, by.newest.service_id)
    await ownership.cancel(session, network, owner, reason)


async def dropped(session: Session, state: Governed) -> set[str]:
    """The ids that governors have taken off the charter's list, other than by a new release."""
    decisions, found = await _decisions(session, state), set[str]()
    for after, before in reversed([*pairwise(decisions)]):
        if after.release == before.release:
            found.update(before.networks)
        found.difference_update(after.networks)
    return found


async def apply_to_all(session: Session, user: KeyPair, charter_id: str) -> None:
    """Forwards the latest decision to all of a charter's networks; warns where that fails."""
    state = await find_charter(session, charter_id)
    last, restricts = state.current, state.terms.datasets or state.access != Access().shown()
    decisions = await _decisions(session, state)
    policy = policy_of(last)
    try:
        networks = await _candidates(session, decisions, await _unconcerned(session, decisions))
    except UnreachableError as error:
        logger.warning(
            "networks that the charter does not list may lack the decision (%s): run "
            "`p2pnet charter apply NETWORK --charter %s` for each", error, charter_id,
        )  # fmt: skip
        networks = await _candidates(session, decisions, {})
    for network in networks:
        how = f"`p2pnet charter apply {network.network_id} --charter {charter_id}`"
        try:
            by = governed((status := await session.status(network)).access)
            if by is not None and _is_among(by, decisions):
                if status.state != STORED or _concerns_stored(
                    by.newest, policy, network.manifest, has_adapters(status.graph)
                ):
                    await apply(session, user, network, charter_id)
            elif by is None and restricts and network.network_id in last.networks:
                logger.warning("%s ignores the charter until its owner runs %s", network.name, how)
        except (RemoteError, UsageError) as error:
            logger.warning("%s lacks the decision (%s): run %s", network.name, error, how)


async def _unconcerned(session: Session, decisions: Sequence[Service]) -> dict[str, bool] | None:
    """For each of a community's networks, whether the last decision can leave it alone.

    That holds for most earlier releases and adapters, whose logs are then not read.
    """
    policy = policy_of(decisions[0])
    if not policy.community_id or policy.community_id != (await session.info()).community:
        return None
    known = {sha256(decision.payload): decision for decision in decisions}
    changed = {*decisions[0].networks} ^ {*decisions[:2][-1].networks}
    found = {}
    for network_id, log in (await find_logs(session, details=True)).items():
        about = log.details
        has = None if about.is_training or network_id in changed else known.get(about.decision)
        found[network_id] = has is not None and not _concerns_stored(
            has, policy, about.manifest, about.has_adapters
        )
    return found


def _concerns_stored(
    known: Service, policy: Policy, manifest: common_pb2.Signed | None, is_adapter: bool
) -> bool:
    """Whether a stored network needs the decision of `policy`, for which it must be loaded."""
    if manifest is None or policy.charter is None:
        return True
    if not (is_adapter or is_superseded(policy, manifest)):
        return True
    unrelated = {"release", "networks", "release_key", "member_data_bytes"}
    # An adapter gets the mix with its next job. Governors may train on any data that they register.
    if is_adapter and policy.fixed_access.get(TRAIN) == OWNER:
        unrelated |= {"datasets", "weights"}
    if is_community_release(records_pb2.Manifest.FromString(manifest.payload)):
        unrelated |= {"datasets", "weights", "check", "verifiers", "sample_registered"}
    return not differences(known.payload, policy.charter.payload).keys() <= unrelated


async def under(session: Session, charter_id: str) -> list[NetworkInfo]:
    """Returns the networks that are under a charter, omitting those that do not answer."""
    decisions = await _decisions(session, await find_charter(session, charter_id))
    found = []
    for network in await _candidates(session, decisions):
        try:
            by = governed((await session.status(network)).access)
        except (RemoteError, UsageError) as error:
            logger.warning("network %s does not answer: %s", network.name, error)
            continue
        if by is not None and _is_among(by, decisions):
            found.append(network)
    return found


async def _candidates(
    session: Session, decisions: Sequence[Service], is_skipped: Mapping[str, bool] | None = None
) -> list[NetworkInfo]:
    """Returns the networks that the last two decisions list, and all that governors submitted.

    A charter does not list a network that was submitted under it until that network is released.

    Args:
        is_skipped: has all networks by id, if they are known.
    """
    listed = [network_id for decision in decisions[:2] for network_id in decision.networks]
    owners = {key for decision in decisions for key in decision.owners}
    if is_skipped is None:
        is_skipped = {str(row["network_id"]): False for row in await session.networks()}
    found = []
    for network_id in dict.fromkeys((*listed, *is_skipped)):
        if is_skipped.get(network_id):
            continue
        try:
            network = await session.look_up(network_id)
        except RemoteError as error:
            logger.warning("network %s cannot be found: %s", network_id[:SHORT], error)
            continue
        if network is None or network.manifest is None:
            continue
        if network_id in listed or network.manifest.public_key in owners:
            found.append(network)
    return found


async def _decisions(session: Session, state: Governed) -> list[Service]:
    """Returns a charter's own versions, newest first, without those from before a fork."""
    found = []
    for decision in await versions_of(session, state):
        found.append(decision)
        if decision.charter is not None and decision.charter.HasField("origin"):
            break
    return found


def _is_among(by: Delegation, decisions: Sequence[Service]) -> bool:
    """Whether a network's governors are, or were, those of these decisions."""
    known = {by.begun_as, by.newest.service_id}
    return any(
        decision.service_id in known or decision.before_id in known for decision in decisions
    )
