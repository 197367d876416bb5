"""Stores VNode states on this node and on peers, and fetches them.

A state is stored locally and replicated to other PNodes before a commit references it. It is
fetched from the local disk or from any live holder. With `--state URL`, states go to that shared
store instead. A release's state may travel as a patch; see `p2pnet.storage.patches`.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import IO

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import sha256
from p2pnet.errors import NotFoundError, RefusedError, ResourceError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import NO_ACCESS, STATE_LOST
from p2pnet.net.rpc.methods import Method
from p2pnet.records.manifest import network_id_of
from p2pnet.storage import transfers
from p2pnet.storage.blob_downloads import BlobDownloads
from p2pnet.storage.blob_server import BlobServer
from p2pnet.storage.blob_store import BLOBS_BYTES_MAX, BlobStore, StateStore, open_state
from p2pnet.storage.community_networks import CommunityNetworks
from p2pnet.storage.garbage_collector import GarbageCollector
from p2pnet.storage.local_blobs import LocalBlobs, Ownership
from p2pnet.storage.replication import replicate
from p2pnet.storage.shard_store import ShardStore
from p2pnet.storage.state_finder import StateFinder, WantedState
from p2pnet.storage.transfers import BLOB_BYTES_MAX
from p2pnet.v1 import common_pb2

SHARED_MAX = 64
UNCHANGED_HOLDERS = 3  # for a state that successive commits reference


class BlobService:
    """This node's blob storage. Lives on the gRPC thread; worker threads do file I/O and hashing.

    Args:
        guards: a directory for the access restrictions of states.
        owners: a file that records which networks the blobs belong to.

    Attributes:
        local, shards: the blobs on this disk, and those of them that belong to datasets.
        networks: those of this node's community.
        finder, downloads: bring blobs onto this disk.
        server: answers other peers.
        reclaimer: once started, deletes the blobs of closed networks.
        last_trained: the network that has pinned blobs last; "" if none has since the start.
    """

    def __init__(
        self, store: BlobStore, swarm: Peers, guards: Path | None = None, owners: Path | None = None
    ) -> None:
        self._swarm = swarm
        self._shared: dict[str, StateStore] = {}  # shared state stores, by URL
        self._copying = asyncio.Lock()  # so that only one large state is in memory for that
        self.last_trained = ""
        self.local = local = LocalBlobs(store, swarm, guards)
        self.networks = CommunityNetworks(swarm)
        self.downloads = BlobDownloads(swarm)
        self.finder = StateFinder(local, self.downloads, swarm)
        self.shards = ShardStore(local, self.downloads, swarm)
        self.server = BlobServer(local, self.finder, self.shards, self.networks, swarm)
        self.reclaimer = GarbageCollector(swarm, local.retention, local.delete, owners)

    def services(self) -> dict[str, Mapping[str, Method]]:
        """The gRPC services."""
        return {"Blob": self.server.methods() | self.reclaimer.methods()}

    async def store(
        self,
        data: bytes,
        network_id: str,
        copy_to: Sequence[str],
        state_url: str,
        guard: common_pb2.Signed | None = None,
        digest: bytes = b"",
    ) -> common_pb2.BlobRef:
        """Stores a state locally and on the peers `copy_to`; the result lists its holders.

        `guard` is the network's manifest, if the network restricts `export`. `digest` may be given
        if the caller has just computed it.

        Raises:
            ResourceError: no peer could store it, or none of `copy_to` could.
        """
        digest = digest or await asyncio.to_thread(sha256, data)
        ref = common_pb2.BlobRef(digest=digest, size_bytes=len(data))
        if state_url:
            shared = self._shared.get(state_url) or open_state(state_url, BLOBS_BYTES_MAX)
            keep_latest(self._shared, state_url, shared, SHARED_MAX)
            await asyncio.to_thread(shared.put, data, digest.hex())
            return ref
        full: ResourceError | None = None
        try:
            await self.local.keep(data, digest, Ownership(network_id, guard))
            ref.holders.append(self._swarm.keypair.peer_id)
        except ResourceError as error:  # copies on peers suffice
            self.local.log_not_kept(error)
            full = error

        deltas = self.local.deltas
        has_delta = deltas is not None and deltas.has_delta(digest.hex())
        ref.holders.extend(
            await replicate(
                self._swarm, data, digest, network_id, copy_to, guard, has_delta=has_delta
            )
        )
        if not ref.holders:
            raise full or ResourceError("no peer stored the state")
        if copy_to and ref.holders == [self._swarm.keypair.peer_id]:
            raise ResourceError("no other peer stored a copy of the state")
        return ref

    async def keep_copies(
        self,
        ref: common_pb2.BlobRef,
        network_id: str,
        copy_to: Sequence[str],
        state_url: str,
        guard: common_pb2.Signed | None = None,
    ) -> common_pb2.BlobRef:
        """Re-replicates an unchanged state whose holders have failed.

        Returns the reference with its current holders. `guard` is as for `store`. Raises the errors
        of `fetch` and `store`.
        """
        me = self._swarm.keypair.peer_id
        alive = dict.fromkeys(m.peer_id for m in self._swarm.members() if m.alive)
        left = [holder for holder in ref.holders if holder in alive or holder == me]
        wanted = min(1 + len(copy_to), UNCHANGED_HOLDERS)
        if state_url or len(left) >= wanted:
            return ref
        others = [peer for peer in copy_to if peer not in left][: wanted - len({*left, me})]
        async with self._copying if ref.size_bytes > transfers.CHUNK_BYTES else nullcontext():
            data = await self.fetch(ref, network_id, state_url, guard)
            try:
                more = await self.store(data, network_id, others, state_url, guard)
            except ResourceError:
                if len(left) < 2:
                    raise
                return ref  # retried at the next snapshot
        holders = dict.fromkeys((*left, *more.holders))
        return common_pb2.BlobRef(digest=ref.digest, size_bytes=ref.size_bytes, holders=holders)

    async def fetch(
        self,
        ref: common_pb2.BlobRef,
        network_id: str,
        state_url: str,
        guard: common_pb2.Signed | None = None,
        uploader: str = "",
    ) -> bytes:
        """Reads a state from this disk, a holder or `state_url`, and verifies its digest.

        `guard` is as for `store`; for `uploader` see `Ownership`.

        Raises:
            RefusedError: STATE_LOST if the state is missing or damaged in the store at `state_url`,
                or on all holders that are still members; NO_ACCESS if this peer may not have it.
            UnreachableError: a peer that may have it does not answer.
            ResourceError: the store at `state_url` does not answer.
        """
        if state_url:
            shared = open_state(state_url, BLOB_BYTES_MAX)
            try:
                return await asyncio.to_thread(shared.get, ref.digest.hex())
            except NotFoundError as error:
                if not ref.holders:  # only submitted states also have holders
                    raise RefusedError(str(error), code=STATE_LOST) from error
        ownership = Ownership(network_id, guard, uploader)
        return await self.finder.find(WantedState(ref, ownership, returns_data=True))

    async def open(
        self, ref: common_pb2.BlobRef, network_id: str, guard: common_pb2.Signed | None = None
    ) -> IO[bytes]:
        """Like `fetch` from peers, but a blob that is on this disk is not read into memory."""
        if await self.adopt(ref, network_id):
            with suppress(NotFoundError, ResourceError):  # it is damaged or unreadable
                return await asyncio.to_thread(self.local.store.open, ref.digest.hex())
        return io.BytesIO(await self.fetch(ref, network_id, "", guard))

    def open_unverified(self, digest: bytes) -> IO[bytes]:
        """Opens a state after `hold`, in any thread; raises NotFoundError or ResourceError."""
        return self.local.store.open_unverified(digest.hex())

    async def adopt(self, ref: common_pb2.BlobRef, network_id: str) -> bool:
        """See `LocalBlobs.adopt`."""
        return await self.local.adopt(ref.digest, network_id)

    async def hold(
        self,
        ref: common_pb2.BlobRef,
        network_id: str,
        guard: common_pb2.Signed | None = None,
        uploader: str = "",
        bytes_max: int = 0,
        is_public: bool = False,
    ) -> None:
        """Like `fetch` from peers, but only to this disk: a large state is never in memory.

        With `bytes_max`, a larger blob counts as lost, even if it is on this disk. With
        `is_public`, a community's members may fetch its chunks meanwhile, in spite of a `guard`.
        """
        size_of = self.local.store.size_of
        if bytes_max and await asyncio.to_thread(size_of, ref.digest.hex()) > bytes_max:
            raise RefusedError(f"a blob has over {bytes_max} bytes, the limit", code=STATE_LOST)
        ownership = Ownership(network_id, guard, uploader)
        await self.finder.find(
            WantedState(ref, ownership, is_public=is_public, bytes_max=bytes_max)
        )

    async def prefetch(
        self,
        refs: Sequence[common_pb2.BlobRef],
        manifest: common_pb2.Signed,
        *,
        is_public: bool = False,
    ) -> tuple[bytes, ...]:
        """Fetches states that may be needed soon; returns the digests of those that are new here.

        They are stored as restricted, so the network's log decides who may fetch them from here.
        Prefetching stops early if this peer itself has no access until a claim names it.

        Raises the same errors as `fetch`; for `is_public` see `hold`.
        """
        new = []
        for ref in refs:
            is_new = not await self.local.has(ref.digest)
            try:
                await self.hold(ref, network_id_of(manifest), manifest, is_public=is_public)
            except RefusedError as error:
                if error.code == NO_ACCESS:
                    break
                raise
            if is_new:
                new.append(ref.digest)
        return tuple(new)

    async def release(self, digests: Sequence[bytes], network_id: str) -> None:
        """Deletes prefetched states of a network that was placed elsewhere."""
        for digest in digests:
            if self.local.retention.release(network_id, digest):
                await self.local.delete([digest])

    async def pin(
        self, network_id: str, digests: Iterable[bytes], spared: Collection[bytes] = ()
    ) -> None:
        """Replaces the set of a network's blobs that neither `Retain` nor eviction may delete.

        They need not be stored yet, and a restart empties the set. A blob that leaves it is deleted
        at once, unless another network needs it, or the last `Retain` has named it: keep a commit's
        states pinned until the `Retain` that follows the commit.
        """
        self.last_trained = network_id
        self.local.note_use(network_id)
        await self.local.delete(self.local.retention.pin(network_id, digests, spared))

    async def discard(self, owner: str) -> None:
        """Deletes a dataset's or network's blobs at once, except those that others need."""
        await self.local.delete(self.local.retention.forget([owner]))
