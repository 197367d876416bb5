"""Downloads one blob from several members of a community at once.

A trusted holder states the digests of the chunks and names other members (see `tracker`), so any
member may be a source, and a wrong chunk shows who sent it. Trusted nodes send the chunks that no
source has. Members that only a relay reaches are not used.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import IO, Protocol

from p2pnet.base import clock, waits
from p2pnet.base.driver import TaskSet
from p2pnet.base.keys import short
from p2pnet.base.progress_shell import report_progress
from p2pnet.base.tasks import wait_until_set
from p2pnet.errors import ForgedError, MalformedError, RefusedError, RemoteError, UnreachableError
from p2pnet.hops.refusals import STATE_LOST, clip
from p2pnet.net.rpc.channel import Stream
from p2pnet.storage import transfers
from p2pnet.storage.chunk_file import ChunkFile, chunk_count
from p2pnet.storage.chunk_picker import ChunkPicker, from_bitmap, indexes, to_bitmap
from p2pnet.storage.download_history import DownloadHistory
from p2pnet.storage.tracker import NAMED_PEERS, Urgency
from p2pnet.v1 import Asks, ReplyT, common_pb2
from p2pnet.v1.vnode_pb2 import BlobChunk, ChunksRequest, TrackReply, TrackRequest

logger = logging.getLogger(__name__)

SMALL_CHUNKS = 2  # a blob of at most this many is fetched with one Get
SOURCES = 6  # that it looks for, besides the peers that fetch from it
RECEIVERS_MAX = 12  # that a volunteer sends one blob to
CANDIDATES_MAX = 4 * NAMED_PEERS
TRACKERS_MAX, TRACK_TRIES = 5, 3
TRACK_TIMEOUT_S = 60.0  # the first answer needs a pass over the blob
TICK_S = 0.5
ROUTE_S = 2.5  # to find a direct route to a member behind NAT
FIRST_OFFERS_S = 2.0  # to hear what the first sources have
USELESS_S = 5.0  # a source that has had nothing new for this long makes way for another
BUSY_CHUNKS = 24  # that its sources have yet to send
SLOW = 64  # below this many times BLOB_BYTES_PER_S_MIN, trusted nodes help with any chunk
BATCH_S, CHUNKS_ASKED_MAX = 1.0, 64  # a request is for as many chunks as take about this long
AVOID_SOURCE_S, AVOID_FORGER_S = 300.0, 3600.0


class Swarm(Protocol):
    """What a download needs of a node or a client; see `hops.peers.Peers`."""

    async def call(self, peer_id: str, request: Asks[ReplyT], *, timeout_s: float) -> ReplyT:
        """Makes a unary call."""

    def stream(
        self, peer_id: str, method: str, reply_type: type[ReplyT], *, timeout_s: float
    ) -> AbstractAsyncContextManager[Stream[ReplyT]]:
        """Opens a stream."""

    def is_relayed(self, peer_id: str) -> bool:
        """Whether a new call to a peer would go through a relay."""


def is_shared(ref: common_pb2.BlobRef, trusted: Sequence[str], me: str) -> bool:
    """Whether a blob is fetched in chunks. That takes another trusted node as its tracker."""
    is_large = chunk_count(ref.size_bytes) > SMALL_CHUNKS
    return is_large and any(peer in trusted and peer != me for peer in ref.holders)


class ChunkDownload:
    """One blob's download. Runs on one event loop.

    Args:
        serves: whether others may fetch the blob from this peer at present.

    Attributes:
        network_id: the network that needs the blob.
        file: the chunks so far, once their digests are known. After a success, it can be read
            until it is detached.
        received: the bytes from trusted nodes (True), and from other members (False).
        changed: is set, and replaced, when a chunk arrives.
    """

    def __init__(
        self,
        swarm: Swarm,
        me: str,
        ref: common_pb2.BlobRef,
        network_id: str,
        trusted: Sequence[str],
        history: DownloadHistory,
        serves: Callable[[], bool] = lambda: False,
    ) -> None:
        self._swarm, self._me = swarm, me
        self._digest, self.network_id = ref.digest, network_id
        self._history, self.serves = history, serves
        self._rng = random.Random(me.encode() + ref.digest)
        holders = [peer for peer in trusted if peer in ref.holders and peer != me]
        self._trusted = set(holders)  # one that lacks the blob is a source like any other member
        reachable = [peer for peer in holders if not history.is_avoided(peer, clock.now())]
        self._trackers = (reachable or holders)[:TRACKERS_MAX]
        self._idle: dict[str, bool] = {}  # trackers that serve this peer like any other source
        self._candidates: dict[str, None] = {}
        self._sources: dict[str, asyncio.Task[None]] = {}
        self._connected: dict[str, None] = {}  # the untrusted sources that have answered
        self._reciprocated: dict[str, None] = {}
        self._prefers_direct = False
        self.received = {True: 0, False: 0}
        self._tasks = TaskSet(on_error=self._fail)
        self._ended = asyncio.Event()
        self._error: BaseException | None = None
        self._picker = ChunkPicker(self._rng)
        self._began = self._progress_at = clock.now()
        self.file: ChunkFile | None = None
        self.changed = asyncio.Event()
        self._add_candidates(self._rng.sample(list(ref.holders), len(ref.holders)))

    async def run(self, into: IO[bytes], *, accepts_delta: bool = False) -> bool:
        """Completes a file and verifies it; False if the caller must fall back on Get.

        Raises:
            ResourceError: the file cannot be written.
            DeltaOffered: only if the caller `accepts_delta`.
        """
        with waits.waiting("a trusted node to list the chunks of weights or data"):
            if (file := await self._open(into, accepts_delta)) is None:
                return False
        self._picker.missing = ((1 << len(file.digests)) - 1) & ~file.have
        self.file, self._began = file, clock.now()
        try:
            for tracker in self._trackers:
                self._tasks.spawn(self._track(tracker))
            await self._supervise(file)
        finally:
            self._ended.set()
            self._history.end(self._digest, not self._picker.missing)
            if self._picker.missing:
                file.detach()
            await self._tasks.close()
        if self._picker.missing:
            return False
        return await asyncio.to_thread(transfers.digest_of_file, into) == self._digest

    def reciprocate(self, peer_id: str) -> None:
        """Uses a peer that fetches from this one, or chunks would only flow to later arrivals."""
        is_running = self._picker.missing and not self._ended.is_set()
        if is_running and len(self._sources) < SOURCES + RECEIVERS_MAX and self._start(peer_id):
            self._reciprocated[peer_id] = None

    # Trackers

    async def _ask(self, tracker: str, request: TrackRequest) -> TrackReply:
        request.digest, request.network_id = self._digest, self.network_id
        request.serves, request.wants_peers = self.serves(), len(self._candidates) < SOURCES
        reply = await self._swarm.call(tracker, request, timeout_s=TRACK_TIMEOUT_S)
        if reply.HasField("refusal"):
            raise RefusedError(clip(reply.refusal.detail), code=reply.refusal.code)
        self._add_candidates(reply.peers[:NAMED_PEERS])
        self._idle[tracker] = reply.is_idle and not reply.granted
        return reply

    async def _open(self, into: IO[bytes], accepts_delta: bool) -> ChunkFile | None:
        """Gets the chunks' digests; None if no tracker gives them."""
        for tracker in self._rng.sample(self._trackers, len(self._trackers)):
            try:
                request = TrackRequest(wants_digests=True, accepts_delta=accepts_delta)
                reply = await self._ask(tracker, request)
                if accepts_delta and reply.HasField("delta"):
                    raise transfers.DeltaOffered(tracker, reply.delta)
                size_bytes, digests = reply.size_bytes, list(reply.chunk_digests)
                if size_bytes > transfers.BLOB_BYTES_MAX or len(digests) != chunk_count(size_bytes):
                    raise MalformedError("the digests of a blob's chunks do not match its size")
            except RemoteError as error:
                self._drop_tracker(tracker, error)
            else:
                return await asyncio.to_thread(ChunkFile, into, size_bytes, digests)
        return None

    def _drop_tracker(self, tracker: str, error: RemoteError) -> None:
        logger.info("cannot fetch chunks from trusted node %s: %s", short(tracker), error)
        self._trackers = [other for other in self._trackers if other != tracker]
        self._idle.pop(tracker, None)
        if isinstance(error, UnreachableError):
            self._history.avoid(tracker, clock.now() + AVOID_SOURCE_S)
        elif isinstance(error, RefusedError) and error.code == STATE_LOST:
            self._trusted.discard(tracker)  # it has promised to hold the blob, and is fetching it

    async def _track(self, tracker: str) -> None:
        """Asks a trusted holder for chunks that no source has, and fetches those that it grants."""
        assert self.file is not None
        count, failures, helps_at = len(self.file.digests), 0, math.inf
        while tracker in self._trackers:
            now, wanted = clock.now(), self._wanted()
            urgency = self._urgency(wanted)
            # Each tracker sends its share. It helps with the others' only if they are far slower.
            turn = (self._trackers.index(tracker) + self._digest[0]) % len(self._trackers)
            share = sum(1 << index for index in range(turn, count, len(self._trackers)))
            if wanted & share or not wanted:
                helps_at = math.inf
            else:
                helps_at = min(helps_at, 2 * now - self._began + self._picker.patience.seconds)
            wanted &= 0 if tracker in self._sources else share if now < helps_at else wanted
            try:
                request = TrackRequest(wanted=to_bitmap(wanted), urgency=urgency)
                granted = from_bitmap((await self._ask(tracker, request)).granted, count)
                if granted & self._wanted():
                    await self._fetch(tracker, granted)
                failures = 0
            except RemoteError as error:
                failures += 1
                if failures == TRACK_TRIES or not isinstance(error, UnreachableError):
                    return self._drop_tracker(tracker, error)
                await asyncio.sleep(failures * TICK_S)

    def _wanted(self) -> int:
        """The chunks that no source has; all that are not on their way, if the sources are slow."""
        running_s = (now := clock.now()) - self._began - FIRST_OFFERS_S
        is_slow = sum(self.received.values()) < SLOW * transfers.BLOB_BYTES_PER_S_MIN * running_s
        return self._picker.unrequested(now) if is_slow else self._picker.unavailable(now)

    def _urgency(self, wanted: int) -> Urgency:
        if not (self._sources or self._candidates):
            return Urgency.ANY
        if clock.now() < self._began + FIRST_OFFERS_S:
            return Urgency.NEW
        if (self._picker.missing & ~wanted).bit_count() > BUSY_CHUNKS:
            return Urgency.NEW  # the others may have spread by the time it has these
        return Urgency.RARE

    # Sources

    async def _supervise(self, file: ChunkFile) -> None:
        """Replaces sources until the blob is complete, or nobody is left to send the rest."""
        history = self._history
        while self._picker.missing and self._error is None:
            now = clock.now()
            if not self._trackers and now > self._progress_at + 2 * self._picker.patience.seconds:
                break
            if now > self._progress_at + transfers.CALL_S_MAX:
                break
            for peer_id in [peer for peer in self._connected if self._picker.is_stalled(peer, now)]:
                logger.info("peer %s sends chunks too slowly", short(peer_id))
                self._history.avoid(peer_id, clock.now() + AVOID_SOURCE_S)
                self._sources[peer_id].cancel()
            while self._candidates and len(self._sources) < SOURCES + len(self._reciprocated):
                self._start(self._next_candidate())
            for tracker in [tracker for tracker, is_idle in self._idle.items() if is_idle]:
                self._start(tracker)
            arrived = min(file.size_bytes, file.have.bit_count() * transfers.CHUNK_BYTES)
            history.advance(self._digest, arrived, file.size_bytes, now)
            waits.report("downloading weights or data", history.progress(), history.began)
            await wait_until_set(self._ended, TICK_S)
        if self._error is not None:
            raise self._error

    def _add_candidates(self, peers: Sequence[str]) -> None:
        for peer_id in peers:
            is_usable = not self._history.is_avoided(peer_id, clock.now()) and peer_id != self._me
            if (
                is_usable
                and peer_id not in self._trusted
                and len(self._candidates) < CANDIDATES_MAX
            ):
                self._candidates[peer_id] = None

    def _next_candidate(self) -> str:
        """Dialable members are left to those whose NAT reaches no others."""
        direct = (p for p in self._candidates if not self._swarm.is_relayed(p))
        peer_id = next(direct if self._prefers_direct else iter(()), next(iter(self._candidates)))
        del self._candidates[peer_id]
        return peer_id

    def _start(self, peer_id: str) -> bool:
        is_usable = peer_id in self._trackers or not self._history.is_avoided(peer_id, clock.now())
        if not is_usable or peer_id == self._me or peer_id in self._sources:
            return False
        self._sources[peer_id] = self._tasks.spawn(self._use(peer_id))
        return True

    async def _use(self, peer_id: str) -> None:
        try:
            if peer_id not in self._trusted:
                await self._find_direct_route(peer_id)
            await self._fetch(peer_id)
        except RemoteError as error:
            logger.info("cannot fetch chunks from peer %s: %s", short(peer_id), error)
            if peer_id in self._trusted:
                self._idle.pop(peer_id, None)
                if not isinstance(error, UnreachableError):
                    self._drop_tracker(peer_id, error)
            elif not isinstance(error, RefusedError) or not error.code:  # else it is only busy
                for_s = AVOID_FORGER_S if isinstance(error, ForgedError) else AVOID_SOURCE_S
                self._history.avoid(peer_id, clock.now() + for_s)
        finally:
            del self._sources[peer_id]
            self._connected.pop(peer_id, None)
            self._reciprocated.pop(peer_id, None)

    async def _find_direct_route(self, peer_id: str) -> None:
        if not self._swarm.is_relayed(peer_id):
            return
        async with self._swarm.stream(peer_id, "Blob/Chunks", BlobChunk, timeout_s=2 * ROUTE_S):
            until = clock.now() + ROUTE_S  # a call through the relay starts the search
        while self._swarm.is_relayed(peer_id):
            self._prefers_direct = clock.now() > until
            if self._prefers_direct:
                raise UnreachableError("only a relay reaches it")
            await asyncio.sleep(TICK_S / 2)
        self._prefers_direct = False

    async def _fetch(self, peer_id: str, granted: int = 0) -> None:
        """Fetches the granted chunks; without any, what a source has, as long as it is useful."""
        assert self.file is not None
        picker, count = self._picker, len(self.file.digests)
        is_trusted, began = peer_id in self._trusted, clock.now()
        batch, useful_at = CHUNKS_ASKED_MAX // 8 if is_trusted else 1, began
        request = ChunksRequest(
            digest=self._digest,
            network_id=self.network_id,
            unpacks=transfers.CAN_COMPRESS,
            serves=self.serves(),
        )
        try:
            async with self._swarm.stream(
                peer_id, "Blob/Chunks", BlobChunk, timeout_s=transfers.CALL_S_MAX
            ) as stream:
                picker.offer(peer_id, granted or (picker.missing if is_trusted else 0))
                while picker.missing and (now := clock.now()) < began + transfers.CALL_S_MAX / 2:
                    chunks = picker.pick(peer_id, granted.bit_count() or batch, now)
                    if chunks:
                        useful_at = now
                    elif granted or (now > useful_at + USELESS_S and self._candidates):
                        return
                    wanted = 0 if chunks else picker.unrequested(now)
                    request.chunks, request.wanted = to_bitmap(chunks), to_bitmap(wanted)
                    await stream.write(request)
                    for index in indexes(chunks) if chunks else (None,):
                        offered = from_bitmap(await self._receive(peer_id, stream, index), count)
                    if granted or (is_trusted and not self._idle.get(peer_id)):
                        return
                    if not is_trusted:
                        self._connected[peer_id] = None
                        picker.offer(peer_id, offered)
                    if chunks:
                        fits = chunks.bit_count() * BATCH_S / max(clock.now() - now, 1e-3)
                        batch = max(1, min(CHUNKS_ASKED_MAX, 2 * batch, round(fits)))
                    elif not offered & wanted:  # usually the source has waited that long already
                        await asyncio.sleep(now + TICK_S - clock.now())
                    request = ChunksRequest()
        finally:
            picker.drop(peer_id)

    async def _receive(self, peer_id: str, stream: Stream[BlobChunk], index: int | None) -> bytes:
        """Reads one reply, with this chunk if any; returns the chunks that the source has."""
        assert self.file is not None
        reply = await stream.read(timeout_s=transfers.CALL_S_MAX / 2)
        if reply is None:
            raise UnreachableError("it has ended the transfer")
        if reply.HasField("refusal"):
            raise RefusedError(clip(reply.refusal.detail), code=reply.refusal.code)
        if index is not None:
            data = bytes(transfers.data_of(reply))
            if not await asyncio.to_thread(self.file.write, index, data):
                raise ForgedError("it has sent a chunk that does not match its digest")
            self.received[peer_id in self._trusted] += len(data)
            report_progress(len(data))
            self._progress_at = clock.now()
            self._picker.received(peer_id, index, self._progress_at)
            self.changed.set()
            self.changed = asyncio.Event()
            if not self._picker.missing:
                self._ended.set()
        return reply.have

    def _fail(self, error: BaseException) -> None:
        self._error = error
        self._ended.set()
