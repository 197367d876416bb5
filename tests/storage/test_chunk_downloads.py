"""In a community, blobs travel in chunks between members, within permissions and owners' wishes."""

from __future__ import annotations

import asyncio
import errno
import io
import logging
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from dht_samples import manifest
from memory_client import MemorySession
from memory_swarm import MemorySwarm

from p2pnet.base import waits
from p2pnet.base.keys import sha256
from p2pnet.errors import RefusedError, ResourceError, UnreachableError
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, NO_ACCESS, STATE_LOST
from p2pnet.storage import blob_server
from p2pnet.storage.blob_store import BlobStore
from p2pnet.storage.chunk_file import ChunkFile, chunk_count
from p2pnet.storage.chunk_picker import to_bitmap
from p2pnet.storage.transfers import CHUNK_BYTES
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.vnode_pb2 import BlobChunk, ChunksRequest, TrackRequest

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.usefixtures("without_logs")]

NET = "0" * 32
DATA = random.Random(0).randbytes(20 * CHUNK_BYTES + 1)
DIGEST = sha256(DATA)
UP_BYTES_PER_S = 1e6
COPY_S = len(DATA) / UP_BYTES_PER_S


@asynccontextmanager
async def community(path: Path, holders: str = "a") -> AsyncIterator[tuple[MemorySwarm, BlobRef]]:
    """Trusted nodes a and b, and volunteers x, y and z."""
    async with MemorySwarm(path, "abxyz") as swarm:
        swarm.found("ab")
        for node in swarm.nodes.values():
            node.machine.limit_bandwidth(UP_BYTES_PER_S, 10 * UP_BYTES_PER_S)
        for name in holders:
            swarm[name].store.put(DATA)
        ids = [swarm[name].peer_id for name in holders]
        yield swarm, BlobRef(digest=DIGEST, size_bytes=len(DATA), holders=ids)


async def fetch(swarm: MemorySwarm, names: str, ref: BlobRef, guard: Any = None) -> None:
    fetches = (swarm[name].run(swarm[name].blobs.fetch(ref, NET, "", guard)) for name in names)
    assert await asyncio.gather(*fetches) == [DATA] * len(names)


def copies(swarm: MemorySwarm, name: str) -> float:
    uplink = swarm[name].machine.uplink
    assert uplink is not None
    return uplink.carried_bytes / len(DATA)


def calls(swarm: MemorySwarm) -> Counter[str]:
    return Counter(call.method for call in swarm.sent_calls if call.method.startswith("Blob/"))


async def named(swarm: MemorySwarm) -> list[str]:
    reply = await swarm.ask("a", TrackRequest(digest=DIGEST, wants_peers=True))
    return sorted(swarm.names(reply.peers))


async def test_volunteers_serve_each_other_while_they_download(tmp_path: Path) -> None:
    async with community(tmp_path) as (swarm, ref):
        began = swarm.loop.time()
        await fetch(swarm, "xyz", ref)
        assert copies(swarm, "a") < 1.6
        assert swarm.loop.time() - began < 1.7 * COPY_S
        assert await named(swarm) == ["x", "y", "z"]
        assert [file.name for file in swarm["x"].store.path.iterdir()] == [DIGEST.hex()]


async def test_volunteer_among_the_holders_is_a_source(tmp_path: Path) -> None:
    async with community(tmp_path, "az") as (swarm, ref):
        await fetch(swarm, "xxx", ref)  # one download for all three
        assert copies(swarm, "z") > 0.3
        assert copies(swarm, "a") + copies(swarm, "z") < 1.1


async def test_client_fetches_from_volunteers_and_is_not_named(tmp_path: Path) -> None:
    async with community(tmp_path) as (swarm, ref):
        await fetch(swarm, "x", ref)
        assert await MemorySession(swarm, "y").fetch(ref, "") == DATA
        assert copies(swarm, "x") > 0.3
        assert await named(swarm) == ["x"]


async def test_paused_volunteer_sends_nothing(tmp_path: Path) -> None:
    async with community(tmp_path) as (swarm, ref):
        await fetch(swarm, "x", ref)
        swarm["x"].blobs.downloads.is_paused = lambda: True
        await fetch(swarm, "yz", ref)
        assert copies(swarm, "x") < 0.01


