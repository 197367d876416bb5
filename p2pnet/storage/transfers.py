"""Transfers of states and data between peers, over gRPC.

A download consists of as many calls as it needs. Each continues where the last one ended, also with
another peer, and the whole blob is then verified by its digest. A transfer times out only if it
stalls, or stays below the minimum rate.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from importlib.util import find_spec
from typing import IO, Any, TypeVar, cast

from google.protobuf.message import Message

from p2pnet.base import clock
from p2pnet.base.keys import sha256, short
from p2pnet.base.progress import BYTES_PER_S_MIN
from p2pnet.base.progress_shell import progress_timeout, report_progress, timeouts_paused
from p2pnet.base.units import format_size
from p2pnet.base.waits import Wait, working
from p2pnet.errors import ForgedError, P2PNetError, RefusedError, UnreachableError, file_errors
from p2pnet.hops.refusals import BAD_REQUEST, NO_MEMORY, clip
from p2pnet.net.rpc.channel import GRPC_BYTES_MAX, Stream
from p2pnet.v1 import common_pb2, data_pb2, vnode_pb2

M = TypeVar("M", bound=Message)

CHUNK_BYTES = 512 << 10  # the fastest of 256 KiB to 1 MiB, measured
BLOB_BYTES_MAX = 4 << 30
LARGE_BYTES = 16 << 20  # larger blobs are streamed from and to files
TRANSFER_TIMEOUT_S = 20.0  # plus the transfer time at BLOB_BYTES_PER_S_MIN
BUFFERED_BYTES_MAX = 16 << 20  # of an upload that is written, but has not reached its handler
CAN_COMPRESS = all(map(find_spec, ("numpy", "zstandard")))  # not in a light install
BLOB_BYTES_PER_S_MIN = BYTES_PER_S_MIN  # the simulator scales this with its blobs
SLOW_HOLDER = 8  # below this many times the minimum rate, a download tries the other holders
CALL_S_MAX = 300.0  # for one call of a download, and for any transfer without progress


class DeltaOffered(Exception):
    """Redirects a download that accepts a delta; see `p2pnet.storage.patches`."""

    def __init__(self, holder: str, delta: vnode_pb2.BlobDelta) -> None:
        super().__init__(holder)
        self.holder, self.patch = holder, delta.patch
        self.base = common_pb2.BlobRef(
            digest=delta.base.digest, size_bytes=delta.base.size_bytes, holders=[holder]
        )


def transfer_s(size_bytes: int) -> float:
    """The longest that a blob of this size can take: a slower transfer has timed out by then."""
    return TRANSFER_TIMEOUT_S + size_bytes / BLOB_BYTES_PER_S_MIN


def while_progressing(holders: Sequence[str], into: IO[bytes]) -> Iterator[str]:
    """A blob's holders in turn, and all again whenever they have added a chunk to its download."""
    most = -CHUNK_BYTES
    while (size_bytes := into.seek(0, io.SEEK_END)) >= most + CHUNK_BYTES:
        most = size_bytes
        yield from holders


def chunks_of(
    data: bytes,
    digest: bytes,
    network_id: str,
    guard: common_pb2.Signed | None = None,
    *,
    provisional: bool = False,
    base: bytes = b"",
) -> Iterator[vnode_pb2.BlobChunk]:
    """Splits a blob into messages; the first one, always present, has its digest and size."""
    yield vnode_pb2.BlobChunk(
        digest=digest,
        size_bytes=len(data),
        data=data[:CHUNK_BYTES],
        network_id=network_id,
        guard=guard,
        provisional=provisional,
        base=base,
    )
    for at in range(CHUNK_BYTES, len(data), CHUNK_BYTES):
        yield vnode_pb2.BlobChunk(data=data[at : at + CHUNK_BYTES])


async def chunks_of_file(
    file: IO[bytes], request: vnode_pb2.BlobGetRequest, timeout_s: float
) -> AsyncIterator[vnode_pb2.BlobChunk]:
    """Answers a Get from a file. It ends well before `timeout_s`, and the caller resumes."""

    def read(chunk: vnode_pb2.BlobChunk) -> vnode_pb2.BlobChunk:
        chunk.data = file.read(CHUNK_BYTES)
        return packed(chunk) if request.unpacks and CAN_COMPRESS else chunk

    size_bytes, end_at = file.seek(0, io.SEEK_END), clock.now() + timeout_s / 2
    file.seek(min(request.offset, size_bytes))
    first = vnode_pb2.BlobChunk(digest=request.digest, size_bytes=size_bytes)
    yield await asyncio.to_thread(read, first)
    while file.tell() < size_bytes and clock.now() <= end_at:
        yield await asyncio.to_thread(read, vnode_pb2.BlobChunk())


