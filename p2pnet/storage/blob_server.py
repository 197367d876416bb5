"""Sends blobs to peers: whole, as patches, or in chunks, also while they are still arriving."""

from __future__ import annotations

import asyncio
import io
import random
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import IO
from weakref import WeakValueDictionary

from p2pnet.base.core import add_count, keep_latest
from p2pnet.base.keys import sha256
from p2pnet.errors import LocalError, NotFoundError, RefusedError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, STATE_LOST, refused_as
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.storage import transfers
from p2pnet.storage.blob_store import BlobStore
from p2pnet.storage.chunk_download import RECEIVERS_MAX, ChunkDownload
from p2pnet.storage.chunk_file import chunk_count
from p2pnet.storage.chunk_picker import from_bitmap, indexes, to_bitmap
from p2pnet.storage.delta_store import DeltaStore
from p2pnet.storage.patches import is_worth_sending
from p2pnet.storage.tracker import BLOBS_MAX, Key, Tracker, Urgency
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.vnode_pb2 import (
    BlobChunk,
    BlobDelta,
    BlobGetRequest,
    ChunksRequest,
    TrackReply,
    TrackRequest,
)

UPLOADS_MAX = 64  # of a volunteer; RECEIVERS_MAX for each blob
LONG_POLL_S, POLL_S_MAX = 1.0, 20.0  # how long a request waits for news
POLLS_PER_S = 100  # with many downloaders they wait longer, so that they ask about this often


