"""Answers other peers' requests for blobs: to send, store and retain them.

A blob is sent whole, as a patch, or in chunks, also while it is still arriving.
"""

from __future__ import annotations

import asyncio
import io
import random
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from typing import IO

from p2pnet.base.core import add_count
from p2pnet.base.keys import sha256
from p2pnet.errors import LocalError, MalformedError, NotFoundError, RefusedError, ResourceError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, NO_MEMORY, NOT_GRANTED, STATE_LOST, refused_as
from p2pnet.log.entries import HOLDERS_MAX
from p2pnet.log.history import open_manifest_of
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.records.manifest import check_network_id
from p2pnet.storage import transfers
from p2pnet.storage.chunk_download import RECEIVERS_MAX
from p2pnet.storage.chunk_file import chunk_count
from p2pnet.storage.chunk_picker import from_bitmap, indexes, to_bitmap
from p2pnet.storage.community_networks import CommunityNetworks
from p2pnet.storage.delta_store import DeltaStore, StoredDelta
from p2pnet.storage.local_blobs import LocalBlobs, Ownership
from p2pnet.storage.patches import PATCH_BYTES_MAX, is_worth_sending
from p2pnet.storage.shard_store import ShardStore
from p2pnet.storage.state_finder import StateFinder, WantedState
from p2pnet.storage.tracker import Key, Tracker, Urgency
from p2pnet.v1.common_pb2 import BlobRef, Signed
from p2pnet.v1.vnode_pb2 import (
    BlobChunk,
    BlobDelta,
    BlobGetRequest,
    BlobPutReply,
    ChunksRequest,
    RetainReply,
    RetainRequest,
    RoomReply,
    RoomRequest,
    TrackReply,
    TrackRequest,
)

UPLOADS_MAX = 64  # of a volunteer; RECEIVERS_MAX for each blob
LONG_POLL_S, POLL_S_MAX = 1.0, 20.0  # how long a request waits for news
POLLS_PER_S = 100  # with many downloaders they wait longer, so that they ask about this often

# (network id, caller, its claim): raises RefusedError if it does not orchestrate that network.
CheckClaimant = Callable[[str, str, Signed], Awaitable[None]]