@pytest.mark.parametrize("name", ["a", "z"])
async def test_holder_that_sends_no_chunks_is_asked_with_get_or_left_out(
    tmp_path: Path, name: str
) -> None:
    async with community(tmp_path, "az") as (swarm, ref):
        del swarm[name].methods["Blob/Track"], swarm[name].methods["Blob/Chunks"]
        await fetch(swarm, "x", ref)
        assert calls(swarm)["Blob/Get"] == (name == "a")


async def test_small_blobs_and_updates_take_one_get_and_are_never_listed(tmp_path: Path) -> None:
    async with community(tmp_path, "az") as (swarm, ref):
        small = await swarm["a"].blobs.store(DATA[: 2 * CHUNK_BYTES], NET, (), "")
        await swarm["x"].blobs.fetch(small, NET, "")
        await swarm["x"].blobs.hold(ref, NET, bytes_max=len(DATA))  # as an update is fetched
        await fetch(
            swarm, "y", BlobRef(digest=DIGEST, size_bytes=len(DATA), holders=ref.holders[1:])
        )
        assert calls(swarm) == {"Blob/Get": 3}
        assert await named(swarm) == []


async def test_a_trusted_node_fetches_and_serves_like_other_members(tmp_path: Path) -> None:
    async with community(tmp_path, "a") as (swarm, ref):
        await fetch(swarm, "b", ref)
        assert calls(swarm)["Blob/Get"] == 0
        assert await named(swarm) == ["b"]


async def test_local_blob_opens_no_partial_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with community(tmp_path, "ax") as (swarm, ref):
        monkeypatch.delattr(BlobStore, "receiving")
        await fetch(swarm, "x", ref)


async def test_restart_keeps_the_chunks_and_replaces_a_damaged_one(tmp_path: Path) -> None:
    async with community(tmp_path) as (swarm, ref):
        swarm["x"].begin(swarm["x"].blobs.hold(ref, NET))
        await asyncio.sleep(0.7 * COPY_S)
        swarm.kill(swarm["x"].peer_id)
        (partial,) = swarm["x"].store.path.iterdir()
        kept = partial.read_bytes()
        at = next(at for at in range(0, len(kept), CHUNK_BYTES) if any(kept[at : at + 64]))
        partial.write_bytes(kept[:at] + bytes(64) + kept[at + 64 :])
        swarm.restart(swarm["x"].peer_id)
        await fetch(swarm, "x", ref)
        assert 1 < copies(swarm, "a") < 1.25


async def test_other_trusted_node_takes_over_a_dead_ones_share(tmp_path: Path) -> None:
    async with community(tmp_path, "ab") as (swarm, ref):
        swarm.world.after(1.0, swarm["a"].machine.vanish)
        began = swarm.loop.time()
        await fetch(swarm, "xyz", ref)
        assert swarm.loop.time() - began < 3 * COPY_S
        assert not calls(swarm)["Blob/Get"]


async def test_download_fails_in_time_without_holders_and_keeps_its_chunks(tmp_path: Path) -> None:
    async with community(tmp_path) as (swarm, ref):
        swarm.world.after(COPY_S / 2, swarm["a"].machine.kill)
        with pytest.raises(UnreachableError, match="cannot be fetched now"):
            async with asyncio.timeout(60):
                await swarm["x"].blobs.hold(ref, NET)
        swarm["a"].machine.restart()
        await fetch(swarm, "x", ref)
        assert copies(swarm, "a") < 1.25


async def test_copy_that_was_damaged_after_its_first_use_counts_as_lost(tmp_path: Path) -> None:
    async with community(tmp_path) as (swarm, ref):
        await swarm.ask("a", TrackRequest(digest=DIGEST, wants_digests=True))
        (swarm["a"].store.path / DIGEST.hex()).write_bytes(bytes(64) + DATA[64:])
        with pytest.raises(RefusedError) as refusal:
            await fetch(swarm, "x", ref)
        assert refusal.value.code == STATE_LOST
        assert not swarm["a"].store.has(DIGEST.hex())


