"""Downloads a node's blobs: in chunks from a community's members, or else from their holders."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import IO
from weakref import WeakValueDictionary

from p2pnet.base.keys import short
from p2pnet.errors import ForgedError, RefusedError, RemoteError, UnreachableError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import NO_ACCESS, STATE_LOST
from p2pnet.storage.chunk_download import ChunkDownload, is_shared
from p2pnet.storage.download_history import DownloadHistory
from p2pnet.storage.patches import probe
from p2pnet.storage.transfers import transfer_s, while_progressing
from p2pnet.v1 import common_pb2

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class DownloadRequest:
    """A blob to download, and the network that its holders are told it is for.

    Attributes:
        is_public: others may fetch its chunks meanwhile.
        is_unreadable: it may be on this disk, so it does not count as lost.
        bytes_max: as for `BlobService.hold`; such a blob is fetched only from its holders.
        accepts_delta: raise DeltaOffered if a trusted holder has one.
        dataset_id: if it is a shard, its dataset.
    """

    ref: common_pb2.BlobRef
    network_id: str
    is_public: bool = False
    is_unreadable: bool = False
    bytes_max: int = 0
    accepts_delta: bool = False
    dataset_id: str = ""


class BlobDownloads:
    """This node's downloads. Lives on the gRPC thread.

    Attributes:
        public: those in progress whose chunks other peers may fetch, by digest.
        is_paused: whether the node is paused. A volunteer then sends no chunks.
    """

    def __init__(self, swarm: Peers) -> None:
        self._swarm = swarm
        self.public: dict[bytes, ChunkDownload] = {}
        self.is_paused: Callable[[], bool] = lambda: False
        self.history = DownloadHistory()
        self._locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    def turn(self, ref: common_pb2.BlobRef) -> AbstractAsyncContextManager[None]:
        """Makes a second download of a blob in chunks wait for the first."""
        if not is_shared(ref, self._swarm.policy().trusted, self._swarm.keypair.peer_id):
            return nullcontext()
        return self._locks.setdefault(ref.digest, asyncio.Lock())

    @asynccontextmanager
    async def download(self, request: DownloadRequest, into: IO[bytes]) -> AsyncIterator[None]:
        """Completes and verifies a file. Raises as `BlobService.fetch`.

        The chunks of a public one can still be fetched within the `with` block.
        """
        ref = request.ref
        trusted, me = self._swarm.policy().trusted, self._swarm.keypair.peer_id
        if is_shared(ref, trusted, me) and not request.bytes_max:

            def serves() -> bool:
                return request.is_public and not self.is_paused()

            download = ChunkDownload(
                self._swarm, me, ref, request.network_id, trusted, self.history, serves
            )
            if request.is_public:
                self.public[ref.digest] = download
            try:
                if await download.run(into, accepts_delta=request.accepts_delta):
                    self._swarm.emit(
                        "downloaded",
                        digest=ref.digest.hex(),
                        trusted_bytes=download.received[True],
                        volunteer_bytes=download.received[False],
                    )
                    yield
                    return
            finally:
                self.public.pop(ref.digest, None)
                if download.file is not None:
                    download.file.detach()
        await self._from_holders(request, into)
        yield

    async def download_shard(
        self, ref: common_pb2.BlobRef, dataset_id: str, network_id: str, into: IO[bytes]
    ) -> None:
        """Like `download`, but only from the holders: other members do not pass shards on."""
        await self._from_holders(DownloadRequest(ref, network_id, dataset_id=dataset_id), into)

    async def is_permitted(self, ref: common_pb2.BlobRef, network_id: str) -> bool:
        """Whether a trusted holder would send this node a state for that network."""
        trusted, me = self._swarm.policy().trusted, self._swarm.keypair.peer_id
        alive = {member.peer_id for member in self._swarm.members() if member.alive}
        for holder in ref.holders:
            if holder != me and holder in trusted and holder in alive:
                with suppress(RemoteError):  # the download that follows reports it
                    await probe(self._swarm, holder, ref, network_id)
                    return True
        return False

    async def _from_holders(self, request: DownloadRequest, into: IO[bytes]) -> None:
        ref, what = request.ref, "a shard" if request.dataset_id else "a state"
        trusted, me = self._swarm.policy().trusted, self._swarm.keypair.peer_id
        unsure = {me} if request.is_unreadable else set()  # holders that may still have it
        denied: RemoteError | None = None
        here = dict.fromkeys(m.peer_id for m in self._swarm.members() if m.alive)
        for holder in while_progressing([peer for peer in ref.holders if peer != me], into):
            try:
                return await self._swarm.download_blob(
                    holder,
                    ref.digest,
                    into,
                    network_id=request.network_id,
                    dataset_id=request.dataset_id,
                    timeout_s=transfer_s(ref.size_bytes),
                    bytes_max=request.bytes_max,
                    accepts_delta=request.accepts_delta and holder in trusted,
                )
            except RemoteError as error:
                logger.info("cannot fetch %s from peer %s: %s", what, short(holder), error)
                if isinstance(error, RefusedError) and error.code == NO_ACCESS:
                    denied = error
                if holder in here and not _is_missing(error):
                    unsure.add(holder)
        if denied is not None:
            raise denied
        if unsure:
            raise UnreachableError(
                f"{what} cannot be fetched now: {len(unsure)} of the peers that may have it do "
                "not answer"
            )
        raise RefusedError(
            f"{what} is lost: none of the {len(ref.holders)} peers that held it still has it",
            code=STATE_LOST,
        )


def _is_missing(error: RemoteError) -> bool:
    """Whether an error shows that a peer no longer has a state."""
    lost = isinstance(error, RefusedError) and error.code == STATE_LOST
    return lost or isinstance(error, ForgedError)