class BlobServer:
    """Serves Get, Chunks and Track of the gRPC service Blob. Lives on the gRPC thread.

    Args:
        check_state: (digest, network id, caller); raises RefusedError unless that may be sent.
        check_shard: likewise, for a request that names a dataset.

    Attributes:
        downloads: those in progress on this node, by digest.
        is_paused: whether the node is paused. A volunteer then sends no chunks.
    """

    def __init__(
        self,
        store: BlobStore,
        swarm: Peers,
        check_state: Callable[[bytes, str, Caller], Awaitable[None]],
        check_shard: Callable[[BlobGetRequest, Caller], Awaitable[None]],
    ) -> None:
        self._store, self._swarm = store, swarm
        self._check_state, self._check_shard = check_state, check_shard
        self.downloads: dict[bytes, ChunkDownload] = {}
        self.is_paused: Callable[[], bool] = lambda: False
        self._uploads: dict[bytes, int] = {}  # streams, by digest
        self._tracker = Tracker(random.Random(swarm.keypair.peer_id))
        self._polls: dict[Key, asyncio.Future[int]] = {}
        self._digests: dict[bytes, list[bytes]] = {}  # of each blob's chunks
        self._hashing: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    def methods(self) -> dict[str, Method]:
        """This class's methods of the gRPC service Blob."""
        return served(self._get, self._chunks, timeout_s=transfers.CALL_S_MAX) | served(self._track)

    def forget(self, digest: bytes) -> None:
        """Frees the memory for a deleted blob."""
        self._digests.pop(digest, None)

    async def _get(
        self, request: BlobGetRequest, caller: Caller
    ) -> AsyncGenerator[BlobChunk, None]:
        if request.patch_of and (request.dataset_id or request.accepts_delta):
            raise RefusedError("a patch is neither a shard, nor has a delta", code=BAD_REQUEST)
        if request.dataset_id:
            await self._check_shard(request, caller)
        else:
            await self._check_state(request.patch_of or request.digest, request.network_id, caller)
        if request.accepts_delta and (delta := await self._delta_of(request.digest)) is not None:
            yield BlobChunk(delta=delta)
            return
        with refused_as(STATE_LOST, NotFoundError):
            file = await asyncio.to_thread(self._open, request)
        with file:
            async for chunk in transfers.chunks_of_file(file, request, caller.timeout_s):
                yield chunk

    def _open(self, request: BlobGetRequest) -> IO[bytes]:
        store, patched = self._store, request.patch_of.hex()
        if patched:
            # A deleted state has no guard any more, though its patch may still be on the disk.
            if not (isinstance(store, DeltaStore) and store.has(patched)):
                raise NotFoundError("this peer does not have that patch")
            return io.BytesIO(store.delta_of(patched).patch)
        # Verified once for a download: a caller whose result is wrong starts again from 0.
        open_blob = store.open_unverified if request.offset else store.open
        return open_blob(request.digest.hex())

    async def _delta_of(self, digest: bytes) -> BlobDelta | None:
        if isinstance(self._store, DeltaStore) and self._store.has_delta(digest.hex()):
            with suppress(NotFoundError, LocalError):  # the full copy may still be intact
                return await asyncio.to_thread(_describe_delta, self._store, digest.hex())
        return None

    # Chunks

    async def _chunks(
        self, requests: AsyncIterator[ChunksRequest], caller: Caller
    ) -> AsyncGenerator[BlobChunk, None]:
        if (request := await anext(requests, None)) is None:
            return
        digest, unpacks, is_trusted = request.digest, request.unpacks, self._is_trusted()
        network_id, began = request.network_id, self._swarm.now()
        is_full = self._uploads.get(digest, 0) >= RECEIVERS_MAX
        if not is_trusted and (is_full or sum(self._uploads.values()) >= UPLOADS_MAX):
            raise RefusedError("this peer is sending to enough others", code=BUSY)
        if request.serves and digest in self.downloads:
            self.downloads[digest].reciprocate(caller.peer_id)
        add_count(self._uploads, digest, 1)
        self._tracker.sending((caller.peer_id, digest))
        try:
            while request is not None:
                await self._check_state(digest, network_id, caller)
                if request.wanted:
                    await self._wait_for_any(digest, request.wanted)
                have = self._have(digest)
                chunks = from_bitmap(request.chunks, have.bit_length()) & have
                if to_bitmap(chunks) != request.chunks:
                    raise RefusedError("this peer lacks those chunks", code=BAD_REQUEST)
                if not chunks:
                    yield BlobChunk(have=to_bitmap(have))
                for index in indexes(chunks):
                    reply = await asyncio.to_thread(self._read, digest, index, unpacks)
                    reply.have = to_bitmap(self._have(digest))
                    yield reply
                request = await anext(requests, None)
        finally:
            add_count(self._uploads, digest, -1)
            self._tracker.sent((caller.peer_id, digest), began, self._swarm.now())
            self._grant()

    async def _wait_for_any(self, digest: bytes, wanted: bytes) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(2 * LONG_POLL_S):
                while not (have := self._have(digest)) & from_bitmap(wanted, have.bit_length()):
                    download = self.downloads.get(digest)
                    await (download.changed if download else asyncio.Event()).wait()

    def _have(self, digest: bytes) -> int:
        """The chunks that may be sent now; raises RefusedError."""
        if self.is_paused() and not self._is_trusted():
            raise RefusedError("this peer is paused", code=BUSY)
        if (download := self.downloads.get(digest)) is not None and download.serves():
            return 0 if download.file is None else download.file.have
        return (1 << chunk_count(self._size_of(digest))) - 1

    def _size_of(self, digest: bytes) -> int:
        if not (size_bytes := self._store.size_of(digest.hex())):
            raise RefusedError("this peer does not have that blob", code=STATE_LOST)
        return size_bytes

    def _read(self, digest: bytes, index: int, unpacks: bool) -> BlobChunk:
        """Reads a chunk, which the receiver verifies. Call it in a thread."""
        download = self.downloads.get(digest)
        data = download.file.read(index) if download and download.file else None
        if data is None:
            with self._store.open_unverified(digest.hex()) as file:
                file.seek(index * transfers.CHUNK_BYTES)
                data = file.read(transfers.CHUNK_BYTES)
        chunk = BlobChunk(data=data)
        return transfers.packed(chunk) if unpacks and transfers.CAN_COMPRESS else chunk

    # The tracker

    def _is_trusted(self) -> bool:
        return self._swarm.keypair.peer_id in self._swarm.policy().trusted

    async def _track(self, request: TrackRequest, caller: Caller) -> TrackReply:
        if not self._is_trusted():
            raise RefusedError("only a community's trusted nodes are trackers", code=BAD_REQUEST)
        await self._check_state(request.digest, request.network_id, caller)
        key, tracker = (caller.peer_id, request.digest), self._tracker
        reply = TrackReply(size_bytes=self._size_of(request.digest))
        tracker.join(key, request.serves, self._swarm.now())
        if request.accepts_delta and (delta := await self._delta_of(request.digest)) is not None:
            reply.delta.CopyFrom(delta)
        elif request.wants_digests:
            reply.chunk_digests.extend(await self._digests_of(request.digest))
        else:
            wanted = from_bitmap(request.wanted, chunk_count(reply.size_bytes))
            wanted = 0 if tracker.is_idle(self._swarm.now()) else wanted
            urgency = Urgency(min(request.urgency, Urgency.ANY))
            reply.granted = to_bitmap(await self._wait_for_grant(key, wanted, urgency))
        reply.is_idle = tracker.is_idle(self._swarm.now())
        reply.peers.extend(tracker.peers(key) if request.wants_peers else ())
        return reply

    async def _digests_of(self, digest: bytes) -> list[bytes]:
        async with self._hashing.setdefault(digest, asyncio.Lock()):
            found = self._digests.get(digest, [])
            with refused_as(STATE_LOST, NotFoundError):
                found = found or await asyncio.to_thread(self._store.chunk_digests, digest.hex())
            keep_latest(self._digests, digest, found, BLOBS_MAX)
            return found

    async def _wait_for_grant(self, key: Key, wanted: int, urgency: Urgency) -> int:
        granted = self._polls[key] = asyncio.get_running_loop().create_future()
        self._tracker.wait(key, wanted, urgency)
        self._grant()
        try:
            timeout_s = min(POLL_S_MAX, max(LONG_POLL_S, len(self._polls) / POLLS_PER_S))
            await asyncio.wait([granted], timeout=timeout_s)
        finally:
            if self._polls.get(key) is granted:
                del self._polls[key]
                self._tracker.wait(key, 0, urgency)
        return granted.result() if granted.done() else 0

    def _grant(self) -> None:
        for key, chunks in self._tracker.grant(self._swarm.now()):
            self._polls.pop(key).set_result(chunks)


def _describe_delta(store: DeltaStore, digest: str) -> BlobDelta | None:
    base, patch = store.delta_of(digest)
    if not is_worth_sending(len(patch), store.size_of(digest)):
        return None
    return BlobDelta(
        base=BlobRef(digest=bytes.fromhex(base), size_bytes=store.size_of(base)),
        patch=BlobRef(digest=sha256(patch), size_bytes=len(patch)),
    )