async def next_chunk(upload: AsyncIterator[vnode_pb2.BlobChunk]) -> vnode_pb2.BlobChunk | None:
    """The next chunk of an upload, or None at its end. Raises TimeoutError if it has stalled."""
    async with asyncio.timeout(CALL_S_MAX):
        return await anext(upload, None)


async def receive(
    first: vnode_pb2.BlobChunk, rest: AsyncIterator[vnode_pb2.BlobChunk], into: IO[bytes]
) -> bool:
    """Writes an upload to a file and verifies it; False if it has no data and only names a blob.

    A patch is not verified, since the digest is that of the merged state.

    Raises:
        RefusedError: it does not match its size or digest.
        ResourceError: it cannot be written.
        TimeoutError: it has stalled, or is too slow.
    """
    chunk: vnode_pb2.BlobChunk | None = first
    async with progress_timeout(CALL_S_MAX, BLOB_BYTES_PER_S_MIN):
        while chunk is not None:
            if not into.tell() + len(chunk.data) <= first.size_bytes <= BLOB_BYTES_MAX:
                raise RefusedError("received more bytes than announced", code=BAD_REQUEST)
            await append(into, chunk.data)
            chunk = await anext(rest, None)
    if first.size_bytes and not into.tell():
        return False
    if not first.base and await asyncio.to_thread(digest_of_file, into) != first.digest:
        raise RefusedError("the bytes do not match the digest", code=BAD_REQUEST)
    return True


def packed(chunk: vnode_pb2.BlobChunk) -> vnode_pb2.BlobChunk:
    """Compresses a chunk if that saves much, as for tokens or updates. Call it in a thread."""
    from p2pnet.hops import tensors  # lazy: idle nodes do not load numpy

    payload = tensors.compressed(chunk.data)
    if payload is not None:
        chunk.unpacked_bytes, chunk.data = len(chunk.data), payload
    return chunk


def data_of(chunk: vnode_pb2.BlobChunk) -> bytes | bytearray:
    """A chunk's data, decompressed if necessary; raises MalformedError."""
    if not chunk.unpacked_bytes:
        return chunk.data
    from p2pnet.hops import tensors

    return tensors.decompressed(chunk.data, min(chunk.unpacked_bytes, GRPC_BYTES_MAX))


async def append(file: IO[bytes], data: bytes | bytearray) -> None:
    """Writes a received chunk to memory or to a file; raises ResourceError."""
    report_progress(len(data))
    if isinstance(file, io.BytesIO):
        file.write(data)
        return
    with file_errors("a state cannot be written to disk"):
        await asyncio.to_thread(_write, file, data)


async def content_of(file: IO[bytes]) -> bytes:
    """All of a downloaded file."""
    if isinstance(file, io.BytesIO):
        return file.getvalue()  # not a copy
    file.seek(0)
    return await asyncio.to_thread(file.read)


def _write(file: IO[bytes], data: bytes | bytearray) -> None:
    file.write(data)
    file.flush()


def digest_of_file(file: IO[bytes]) -> bytes:
    """The SHA-256 of a whole file, which it rewinds. Slow: call it in a thread."""
    file.seek(0)
    digest = hashlib.file_digest(cast(Any, file), "sha256").digest()
    file.seek(0)
    return digest