async def test_restricted_blob_is_neither_tracked_nor_sent_nor_passed_on(tmp_path: Path) -> None:
    async with community(tmp_path) as (swarm, ref):

        async def only_x(digest: bytes, network_id: str, caller: Any) -> None:
            if caller.peer_id != swarm["x"].peer_id:
                raise RefusedError("no export", code=NO_ACCESS)

        async def first_reply(name: str) -> BlobChunk:
            peer_id = swarm[name].peer_id
            async with swarm["y"].stream(peer_id, "Blob/Chunks", BlobChunk, timeout_s=9) as stream:
                await stream.write(ChunksRequest(digest=DIGEST, chunks=b"\1"))
                reply: BlobChunk = await stream.read()
                return reply

        swarm["a"].blobs.local.access.check = only_x  # type: ignore[method-assign]
        permitted = asyncio.ensure_future(fetch(swarm, "x", ref, manifest()))
        await asyncio.sleep(0.9 * COPY_S)
        assert (await first_reply("a")).refusal.code == NO_ACCESS
        assert (await first_reply("x")).refusal.code == STATE_LOST
        assert (await swarm.ask("a", TrackRequest(digest=DIGEST))).refusal.code == NO_ACCESS
        with pytest.raises(RefusedError, match="no export"):
            await fetch(swarm, "y", ref)
        await permitted
        assert not (await first_reply("x")).data
        assert not (
            await swarm.ask("a", TrackRequest(digest=DIGEST, wants_peers=True), by="x")
        ).peers


async def test_progress_counts_consecutive_downloads(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, waits.logger.name)
    monkeypatch.setattr(waits, "_LOGGED", waits.Reporter(waits.logger.info))
    async with community(tmp_path) as (swarm, _):
        for at in range(3):  # each takes 3 s, too short for a report of its own
            ref = await swarm["a"].blobs.store(DATA[at : at + 6 * CHUNK_BYTES], NET, (), "")
            await swarm["x"].blobs.hold(ref, NET)
    (message,) = caplog.messages
    assert message.startswith("downloading weights or data: 4")


async def test_volunteer_refuses_to_be_a_tracker(tmp_path: Path) -> None:
    async with community(tmp_path, "ax") as (swarm, _):
        reply = await swarm.ask("x", TrackRequest(digest=DIGEST, wants_peers=True))
        assert "only a community's trusted nodes are trackers" in reply.refusal.detail


def test_chunk_that_does_not_fit_on_the_disk_is_not_counted() -> None:
    class Full(io.BytesIO):
        def flush(self) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    file = ChunkFile(Full(), 5, [sha256(b"chunk")])
    with pytest.raises(ResourceError, match="cannot be written to disk: No space left"):
        file.write(0, b"chunk")
    assert not file.have


async def answer(swarm: MemorySwarm, name: str, *requests: ChunksRequest) -> BlobChunk | None:
    """A node's first reply on a stream of these requests."""
    peer_id = swarm[name].peer_id
    async with swarm["y"].stream(peer_id, "Blob/Chunks", BlobChunk, timeout_s=9) as stream:
        for request in requests:
            await stream.write(request)
        await stream.done_writing()
        return await stream.read()


@pytest.mark.parametrize("why", ["RECEIVERS_MAX", "UPLOADS_MAX", "paused"])
async def test_only_a_volunteer_is_too_busy_to_send(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    async with community(tmp_path, "ax") as (swarm, _):
        first = ChunksRequest(digest=DIGEST, chunks=b"\1")
        assert (await answer(swarm, "x", first)).data == DATA[:CHUNK_BYTES]
        if why == "paused":
            swarm["a"].blobs.downloads.is_paused = swarm["x"].blobs.downloads.is_paused = lambda: (
                True
            )
        else:
            monkeypatch.setattr(blob_server, why, 0)
        assert (await answer(swarm, "x", first)).refusal.code == BUSY
        assert (await answer(swarm, "a", first)).data == DATA[:CHUNK_BYTES]


async def test_chunks_that_a_peer_lacks_are_refused(tmp_path: Path) -> None:
    async with community(tmp_path) as (swarm, _):
        beyond = ChunksRequest(digest=DIGEST, chunks=to_bitmap(1 << chunk_count(len(DATA))))
        assert (await answer(swarm, "a", beyond)).refusal.code == BAD_REQUEST
        assert (await answer(swarm, "b", beyond)).refusal.code == STATE_LOST
        assert await answer(swarm, "a") is None


async def test_tracker_states_no_digests_of_a_damaged_copy(tmp_path: Path) -> None:
    async with community(tmp_path) as (swarm, _):
        (swarm["a"].store.path / DIGEST.hex()).write_bytes(bytes(64) + DATA[64:])
        reply = await swarm.ask("a", TrackRequest(digest=DIGEST, wants_digests=True))
        assert (reply.refusal.code, reply.chunk_digests) == (STATE_LOST, [])
        assert not swarm["a"].store.has(DIGEST.hex())
