"""Operations for a network's owner: changing access and cancelling."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.base.tasks import call_each
from p2pnet.client.networks import NetworkInfo, access_of, check_owner
from p2pnet.client.replicated_logs import QUERIED_MAX
from p2pnet.client.session import Session
from p2pnet.errors import UsageError
from p2pnet.graph.compiler import from_json
from p2pnet.hops.refusals import REASON_CHARS_MAX
from p2pnet.log.governed import governed, why_not_closed
from p2pnet.log.new_entries import new_access, new_cancellation
from p2pnet.log.timings import APPEND_TIMEOUT_S
from p2pnet.records.access import Access
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, vnode_pb2

RECLAIM_TIMEOUT_S = 5.0


async def change_access(
    session: Session,
    network: NetworkInfo,
    owner: KeyPair,
    given: Mapping[str, object],
    *,
    pardoned: Sequence[str] = (),
    revert_to: int | None = None,
    revoked: str = "",
) -> Access:
    """Signs new access terms and writes them to the network's log. Returns the resulting access.

    Without any change, it only reads the current access.

    Args:
        given: in the format of `access` in a spec. Uses that it omits stay unchanged.
        pardoned: quarantined hosts that may get VNodes again.
        revert_to: the step of an earlier commit to roll back to.
        revoked: a peer whose tickets are revoked.

    Raises:
        SpecError: the terms are invalid.
        UsageError: `owner` is not the network's owner, or the network is cancelled.
        RemoteError: there is no orchestrator, or the log cannot be written.
    """
    status = await session.status(network)
    access = access_of(status, from_json(status.graph)).changed(given)
    by = governed(status.access) if status.HasField("access") else None
    if by is not None and given:
        raise UsageError(
            f"the governors of {by.newest.name} control access to {network.name}: ask them with "
            "`p2pnet propose`"
        )
    if revoked:
        access = access.without_tickets(revoked, wall_ms())
    if given or pardoned or revert_to is not None or revoked:
        check_owner(network, owner, "change who may use it" if given else "do that")
        # Must be later than the previous terms, even if this machine's clock is behind.
        before = log_pb2.AccessTerms.FromString(status.access.payload).issued_at_ms
        at_ms = max(wall_ms(), before + 1)
        lists = () if by is None else by.lists
        terms = new_access(
            owner, network.network_id, access, at_ms, pardoned, revert_to, lists
        )  # fmt: skip
        await write_access(session, network, terms)
    return access


async def write_access(session: Session, network: NetworkInfo, terms: common_pb2.Signed) -> None:
    """Writes signed access terms to a network's log. Raises like `Session.ask`."""
    request = orchestrator_pb2.AccessRequest(terms=terms)
    await session.ask(network, request, timeout_s=APPEND_TIMEOUT_S)


async def cancel(session: Session, network: NetworkInfo, owner: KeyPair, reason: str = "") -> None:
    """Cancels a network permanently, and has members delete the states that only it needs.

    Raises:
        UsageError: `owner` is not the network's owner, the network is already cancelled, or the
            reason is too long.
        RemoteError: there is no orchestrator, or the log cannot be written.
    """
    if len(reason) > REASON_CHARS_MAX:
        raise UsageError(f"the reason is too long: use at most {REASON_CHARS_MAX} characters")
    check_owner(network, owner, "cancel it")
    status = await session.status(network)
    if status.HasField("access") and (why := why_not_closed(status.access, *network.lineage)):
        raise UsageError(f"{network.name} cannot be cancelled: {why}")
    request = orchestrator_pb2.CancelRequest(
        cancellation=new_cancellation(owner, network.network_id, reason, wall_ms())
    )
    await session.ask(network, request, timeout_s=APPEND_TIMEOUT_S)
    await reclaim(session, network.network_id)


async def reclaim(session: Session, network_id: str, first: Iterable[str] = ()) -> None:
    """Asks members to delete the states of a network that was cancelled or never placed.

    In a large swarm it asks only the peers in `first`, trusted nodes and the busiest members. The
    others, and those that are offline, garbage-collect the states later.
    """
    members = [record for record in await session.live_member_records() if record.grpc_targets]
    members.sort(key=lambda record: -record.capabilities.vnodes)
    first = (*first, *(await session.policy()).trusted)
    asked = dict.fromkeys((*first, *(record.peer_id for record in members)))
    request = vnode_pb2.ReclaimRequest(network_id=network_id)
    with suppress(TimeoutError):
        async with asyncio.timeout(RECLAIM_TIMEOUT_S):
            await call_each(session, [*asked][:QUERIED_MAX], request, RECLAIM_TIMEOUT_S)