class BlobServer:
    """Serves the gRPC service Blob. Lives on the gRPC thread.

    Attributes:
        check_claimant: verifies that a caller may decide which of a network's states to retain;
            if unset, nobody may.
        protected_states: a frozen network's states, or those of its owner's last commit; known
            from its log after `check_claimant`. No orchestrator can have them deleted.
    """

    def __init__(
        self,
        local: LocalBlobs,
        finder: StateFinder,
        shards: ShardStore,
        networks: CommunityNetworks,
        swarm: Peers,
    ) -> None:
        self._local, self._finder, self._shards, self._networks = local, finder, shards, networks
        self._store, self._downloads, self._swarm = local.store, finder.downloads, swarm
        self.check_claimant: CheckClaimant | None = None
        self.protected_states: Callable[[str], Mapping[str, BlobRef]] = lambda _: {}
        self._uploads: dict[bytes, int] = {}  # streams, by digest
        self._tracker = Tracker(random.Random(swarm.keypair.peer_id))
        self._polls: dict[Key, asyncio.Future[int]] = {}

    def methods(self) -> dict[str, Method]:
        """This class's methods of the gRPC service Blob."""
        return (
            served(self._put, timeout_s=transfers.transfer_s(transfers.BLOB_BYTES_MAX))
            | served(self._get, self._chunks, timeout_s=transfers.CALL_S_MAX)
            | served(self._track, self._retain, self._room)
        )

    def _is_trusted(self) -> bool:
        return self._swarm.keypair.peer_id in self._swarm.policy().trusted

    # Storing

    async def _put(self, chunks: AsyncIterator[BlobChunk], caller: Caller) -> BlobPutReply:
        first = await transfers.next_chunk(chunks)
        if first is None:
            raise RefusedError("the bytes do not match the digest", code=BAD_REQUEST)
        check_network_id(first.network_id)
        with refused_as(NO_MEMORY, ResourceError):
            if first.base:
                await self._put_patch(first, chunks, caller)
                return BlobPutReply()
            with self._store.receiving(first.size_bytes) as file:
                if await transfers.receive(first, chunks, file):
                    await self._local.keep(file, first.digest, _ownership(first, caller))
                else:
                    await self._put_by_reference(first, caller)
        return BlobPutReply()

    async def _put_patch(
        self, first: BlobChunk, rest: AsyncIterator[BlobChunk], caller: Caller
    ) -> None:
        merger = self._finder.merger
        if merger is None or not self._local.access.is_governed_by(first.base, caller):
            raise RefusedError("this peer takes no such patch: send the state", code=BAD_REQUEST)
        if first.size_bytes > PATCH_BYTES_MAX:
            raise RefusedError("the patch is too large: send the state", code=BAD_REQUEST)
        ownership, patch = _ownership(first, caller), io.BytesIO()
        await transfers.receive(first, rest, patch)
        if not await merger.has_base(first.base):
            raise RefusedError("the patch's base is not here: send it", code=STATE_LOST)
        delta = StoredDelta(first.base.hex(), patch.getvalue())
        with refused_as(BAD_REQUEST, NotFoundError), refused_as(BAD_REQUEST, MalformedError):
            await merger.merge(delta, first.digest, ownership)

    async def _put_by_reference(self, asked: BlobChunk, caller: Caller) -> None:
        """Handles a Put without data: adds a network as an owner of a public state stored here.

        A governor may also name a dropped state, or with a guard a restricted one. Otherwise the
        state is fetched from `holders`, if the caller names any.
        """
        local, digest, ownership = self._local, asked.digest, _ownership(asked, caller)
        if await local.reuse_if_public(digest, ownership):
            return
        lifts_guard = local.access.covers(digest) and ownership.guard is None
        may_reuse = local.access.is_governed_by(digest, caller) and not lifts_guard
        if may_reuse and await local.reuse(digest, ownership):
            return
        if not asked.holders:
            raise RefusedError("this state is not here: send it", code=STATE_LOST)
        ref = BlobRef(
            digest=digest, size_bytes=asked.size_bytes, holders=asked.holders[:HOLDERS_MAX]
        )
        if ownership.guard is None:
            await self._finder.hold_for_caller(ref, asked.network_id, ownership.uploader)
        else:
            await self._finder.find(WantedState(ref, ownership))
        if not await local.has(digest):
            raise RefusedError("this disk has no room for the state", code=NO_MEMORY)

    async def _room(self, request: RoomRequest, caller: Caller) -> RoomReply:
        if not self._is_trusted():
            raise RefusedError("this peer is no community's trusted node", code=NOT_GRANTED)
        available = self._local.retention.available_to(request.network_id, set(request.digests))
        return RoomReply(room_bytes=await self._local.room_bytes(available))

    async def _retain(self, request: RetainRequest, caller: Caller) -> RetainReply:
        local, network_id = self._local, request.network_id
        check_network_id(network_id)
        if self.check_claimant is None:
            raise RefusedError(
                "this peer cannot check who orchestrates the network", code=NOT_GRANTED
            )
        await self.check_claimant(network_id, caller.peer_id, request.claim)
        protected = {ref.digest: None for ref in self.protected_states(network_id).values()}
        named = [*request.digests, *protected]
        spare = [digest for digest in request.spare if digest not in protected]
        await local.delete(local.retention.retain(network_id, named, self._swarm.now(), spare))
        return RetainReply()

    # Sending

    async def _check_state(self, digest: bytes, network_id: str, caller: Caller) -> None:
        """Raises RefusedError unless a state may be sent to the caller."""
        owners = self._local.retention.owners_of(digest)
        if (download := self._downloads.public.get(digest)) is not None:
            owners.append(download.network_id)
        await self._networks.check_state(digest, owners, caller)
        await self._local.access.check(digest, network_id, caller)

    async def _get(
        self, request: BlobGetRequest, caller: Caller
    ) -> AsyncGenerator[BlobChunk, None]:
        if request.patch_of and (request.dataset_id or request.accepts_delta):
            raise RefusedError("a patch is neither a shard, nor has a delta", code=BAD_REQUEST)
        if request.dataset_id:
            await self._shards.check(request, caller)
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
        if request.serves and digest in self._downloads.public:
            self._downloads.public[digest].reciprocate(caller.peer_id)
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
                    download = self._downloads.public.get(digest)
                    await (download.changed if download else asyncio.Event()).wait()

    def _have(self, digest: bytes) -> int:
        """The chunks that may be sent now; raises RefusedError."""
        if self._downloads.is_paused() and not self._is_trusted():
            raise RefusedError("this peer is paused", code=BUSY)
        if (download := self._downloads.public.get(digest)) is not None and download.serves():
            return 0 if download.file is None else download.file.have
        return (1 << chunk_count(self._size_of(digest))) - 1

    def _size_of(self, digest: bytes) -> int:
        if not (size_bytes := self._store.size_of(digest.hex())):
            raise RefusedError("this peer does not have that blob", code=STATE_LOST)
        return size_bytes

    def _read(self, digest: bytes, index: int, unpacks: bool) -> BlobChunk:
        """Reads a chunk, which the receiver verifies. Call it in a thread."""
        download = self._downloads.public.get(digest)
        data = download.file.read(index) if download and download.file else None
        if data is None:
            with self._store.open_unverified(digest.hex()) as file:
                file.seek(index * transfers.CHUNK_BYTES)
                data = file.read(transfers.CHUNK_BYTES)
        chunk = BlobChunk(data=data)
        return transfers.packed(chunk) if unpacks and transfers.CAN_COMPRESS else chunk

    # The tracker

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
            with refused_as(STATE_LOST, NotFoundError):
                reply.chunk_digests.extend(await self._local.chunk_digests(request.digest))
        else:
            wanted = from_bitmap(request.wanted, chunk_count(reply.size_bytes))
            wanted = 0 if tracker.is_idle(self._swarm.now()) else wanted
            urgency = Urgency(min(request.urgency, Urgency.ANY))
            reply.granted = to_bitmap(await self._wait_for_grant(key, wanted, urgency))
        reply.is_idle = tracker.is_idle(self._swarm.now())
        reply.peers.extend(tracker.peers(key) if request.wants_peers else ())
        return reply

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


def _ownership(first: BlobChunk, caller: Caller) -> Ownership:
    """For whom a Put stores its blob. Verifies the manifest that restricts access, if any."""
    guard = first.guard if first.HasField("guard") else None
    if guard is not None:
        open_manifest_of(first.network_id, guard)
    return Ownership(first.network_id, guard, caller.peer_id if first.provisional else "")


def _describe_delta(store: DeltaStore, digest: str) -> BlobDelta | None:
    base, patch = store.delta_of(digest)
    if not is_worth_sending(len(patch), store.size_of(digest)):
        return None
    return BlobDelta(
        base=BlobRef(digest=bytes.fromhex(base), size_bytes=store.size_of(base)),
        patch=BlobRef(digest=sha256(patch), size_bytes=len(patch)),
    )
