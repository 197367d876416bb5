"""Stores and fetches the shards of datasets, as blobs that only a dataset's readers may get."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress

from p2pnet.errors import NotFoundError, RefusedError, RemoteError, ResourceError
from p2pnet.graph.swarm_defaults import is_public_swarm
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BAD_REQUEST, STATE_LOST
from p2pnet.net.rpc.methods import Caller
from p2pnet.storage import transfers
from p2pnet.storage.blob_downloads import BlobDownloads
from p2pnet.storage.local_blobs import LocalBlobs, Ownership
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.vnode_pb2 import BlobChunk, BlobGetRequest


class ShardStore:
    """The shards on this node. Lives on the gRPC thread.

    Attributes:
        check_reader: raises RefusedError unless the caller may read the dataset that a request
            names; if unset, nobody may.
    """

    def __init__(self, local: LocalBlobs, downloads: BlobDownloads, swarm: Peers) -> None:
        self._local, self._downloads, self._swarm = local, downloads, swarm
        self.check_reader: Callable[[BlobGetRequest, Caller], Awaitable[None]] | None = None

    async def check(self, request: BlobGetRequest, caller: Caller) -> None:
        """Raises RefusedError unless a shard may be sent to the caller."""
        if self.check_reader is None or not self._local.access.may_be_shard(request.digest):
            raise RefusedError("this peer does not hold that dataset", code=STATE_LOST)
        await self.check_reader(request, caller)

    async def receive(
        self, dataset_id: str, first: BlobChunk, rest: AsyncIterator[BlobChunk], *, evict: bool
    ) -> None:
        """Stores an uploaded shard. Raises as `transfers.receive`; for `evict` see `keep_all`."""
        with self._local.store.receiving(first.size_bytes) as file:
            if not await transfers.receive(first, rest, file):
                raise RefusedError("a shard has no data", code=BAD_REQUEST)
            await self._local.keep(file, first.digest, _of(dataset_id), evict=evict)

    async def add(self, dataset_id: str, shard: bytes, digest: bytes) -> None:
        """Stores a shard that this node has made. Raises ResourceError."""
        await self._local.keep(shard, digest, _of(dataset_id))

    def recall(self, dataset_id: str, digests: Sequence[bytes]) -> None:
        """Restricts the shards of a dataset that was stored before this node's start."""
        for digest in digests:
            if digest in self._local.retention:
                self._local.retention.adopt(dataset_id, digest)
                self._local.access.recall_shard(digest)

    async def fetch(self, ref: BlobRef, dataset_id: str, network_id: str = "") -> bytes:
        """Gets a shard that a job of this network needs, and caches it.

        Raises as `BlobService.fetch`.
        """
        local = self._local
        local.note_use(dataset_id)
        if await self._has(dataset_id, ref.digest):
            local.retention.adopt(dataset_id, ref.digest)
            with suppress(NotFoundError, ResourceError):  # it is damaged or unreadable
                return await asyncio.to_thread(local.store.get, ref.digest.hex())
        data = io.BytesIO()
        await self._downloads.download_shard(ref, dataset_id, network_id, data)
        try:
            await local.keep(data, ref.digest, _of(dataset_id))
        except ResourceError as error:
            local.log_not_kept(error)
        return data.getvalue()

    async def keep_all(
        self,
        dataset_id: str,
        digests: Sequence[bytes],
        holders: Sequence[str],
        *,
        evict: bool = True,
        network_id: str = "",
    ) -> None:
        """Retains a dataset's shards, and fetches missing ones from `holders`.

        Its other blobs are released, though recently written ones are not deleted at once. Without
        `evict`, no other blob is deleted to make room. `network_id` is as for `fetch`.

        Raises:
            NotFoundError: no holder has one of them.
            ResourceError: there is no space.
        """
        local = self._local
        for digest in digests:
            if await self._has(dataset_id, digest):
                continue
            data, size_bytes = io.BytesIO(), transfers.CHUNK_BYTES  # sets only the timeout
            ref = BlobRef(digest=digest, size_bytes=size_bytes, holders=holders)
            try:
                await self._downloads.download_shard(ref, dataset_id, network_id, data)
            except RemoteError as error:
                raise NotFoundError(
                    "a shard of the dataset is missing on all its holders"
                ) from error
            await local.keep(data, digest, _of(dataset_id), evict=evict)
        await local.delete(local.retention.retain(dataset_id, digests, self._swarm.now()))

    async def _has(self, dataset_id: str, digest: bytes) -> bool:
        """Whether a blob on this disk may serve as a shard of a dataset.

        Anybody can sign a descriptor with the digests of other people's data. So in a public swarm,
        a shard must have arrived for this very dataset. Trusted nodes demand an upload anyway.
        """
        is_its_own = dataset_id in self._local.retention.owners_of(digest)
        if is_public_swarm(self._swarm.policy()) and not is_its_own:
            return False
        return self._local.access.may_be_shard(digest) and await self._local.has(digest)


def _of(dataset_id: str) -> Ownership:
    return Ownership(dataset_id, is_shard=True)
