"""Lets a state travel as a delta: a patch for a base that the receiver has already.

A download tells a community's trusted node that it accepts a delta. If that node has one, it
describes it instead of sending data (`DeltaOffered`). The receiver then fetches and merges the
patch, or asks again for the whole state. So other blobs cost no further call. Only the digest of
the merged state decides whether a patch was right.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable

from p2pnet.base.keys import sha256
from p2pnet.errors import ForgedError, MalformedError, RefusedError, UnreachableError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import clip
from p2pnet.storage.transfers import (
    TRANSFER_TIMEOUT_S,
    DeltaOffered,
    Transfers,
    transfer_s,
    while_progressing,
)
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.vnode_pb2 import BlobChunk, BlobGetRequest
from p2pnet.wiring import Hook

PATCH_BYTES_MAX = 256 << 20  # a patch is held in memory

#: Returns a state, given its base and its patch; raises MalformedError.
APPLY_PATCH: Hook[Callable[[bytes, bytes], bytes]] = Hook("apply patch")


def apply_patch(base: bytes, patch: bytes) -> bytes:
    """Calls `APPLY_PATCH`, which is imported only now. Slow: call it in a thread."""
    return APPLY_PATCH.load()(base, patch)


def is_worth_sending(patch_bytes: int, state_bytes: int) -> bool:
    """Whether a patch of this size travels in place of its state."""
    return 0 < patch_bytes < min(state_bytes, PATCH_BYTES_MAX)


async def probe(
    swarm: Peers | Transfers, holder: str, ref: BlobRef, network_id: str = ""
) -> DeltaOffered | None:
    """Asks for a state without downloading it; returns the holder's offer of a delta, if any.

    Raises:
        RemoteError: the holder lacks the state, denies access to it, or does not answer.
    """
    request = BlobGetRequest(
        digest=ref.digest, network_id=network_id, offset=ref.size_bytes, accepts_delta=True
    )
    async with swarm.stream(holder, "Blob/Get", BlobChunk, timeout_s=TRANSFER_TIMEOUT_S) as stream:
        await stream.write(request)
        await stream.done_writing()
        first = await stream.read()
    if first is None:
        raise UnreachableError("the peer interrupted the transfer of a state")
    if first.HasField("refusal"):
        raise RefusedError(clip(first.refusal.detail), code=first.refusal.code)
    return DeltaOffered(holder, first.delta) if first.HasField("delta") else None


async def fetch_patch(
    swarm: Peers | Transfers, offer: DeltaOffered, ref: BlobRef, network_id: str = ""
) -> bytes:
    """Downloads the patch that was offered for the state `ref`; raises RemoteError."""
    if not is_worth_sending(offer.patch.size_bytes, ref.size_bytes):
        raise MalformedError("a peer offered a patch that is empty or too large")
    patch, failure = io.BytesIO(), ""
    for holder in while_progressing([offer.holder], patch):
        try:
            await swarm.download_blob(
                holder,
                offer.patch.digest,
                patch,
                network_id=network_id,
                timeout_s=transfer_s(offer.patch.size_bytes),
                bytes_max=offer.patch.size_bytes,
                patch_of=ref.digest,
            )
        except UnreachableError as error:
            failure = str(error)
        else:
            return patch.getvalue()
    raise UnreachableError(failure)


async def merge_for_client(
    client: Transfers, local_node: str, offer: DeltaOffered, ref: BlobRef
) -> bytes:
    """Merges a state from the base on a client's local node.

    Raises:
        RemoteError: that node lacks the base, or the patch is wrong or unavailable.
    """
    timeout_s = transfer_s(offer.base.size_bytes)
    base = await client.get_blob(local_node, offer.base.digest, timeout_s=timeout_s)
    patch = await fetch_patch(client, offer, ref)
    data = await asyncio.to_thread(apply_patch, base, patch)
    if await asyncio.to_thread(sha256, data) != ref.digest:
        raise ForgedError("a peer sent a patch that gives another state")
    return data
