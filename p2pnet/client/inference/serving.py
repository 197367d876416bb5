"""Recruits other peers to serve inference for a network from its latest commit.

Each peer grants a short lease, which the caller renews, so nothing is left behind if the caller
dies. Several callers that serve the same network choose the same peers.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from p2pnet.base.keys import sha256
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.networks import NetworkInfo
from p2pnet.client.release_checks import check_hosted
from p2pnet.client.session import Session
from p2pnet.errors import ForgedError, NotFoundError, RemoteError, UsageError
from p2pnet.v1 import common_pb2, gossip_pb2, pnode_pb2

SERVING_PEERS_MAX = 64
RENEW_EVERY_S = 5.0
LOAD_POLL_S = 0.5  # the polling interval while a peer loads the network
SERVING_LEASE_S = 20
SERVE_TIMEOUT_S = 10.0
AVOID_HOST_S = 30.0  # how long a peer is skipped after it refused or did not answer
ONLY_HOSTS = (
    "in a community only trusted nodes and hosts with a governor's credential answer others, and "
    "no more of them are idle: use --replicas N, or `p2pnet trust issue`"
)


@dataclass(frozen=True, slots=True)
class Serving:
    """The peers that serve a network, and the oldest committed step among them.

    If fewer peers serve than were requested, `refused` has one refusal's reason. `network` is the
    network's name.
    """

    peers: tuple[str, ...]
    step: int
    refused: str = ""
    network: str = ""


def choose(
    network_id: str, members: Sequence[gossip_pb2.MemberRecord], copies: int, avoid: Collection[str]
) -> list[str]:
    """Selects peers: first those that already serve the network, then idle ones.

    Args:
        copies: the number of peers; 0 for all idle ones.
        avoid: the network's own hosts, which serve it anyway, and peers that refused recently.
    """
    able = [m for m in members if m.peer_id not in avoid and (copies or not m.capabilities.vnodes)]
    able.sort(
        key=lambda member: (
            network_id not in member.capabilities.serving,
            member.capabilities.vnodes > 0,
            sha256(f"{network_id} {member.peer_id}".encode()),
        )
    )
    return [member.peer_id for member in able[: copies or SERVING_PEERS_MAX]]


async def serve(
    session: Session, network: NetworkInfo, copies: int = 0
) -> AsyncGenerator[Serving, None]:
    """Keeps a network served until the generator is closed, and yields each change.

    A charter's release is replaced when the charter makes a new one.

    Args:
        copies: the number of peers; 0 for all idle ones.

    Raises:
        UsageError: the owner has cancelled the network, or the local node has stopped.
        ForgedError: a release's weights differ from those that its governors signed.
    """
    await check_hosted(session, network)
    now = asyncio.get_running_loop().time
    asked: list[str] = []
    avoid: dict[str, float] = {}
    hosts: list[str] = []
    reported: Serving | None = None
    refused, recipients = "", Recipients(session, network.manifest)
    try:
        while True:
            if network.charter and (released := await _next_release(session, network)):
                await _release(session, network, asked)
                network, asked, hosts = released, [], []
                recipients = Recipients(session, network.manifest)
            with suppress(RemoteError):  # assume that the hosts have not changed
                hosts = [row.peer_id for row in await session.where_is(network)] or hosts
            avoid = {peer: until for peer, until in avoid.items() if until > now()}
            allowed = [
                record
                for record in await session.hosting_member_records()
                if await recipients.allow([record.peer_id])
            ]
            chosen = choose(network.network_id, allowed, copies, (*hosts, *avoid))
            await _release(session, network, [peer for peer in asked if peer not in chosen])
            asked = chosen
            replies = await asyncio.gather(
                *(ask_to_serve(session, network, peer) for peer in asked)
            )
            for peer, reply in zip(asked, replies, strict=True):
                if reply.HasField("refusal"):
                    if reply.refusal.code == common_pb2.REFUSAL_CODE_CLOSED:
                        raise UsageError(f"{network.name} is closed: {reply.refusal.detail}")
                    avoid[peer], refused = now() + AVOID_HOST_S, reply.refusal.detail
            ready = {
                peer: reply.step for peer, reply in zip(asked, replies, strict=True) if reply.ready
            }
            lacking = ONLY_HOSTS if recipients.are_restricted else ""
            state = Serving(
                tuple(sorted(ready)),
                min(ready.values(), default=0) if network.release is None else network.release.step,
                (refused or lacking) if len(ready) < max(1, copies) else "",
                network.name,
            )
            is_loading = len(ready) < len(asked)
            if state != reported and not (is_loading and not ready):
                yield state
                reported = state
            await asyncio.sleep(LOAD_POLL_S if is_loading else RENEW_EVERY_S)
    finally:
        await _release(session, network, asked)


async def _next_release(session: Session, network: NetworkInfo) -> NetworkInfo | None:
    """Returns the charter's newer release, verified, or None if none is known."""
    try:
        released = await session.find(network.charter)
        if released.network_id == network.network_id:
            return None
        await check_hosted(session, released)
    except ForgedError:
        raise
    except (RemoteError, NotFoundError):
        return None
    return released


async def ask_to_serve(
    session: Session,
    network: NetworkInfo,
    peer: str,
    lease_s: int = SERVING_LEASE_S,
    *,
    hold: bool = False,
) -> pnode_pb2.ServeReply:
    """Asks a peer to serve a network for `lease_s` seconds. 0 ends the lease.

    For `hold` see `ServeRequest`.
    """
    request = pnode_pb2.ServeRequest(
        manifest=network.manifest, lease_s=lease_s, log_replicas=network.log_replicas, hold=hold
    )
    try:
        return await session.call(peer, request, timeout_s=SERVE_TIMEOUT_S)
    except RemoteError as error:  # any member may be asked, so its failure is only a refusal
        refusal = common_pb2.Refusal(code=common_pb2.REFUSAL_CODE_FAILED, detail=str(error))
        return pnode_pb2.ServeReply(refusal=refusal)


async def _release(session: Session, network: NetworkInfo, peers: Sequence[str]) -> None:
    await asyncio.gather(*(ask_to_serve(session, network, peer, 0) for peer in peers))
