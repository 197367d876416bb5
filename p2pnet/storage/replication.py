"""Copies a new state to other peers before a commit references it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

from p2pnet.base.keys import short
from p2pnet.errors import RemoteError
from p2pnet.hops.peers import Peers
from p2pnet.storage import transfers
from p2pnet.v1 import common_pb2

logger = logging.getLogger(__name__)

# After the first remote copy, the others get LATE_S plus LATE_FACTOR times as long as it took.
LATE_S, LATE_FACTOR = 1.0, 3.0


async def replicate(
    swarm: Peers,
    data: bytes,
    digest: bytes,
    network_id: str,
    copy_to: Sequence[str],
    guard: common_pb2.Signed | None,
    *,
    has_delta: bool = False,
) -> list[str]:
    """Stores a state on the peers `copy_to`; returns those that have it.

    If this node `has_delta` for the state, they fetch it from here, and may need only the patch.
    """
    here = (swarm.keypair.peer_id,) if has_delta else ()
    copies: list[str] = []
    now, late = asyncio.get_running_loop().time, asyncio.timeout(None)
    began = now()

    async def copy(peer_id: str, holders: Sequence[str]) -> None:
        try:
            await swarm.put_blob(
                peer_id,
                data,
                network_id=network_id,
                timeout_s=transfers.transfer_s(len(data)),
                digest=digest,
                guard=guard,
                holders=holders,
            )
        except RemoteError as error:
            logger.info("peer %s did not store a copy of a state: %s", short(peer_id), error)
            return
        if not copies:  # do not hold up a commit for a suspended machine
            late.reschedule(now() + LATE_S + LATE_FACTOR * (now() - began))
        copies.append(peer_id)

    with suppress(TimeoutError):
        async with late:
            # A large state is uploaded only once: the other peers fetch it from the first.
            first = copy_to[: len(data) > transfers.CHUNK_BYTES]
            await asyncio.gather(*(copy(peer, here) for peer in first))
            await asyncio.gather(*(copy(peer, (*copies, *here)) for peer in copy_to[len(first) :]))
    return [peer for peer in copy_to if peer in copies]
