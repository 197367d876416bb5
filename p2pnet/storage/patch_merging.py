"""Stores a state that arrives as a patch, by merging it into a base on this node's disk."""

from __future__ import annotations

import asyncio
from functools import partial
from weakref import WeakValueDictionary

from p2pnet.base.progress_shell import timeouts_paused
from p2pnet.errors import NotFoundError
from p2pnet.hops.peers import Peers
from p2pnet.storage.delta_store import DeltaStore, StoredDelta
from p2pnet.storage.local_blobs import LocalBlobs, Ownership
from p2pnet.storage.patches import fetch_patch
from p2pnet.storage.transfers import DeltaOffered
from p2pnet.v1.common_pb2 import BlobRef


class PatchMerger:
    """Merges patches; see `p2pnet.storage.patches`. Lives on the gRPC thread."""

    def __init__(self, local: LocalBlobs, deltas: DeltaStore, swarm: Peers) -> None:
        self._local, self._deltas, self._swarm = local, deltas, swarm
        self._merging = asyncio.Lock()  # so that only one large state is in memory
        self._fetching: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    @property
    def can_merge(self) -> bool:
        return self._deltas.apply is not None

    async def has_base(self, digest: bytes) -> bool:
        """Whether a blob is on this disk, even if only as the base of others."""
        return await asyncio.to_thread(self._deltas.is_on_disk, digest.hex())

    async def fetch(self, offer: DeltaOffered, ref: BlobRef, ownership: Ownership) -> None:
        """Stores a state by its patch; raises P2PNetError if it must be downloaded whole.

        The base may be any network's: the holder would have sent the whole state too.
        """
        if not await self.has_base(offer.base.digest):
            raise NotFoundError("its base is not on this disk")
        async with self._fetching.setdefault(ref.digest, asyncio.Lock()):
            if await self._local.adopt(ref.digest, ownership.owner):  # another download was faster
                return
            patch = await fetch_patch(self._swarm, offer, ref, ownership.owner)
            await self.merge(StoredDelta(offer.base.digest.hex(), patch), ref.digest, ownership)

    async def merge(self, delta: StoredDelta, digest: bytes, ownership: Ownership) -> None:
        """Merges, verifies and stores a state. Raises as `DeltaStore.merged` and `put`."""
        with timeouts_paused():  # no bytes arrive meanwhile
            async with self._merging:
                data = await asyncio.to_thread(self._deltas.merged, digest.hex(), delta)
                put = partial(self._deltas.put_merged, data, digest.hex(), delta)
                await self._local.write(put, digest, ownership)
        self._swarm.emit(
            "downloaded",
            digest=digest.hex(),
            trusted_bytes=len(delta.patch),
            volunteer_bytes=0,
            base=delta.base,
        )
