"""Gets a state in the cheapest way: from this disk, by a patch, or by a download."""

from __future__ import annotations

import asyncio
import io
import logging
from dataclasses import dataclass, replace
from typing import IO

from p2pnet.errors import MalformedError, NotFoundError, P2PNetError, ResourceError
from p2pnet.hops.peers import Peers
from p2pnet.storage.blob_downloads import BlobDownloads, DownloadRequest
from p2pnet.storage.delta_store import CHAIN_MAX
from p2pnet.storage.local_blobs import LocalBlobs, Ownership
from p2pnet.storage.patch_merging import PatchMerger
from p2pnet.storage.transfers import DeltaOffered, content_of
from p2pnet.v1.common_pb2 import BlobRef

logger = logging.getLogger(__name__)

_ANONYMOUS = "0" * 32  # a network id that no manifest has, and so no restricted state


@dataclass(frozen=True, slots=True)
class WantedState:
    """A state that this node needs.

    Attributes:
        returns_data: it is needed in memory, and not only on the disk.
        is_public, bytes_max: as for `BlobService.hold`.
        is_anonymous: its holders are not told which network it is for.
        start_digest_of: the digests of the chain of states whose merges wait for this one.
    """

    ref: BlobRef
    ownership: Ownership
    returns_data: bool = False
    is_public: bool = False
    bytes_max: int = 0
    is_anonymous: bool = False
    start_digest_of: tuple[bytes, ...] = ()


class StateFinder:
    """Brings states onto this disk. Lives on the gRPC thread; raises as `BlobService.fetch`.

    Attributes:
        merger: None if the store cannot keep deltas.
    """

    def __init__(self, local: LocalBlobs, downloads: BlobDownloads, swarm: Peers) -> None:
        self._local, self.downloads, self._swarm = local, downloads, swarm
        self.merger = None if local.deltas is None else PatchMerger(local, local.deltas, swarm)

    async def find(self, wanted: WantedState) -> bytes:
        """Verifies or fetches a state, and stores it. Returns b"" unless it `returns_data`."""
        local, ref = self._local, wanted.ref
        request = DownloadRequest(
            ref,
            _ANONYMOUS if wanted.is_anonymous else wanted.ownership.owner,
            is_public=wanted.is_public or wanted.ownership.guard is None,
            bytes_max=wanted.bytes_max,
        )
        local.note_use(wanted.ownership.owner)
        async with self.downloads.turn(ref):
            try:
                return await self._from_disk(wanted)
            except NotFoundError:
                pass
            except ResourceError as error:
                logger.warning("cannot read a state from this disk: %s", error)
                request = replace(request, is_unreadable=True)
            try:
                with local.store.receiving(ref.size_bytes, ref.digest.hex()) as file:
                    return await self._merge_or_download(wanted, request, file)
            except ResourceError as error:  # the disk filled up during the download
                if wanted.returns_data:
                    return await self._download(wanted, request, io.BytesIO())
                local.log_not_kept(error)
                return b""

    async def hold_for_caller(self, ref: BlobRef, network_id: str, uploader: str = "") -> None:
        """Stores a state without a guard, because another peer has asked for that.

        That peer could then fetch the state from here. So this node must not use its own right to
        a restricted one: in a swarm, it does not tell the holders which network the state is for.
        """
        ownership = Ownership(network_id, uploader=uploader)
        await self.find(WantedState(ref, ownership, is_anonymous=not self._swarm.policy().trusted))

    async def _from_disk(self, wanted: WantedState) -> bytes:
        local, digest, network_id = self._local, wanted.ref.digest, wanted.ownership.owner
        is_withheld = not wanted.bytes_max and self._is_withheld(digest, network_id)
        if is_withheld and await self.downloads.is_permitted(wanted.ref, network_id):
            await local.reuse(digest, wanted.ownership)
        if not local.access.is_for(digest, network_id):
            raise NotFoundError("the state is not here for this network")
        local.retention.adopt(network_id, digest)
        return await asyncio.to_thread(self._read, wanted)

    def _is_withheld(self, digest: bytes, network_id: str) -> bool:
        """Whether a state is here only for other networks, or only as the base of deltas."""
        deltas = self._local.deltas
        is_dropped = deltas is not None and deltas.is_dropped(digest.hex())
        return is_dropped or not self._local.access.is_for(digest, network_id)

    def _read(self, wanted: WantedState) -> bytes:
        """Verifies the copy on this disk. Call it in a thread."""
        store, digest = self._local.store, wanted.ref.digest.hex()
        if wanted.returns_data:
            return store.get(digest)
        store.open(digest).close()
        return b""

    async def _merge_or_download(
        self, wanted: WantedState, request: DownloadRequest, into: IO[bytes]
    ) -> bytes:
        merger, needs_whole = self.merger, wanted.bytes_max or request.is_unreadable
        if merger is not None and merger.can_merge and not needs_whole:
            try:
                return await self._download(wanted, replace(request, accepts_delta=True), into)
            except DeltaOffered as offer:
                try:
                    return await self._merge(wanted, offer, merger)
                except P2PNetError as error:
                    logger.info("a state is downloaded whole instead of merged: %s", error)
        return await self._download(wanted, request, into)

    async def _merge(self, wanted: WantedState, offer: DeltaOffered, merger: PatchMerger) -> bytes:
        chain = (*wanted.start_digest_of, wanted.ref.digest)
        if offer.base.digest in chain or len(chain) > CHAIN_MAX:
            raise MalformedError("a peer offered a chain of deltas that is too long")
        is_trusted = self._swarm.keypair.peer_id in self._swarm.policy().trusted
        if is_trusted and not await merger.has_base(offer.base.digest):
            # It needs the base anyway, which other releases share.
            await self.find(WantedState(offer.base, wanted.ownership, start_digest_of=chain))
        await merger.fetch(offer, wanted.ref, wanted.ownership)
        return await asyncio.to_thread(self._read, wanted) if wanted.returns_data else b""

    async def _download(
        self, wanted: WantedState, request: DownloadRequest, into: IO[bytes]
    ) -> bytes:
        async with self.downloads.download(request, into):
            try:
                await self._local.keep(into, wanted.ref.digest, wanted.ownership)
            except ResourceError as error:  # a full disk does not stop the VNode
                self._local.log_not_kept(error)
        return await content_of(into) if wanted.returns_data else b""
