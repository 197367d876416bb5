"""The blobs on this node's disk, each with its owners and its access restriction."""

from __future__ import annotations

import asyncio
import io
import logging
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO
from weakref import WeakValueDictionary

from p2pnet.base import clock
from p2pnet.base.core import keep_latest
from p2pnet.errors import ResourceError
from p2pnet.hops.peers import Peers
from p2pnet.storage.blob_access import BlobAccess
from p2pnet.storage.blob_store import BlobStore, NoRoomError
from p2pnet.storage.delta_store import DeltaStore
from p2pnet.storage.retention import BlobRetention
from p2pnet.storage.tracker import BLOBS_MAX
from p2pnet.v1 import common_pb2

logger = logging.getLogger(__name__)

WARN_EVERY_S = 600.0
USES_KEPT_MAX = 4096  # whose last use is remembered


@dataclass(frozen=True, slots=True)
class Ownership:
    """For whom a blob is stored.

    Attributes:
        owner: the id of a network, or if `is_shard` of a dataset.
        guard: the network's manifest, if the network restricts `export`.
        uploader: see `p2pnet.storage.retention.Owner`.
    """

    owner: str
    guard: common_pb2.Signed | None = None
    uploader: str = ""
    is_shard: bool = False


class LocalBlobs:
    """Writes and deletes blobs. Lives on the gRPC thread; worker threads do file I/O and hashing.

    Args:
        guards: a directory for the access restrictions.

    Attributes:
        deltas: the store, if it can keep deltas.
    """

    def __init__(self, store: BlobStore, swarm: Peers, guards: Path | None) -> None:
        self.store, self._swarm = store, swarm
        self.deltas = store if isinstance(store, DeltaStore) else None
        store.tidy()
        # File times are wall clock; everything else uses the node's clock.
        ago_s, found = clock.wall_ms() / 1000 - swarm.now(), store.written_at()
        self._written_at = {bytes.fromhex(digest): at - ago_s for digest, at in found.items()}
        self.retention = BlobRetention(self._written_at, swarm.now())
        self.access = BlobAccess(swarm, guards, found)
        self._used_at: dict[str, float] = {}  # by owner
        self._warn_again_at = -math.inf
        self._locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        self._chunk_digests: dict[bytes, list[bytes]] = {}
        self._hashing: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    async def has(self, digest: bytes) -> bool:
        return await asyncio.to_thread(self.store.has, digest.hex())

    async def room_bytes(self, without: Iterable[bytes]) -> int:
        """The room for blobs on this disk, if those with these digests were not there."""
        return await asyncio.to_thread(self.store.room_bytes, {each.hex() for each in without})

    async def chunk_digests(self, digest: bytes) -> list[bytes]:
        """The digests of a blob's chunks, which are cached. Raises NotFoundError."""
        async with self._hashing.setdefault(digest, asyncio.Lock()):
            found = self._chunk_digests.get(digest, [])
            found = found or await asyncio.to_thread(self.store.chunk_digests, digest.hex())
            keep_latest(self._chunk_digests, digest, found, BLOBS_MAX)
            return found

    def note_use(self, owner: str) -> None:
        """Records that a network or dataset uses one of its blobs now."""
        keep_latest(self._used_at, owner, self._swarm.now(), USES_KEPT_MAX)

    def last_uses(self) -> dict[str, float]:
        """When each network or dataset with blobs here last used one; at first, wrote one."""
        return {
            name: self._used_at[name]
            if name in self._used_at
            else max(self._written_at.get(digest, -math.inf) for digest in owner.digests)
            for name, owner in self.retention.owners().items()
        }

    async def adopt(self, digest: bytes, network_id: str) -> bool:
        """Whether a state is on this disk and the network may use it; it is then kept for it."""
        if not (self.access.is_for(digest, network_id) and await self.has(digest)):
            return False
        self.retention.adopt(network_id, digest)
        self.note_use(network_id)
        return True

    async def keep(
        self, data: bytes | IO[bytes], digest: bytes, ownership: Ownership, *, evict: bool = True
    ) -> None:
        """Stores a blob. With `evict`, the least needed ones go first if space is short.

        A blob that is already stored without restrictions stays public.
        """
        file = io.BytesIO(data) if isinstance(data, bytes) else data  # not a copy
        put = partial(self.store.put_received, file, digest.hex())
        await self.write(put, digest, ownership, evict=evict)

    async def write(
        self, put: Callable[[], None], digest: bytes, ownership: Ownership, *, evict: bool = True
    ) -> None:
        """Like `keep`, with a function that puts the blob into the store."""
        owner = ownership.owner
        while True:
            try:
                async with self._lock(digest):
                    await self._restrict(digest, ownership)
                    await asyncio.to_thread(put)
                    self._add_owner(digest, ownership)
                    self.note_use(owner)
                return
            except NoRoomError:
                old = self.retention.least_needed(self._swarm.now(), owner) if evict else None
                if old is None:
                    raise
                await self.delete([old])

    async def reuse(self, digest: bytes, ownership: Ownership) -> bool:
        """Like `keep`, with the copy on this disk; False if there is none. Checks no access."""
        is_on_disk = self.store.has if self.deltas is None else self.deltas.is_on_disk
        async with self._lock(digest):
            if not await asyncio.to_thread(is_on_disk, digest.hex()):
                return False
            await self._restrict(digest, ownership)
            if self.deltas is not None:
                await asyncio.to_thread(self.deltas.undrop, digest.hex())
            self._add_owner(digest, ownership)
            return await self.has(digest)  # a dropped one goes with its last delta

    async def reuse_if_public(self, digest: bytes, ownership: Ownership) -> bool:
        """Like `reuse`, but only for a blob without restrictions, which it stays."""
        async with self._lock(digest):
            if is_public := await self.has(digest) and not self.access.covers(digest):
                self._add_owner(digest, ownership)
            return is_public

    async def delete(self, digests: Sequence[bytes]) -> None:
        """Deletes blobs that `retention` has given up.

        It goes on if the caller is cancelled, as at a call's deadline: nothing else knows of them.
        """
        if digests:
            await asyncio.shield(self._delete(digests))

    async def _delete(self, digests: Sequence[bytes]) -> None:
        for digest in digests:
            async with self._lock(digest):
                if digest not in self.retention:  # another network may have stored it meanwhile
                    await asyncio.to_thread(self.store.drop, digest.hex())
                    await self.access.drop(digest)
                    self._chunk_digests.pop(digest, None)

    def log_not_kept(self, error: ResourceError) -> None:
        """Logs a warning at most every WARN_EVERY_S, and otherwise at level INFO."""
        now, level = self._swarm.now(), logging.INFO
        if now >= self._warn_again_at:
            self._warn_again_at, level = now + WARN_EVERY_S, logging.WARNING
        logger.log(level, "cannot store a state on this node: %s", error)

    def _lock(self, digest: bytes) -> asyncio.Lock:
        """The lock that stops one network from deleting a blob while another stores it."""
        return self._locks.setdefault(digest, asyncio.Lock())

    def _add_owner(self, digest: bytes, ownership: Ownership) -> None:
        self.retention.put(ownership.owner, digest, self._swarm.now(), ownership.uploader)

    async def _restrict(self, digest: bytes, ownership: Ownership) -> None:
        access, guard = self.access, ownership.guard
        if guard is None and not ownership.is_shard:
            await access.drop(digest)
        elif access.covers(digest) or not await self.has(digest):
            await (access.put_shard(digest) if guard is None else access.put(digest, guard))