class Transfers(ABC):
    """Uploads and downloads blobs; a base class for nodes and clients."""

    @abstractmethod
    def stream(
        self, peer_id: str, method: str, reply_type: type[M], *, timeout_s: float
    ) -> AbstractAsyncContextManager[Stream[M]]:
        """An open stream to a peer; see `p2pnet.net.rpc.dialer.Dialer.stream`."""

    @asynccontextmanager
    async def _transfer(
        self, peer_id: str, method: str, reply_type: type[M], stall_s: float
    ) -> AsyncIterator[tuple[Stream[M], Wait]]:
        """A `stream` that is reported if it takes long, and ends for lack of progress."""
        is_download = method == "Blob/Get"
        direction = "from" if is_download else "to"
        what = f"weights or data {direction} peer {short(peer_id)}"
        # A download continues in further calls, but an upload is a single one.
        call_s = CALL_S_MAX if is_download else transfer_s(BLOB_BYTES_MAX)
        try:
            with working(f"transferring {what}") as wait:
                async with (
                    progress_timeout(stall_s, BLOB_BYTES_PER_S_MIN),
                    self.stream(peer_id, method, reply_type, timeout_s=call_s) as stream,
                ):
                    yield stream, wait
        except TimeoutError:
            raise UnreachableError(f"the transfer of {what} has stalled") from None

    async def put_blob(
        self,
        peer_id: str,
        data: bytes,
        *,
        network_id: str,
        timeout_s: float,
        digest: bytes = b"",
        guard: common_pb2.Signed | None = None,
        holders: Sequence[str] = (),
        provisional: bool = False,
    ) -> None:
        """Stores a copy of `data` on a peer; its SHA-256 is computed if not given.

        Args:
            timeout_s: the longest time without progress; at most CALL_S_MAX.
            guard: the network's manifest, if the network restricts `export`.
            holders: peers that already have a copy; the peer fetches from them if it can.
            provisional: the network is not submitted yet; if it never is, the copy is deleted.

        Raises:
            UnreachableError: no connection, or timeout.
            RefusedError: the peer cannot store it.
        """
        digest = digest or await asyncio.to_thread(sha256, data)
        ref = common_pb2.BlobRef(digest=digest, size_bytes=len(data), holders=holders)
        if not (holders and await self.has_blob(peer_id, ref, network_id=network_id, guard=guard)):
            chunks = chunks_of(data, digest, network_id, guard, provisional=provisional)
            await self._put_chunks(peer_id, chunks, min(timeout_s, CALL_S_MAX))

    async def has_blob(
        self,
        peer_id: str,
        ref: common_pb2.BlobRef,
        *,
        network_id: str,
        guard: common_pb2.Signed | None = None,
        provisional: bool = False,
    ) -> bool:
        """Asks a peer to retain a state for a network without an upload; returns whether it does.

        The request is a Put without data. The peer may have the state already, or fetch it from its
        holders. One that restricts access to the state requires the upload, unless a community's
        governor passes a `guard`.

        Raises:
            UnreachableError: no connection, or timeout.
            RefusedError: the peer has no space.
        """
        asked = vnode_pb2.BlobChunk(
            digest=ref.digest,
            size_bytes=ref.size_bytes,
            network_id=network_id,
            guard=guard,
            holders=ref.holders,
            provisional=provisional,
        )
        # Only the peer sees the progress of its download, and answers if that stalls.
        timeout_s = transfer_s(ref.size_bytes)
        if not ref.holders:
            timeout_s = min(timeout_s, CALL_S_MAX)
        try:
            await self._put_chunks(peer_id, [asked], timeout_s)
        except RefusedError as error:
            if error.code == NO_MEMORY:
                raise
            return False
        return True

    async def put_patch(
        self,
        peer_id: str,
        ref: common_pb2.BlobRef,
        base: bytes,
        patch: bytes,
        *,
        network_id: str,
        guard: common_pb2.Signed | None,
    ) -> None:
        """Like a provisional `put_blob`, but the peer merges the state; only for governors.

        Raises:
            UnreachableError: no connection, or timeout.
            RefusedError: STATE_LOST if the peer lacks the state with the digest `base`;
                BAD_REQUEST if it cannot merge, or gets another state.
        """
        chunks = chunks_of(patch, ref.digest, network_id, guard, provisional=True, base=base)
        await self._put_chunks(peer_id, chunks, min(transfer_s(ref.size_bytes), CALL_S_MAX))

    async def put_shard(
        self, peer_id: str, dataset: common_pb2.Signed, data: bytes, digest: bytes
    ) -> None:
        """Uploads a shard of the dataset with this descriptor. Raises as `put_blob`."""
        chunks = (
            data_pb2.ShardChunk(dataset=None if number else dataset, chunk=chunk)
            for number, chunk in enumerate(chunks_of(data, digest, ""))
        )
        stall_s = min(transfer_s(len(data)), CALL_S_MAX)
        await self._put_chunks(peer_id, chunks, stall_s, "Data/PutShard")

    async def _put_chunks(
        self, peer_id: str, chunks: Iterable[Message], stall_s: float, method: str = "Blob/Put"
    ) -> None:
        transfer = self._transfer(peer_id, method, vnode_pb2.BlobPutReply, stall_s)
        async with transfer as (stream, _):
            # The peer may refuse at once. gRPC drops an unread reply when a later write fails.
            reading = asyncio.ensure_future(stream.read())
            sent_bytes = 0
            try:
                with suppress(P2PNetError):  # the stream has ended, and `reading` says why
                    for chunk in chunks:
                        await stream.write(chunk)
                        report_progress(chunk.ByteSize())
                        sent_bytes += chunk.ByteSize()
                    await stream.done_writing()
                # This side cannot see the buffers drain.
                draining_s = min(sent_bytes, BUFFERED_BYTES_MAX) / BLOB_BYTES_PER_S_MIN
                with timeouts_paused():
                    async with asyncio.timeout(max(stall_s, draining_s)):
                        reply = await reading
            finally:
                if not reading.cancel() and not reading.cancelled():
                    reading.exception()  # so that asyncio does not log it
        if reply is None:
            raise UnreachableError("the peer interrupted the transfer of a state")
        if reply.HasField("refusal"):
            raise RefusedError(reply.refusal.detail, code=reply.refusal.code)

    async def get_blob(
        self,
        peer_id: str,
        digest: bytes,
        *,
        timeout_s: float,
        network_id: str = "",
        dataset_id: str = "",
    ) -> bytes:
        """Fetches a blob by its SHA-256; a host passes the network that it needs the blob for.

        A shard needs its `dataset_id`. `timeout_s` is the longest time without progress; at most
        CALL_S_MAX.

        Raises:
            UnreachableError: no connection, or timeout.
            RefusedError: the peer does not have it (code STATE_LOST), is busy, or denies this
                caller access (code NO_ACCESS).
            ForgedError: the bytes do not match the digest.
        """
        data = io.BytesIO()
        await self.download_blob(
            peer_id,
            digest,
            data,
            timeout_s=timeout_s,
            network_id=network_id,
            dataset_id=dataset_id,
            will_resume=False,
        )
        return data.getvalue()  # not a copy

    async def download_blob(
        self,
        peer_id: str,
        digest: bytes,
        into: IO[bytes],
        *,
        timeout_s: float,
        network_id: str = "",
        dataset_id: str = "",
        bytes_max: int = 0,
        will_resume: bool = True,
        accepts_delta: bool = False,
        patch_of: bytes = b"",
    ) -> None:
        """Like `get_blob`, but into a file, which may have the blob's beginning already.

        After an UnreachableError, the file keeps what has arrived. If the caller `will_resume` (see
        `while_progressing`), a slow holder causes one too. Also raises ResourceError, and
        DeltaOffered if the caller `accepts_delta`. For a patch, `patch_of` is its state's digest.
        """
        bytes_per_s_min = BLOB_BYTES_PER_S_MIN * (SLOW_HOLDER if will_resume else 1)
        request = vnode_pb2.BlobGetRequest(
            digest=digest,
            network_id=network_id,
            dataset_id=dataset_id,
            unpacks=CAN_COMPRESS,
            accepts_delta=accepts_delta,
            patch_of=patch_of,
        )
        is_resumed = bool(into.seek(0, io.SEEK_END))
        try:
            while True:
                request.offset, began = into.tell(), clock.now()
                if await self._get(peer_id, request, into, timeout_s, bytes_max or BLOB_BYTES_MAX):
                    if await asyncio.to_thread(digest_of_file, into) == digest:
                        return
                    if not is_resumed:
                        raise ForgedError("a peer sent a state that does not match its digest")
                    is_resumed = False  # the wrong bytes may be another peer's
                    into.truncate(into.seek(0))
                elif into.tell() - request.offset < max(
                    CHUNK_BYTES, bytes_per_s_min * (clock.now() - began)
                ):
                    raise UnreachableError(f"peer {short(peer_id)} sends a state too slowly")
        except ForgedError:
            into.truncate(into.seek(0))
            raise

    async def _get(
        self,
        peer_id: str,
        request: vnode_pb2.BlobGetRequest,
        into: IO[bytes],
        timeout_s: float,
        bytes_max: int,
    ) -> bool:
        """One call of a download; returns whether the file now has the blob's size."""
        size_bytes, timeout_s = None, min(timeout_s, CALL_S_MAX)
        transfer = self._transfer(peer_id, "Blob/Get", vnode_pb2.BlobChunk, timeout_s)
        async with transfer as (stream, wait):
            await stream.write(request)
            await stream.done_writing()
            while (chunk := await stream.read()) is not None:
                if chunk.HasField("refusal"):
                    raise RefusedError(clip(chunk.refusal.detail), code=chunk.refusal.code)
                if request.accepts_delta and chunk.HasField("delta"):
                    raise DeltaOffered(peer_id, chunk.delta)
                if size_bytes is None:
                    size_bytes = chunk.size_bytes
                    into.truncate(into.seek(min(size_bytes, request.offset)))
                await append(into, data_of(chunk))
                if into.tell() > bytes_max:
                    raise ForgedError(f"a peer sent a state of over {bytes_max} bytes, the limit")
                wait.why = f"{format_size(into.tell())} of {format_size(size_bytes)} have arrived"
        return into.tell() >= (size_bytes or 0)
