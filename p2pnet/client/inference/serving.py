"""Has other peers answer inference for a network with its last commit, while somebody wants that.

Each peer promises it for a short time only, so nothing is left behind if the caller dies. Several
callers may want the same network: they choose the same peers.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Sequence
from dataclasses import dataclass

from p2pnet.base.keys import sha256
from p2pnet.client.networks import NetworkInfo
from p2pnet.client.release_checks import check_hosted
from p2pnet.client.session import Session
from p2pnet.errors import ForgedError, NotFoundError, RemoteError, UsageError
from p2pnet.v1 import common_pb2, pnode_pb2

COPIES_MAX = 64
EVERY_S = 5.0
LOADING_S = 0.5  # while a peer loads the network
LEASE_S = 20
CALL_TIMEOUT_S = 10.0
AVOID_S = 30.0  # after a refusal or no answer


@dataclass(frozen=True, slots=True)
class Volunteer:
    """A live peer that hosts VNodes, by its advert."""

    peer_id: str
    is_idle: bool
    serves: bool  # this network, now


@dataclass(frozen=True, slots=True)
class Serving:
    """The peers that answer for a network, and the step of the oldest commit they answer with.

    `refused` says why one of the others does not, if fewer answer than are wanted; `network` is its
    name.
    """

    peers: tuple[str, ...]
    step: int
    refused: str = ""
    network: str = ""


def choose(
    network_id: str, volunteers: Sequence[Volunteer], copies: int, avoid: Collection[str]
) -> list[str]:
    """The peers to ask: those that serve the network already first, then idle ones.

    Args:
        copies: how many; 0: all idle ones.
        avoid: the network's own hosts, which answer anyway, and peers that refused lately.
    """
    able = [one for one in volunteers if one.peer_id not in avoid and (copies or one.is_idle)]
    able.sort(
        key=lambda one: (
            not one.serves,
            not one.is_idle,
            sha256(f"{network_id} {one.peer_id}".encode()),
        )
    )
    return [one.peer_id for one in able[: copies or COPIES_MAX]]


async def serve(
    session: Session, network: NetworkInfo, copies: int = 0
) -> AsyncGenerator[Serving, None]:
    """Keeps a network served until it is closed; yields each change.

    What a charter has released is replaced by its next release.

    Args:
        copies: how many peers; 0: all idle ones.

    Raises:
        UsageError: the network's owner has closed it, or the local node has stopped.
        ForgedError: a release has other weights than its governors signed.
    """
    await check_hosted(session, network)
    now = asyncio.get_running_loop().time
    asked: list[str] = []
    avoid: dict[str, float] = {}
    own: list[str] = []
    said: Serving | None = None
    refused = ""
    try:
        while True:
            if network.charter and (released := await _next_release(session, network)):
                await _release(session, network, asked)
                network, asked, own = released, [], []
            try:
                own = [row.peer_id for row in await session.where_is(network)] or own
            except RemoteError:
                pass  # the hosts are as before, as far as we know
            avoid = {peer: until for peer, until in avoid.items() if until > now()}
            volunteers = [
                Volunteer(
                    member_record.peer_id,
                    is_idle=not member_record.capabilities.vnodes,
                    serves=network.network_id in member_record.capabilities.serving,
                )
                for member_record in await session.hosting_member_records()
            ]
            chosen = choose(network.network_id, volunteers, copies, (*own, *avoid))
            await _release(session, network, [peer for peer in asked if peer not in chosen])
            asked = chosen
            replies = await asyncio.gather(
                *(ask_to_serve(session, network, peer) for peer in asked)
            )
            for peer, reply in zip(asked, replies, strict=True):
                if reply.HasField("refusal"):
                    if reply.refusal.code == common_pb2.REFUSAL_CODE_CLOSED:
                        raise UsageError(f"{network.name} is closed: {reply.refusal.detail}")
                    avoid[peer], refused = now() + AVOID_S, reply.refusal.detail
            ready = {
                peer: reply.step for peer, reply in zip(asked, replies, strict=True) if reply.ready
            }
            state = Serving(
                tuple(sorted(ready)),
                min(ready.values(), default=0) if network.release is None else network.release.step,
                refused if len(ready) < max(1, copies) else "",
                network.name,
            )
            loads = len(ready) < len(asked)
            if state != said and not (loads and not ready):
                yield state
                said = state
            await asyncio.sleep(LOADING_S if loads else EVERY_S)
    finally:
        await _release(session, network, asked)


async def _next_release(session: Session, network: NetworkInfo) -> NetworkInfo | None:
    """What the network's charter has released since, verified; None: nothing, as far as known."""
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
    session: Session, network: NetworkInfo, peer: str, lease_s: int = LEASE_S
) -> pnode_pb2.ServeReply:
    """Has a peer answer for a network so long; 0: no longer."""
    request = pnode_pb2.ServeRequest(
        manifest=network.manifest, lease_s=lease_s, keepers=network.log_replicas
    )
    try:
        return await session.call(peer, request, timeout_s=CALL_TIMEOUT_S)
    except RemoteError as error:  # gone, or of an earlier version
        no = common_pb2.Refusal(code=common_pb2.REFUSAL_CODE_FAILED, detail=str(error))
        return pnode_pb2.ServeReply(refusal=no)


async def _release(session: Session, network: NetworkInfo, peers: Sequence[str]) -> None:
    await asyncio.gather(*(ask_to_serve(session, network, peer, 0) for peer in peers))
