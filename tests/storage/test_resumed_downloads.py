"""Transfers finish on slow links, and downloads continue after a failure or a restart."""

from __future__ import annotations

import asyncio
import math
import os
import random
from collections.abc import AsyncGenerator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from memory_swarm import MemorySwarm

from p2pnet.base.keys import sha256
from p2pnet.base.progress_shell import progress_timeout
from p2pnet.errors import ForgedError, ResourceError, UnreachableError
from p2pnet.net.rpc.bandwidth_limit import Bandwidth
from p2pnet.net.rpc.methods import Caller, method_for
from p2pnet.storage import blob_store, transfers
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.blob_store import DOWNLOADS_KEPT_S, BlobStore
from p2pnet.storage.transfers import BLOB_BYTES_PER_S_MIN, CHUNK_BYTES, transfer_s
from p2pnet.v1 import common_pb2
from p2pnet.v1.vnode_pb2 import BlobChunk, BlobGetRequest

pytestmark = pytest.mark.runs_on("virtual asyncio")

NET = "0" * 32
DATA = random.Random(0).randbytes(10 * CHUNK_BYTES + 1)
DIGEST = sha256(DATA)
HALF = 5 * CHUNK_BYTES
CALL_S_MAX = 60.0


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blob_store, "LARGE_BYTES", 0)
    monkeypatch.setattr(transfers, "CALL_S_MAX", CALL_S_MAX)


def held_by(swarm: MemorySwarm, names: str) -> common_pb2.BlobRef:
    for name in names:
        swarm[name].store.put(DATA)
    holders = [swarm[name].peer_id for name in names]
    return common_pb2.BlobRef(digest=DIGEST, size_bytes=len(DATA), holders=holders)


def uplink(swarm: MemorySwarm, name: str, bytes_per_s: float = math.inf) -> list[int]:
    """Limits a holder's bandwidth; the list collects the sizes of the chunks that it sends."""
    real, sent = swarm[name].methods["Blob/Get"], []

    async def run(requests: Any, caller: Caller, write: Any) -> None:
        async def counted(reply: bytes) -> None:
            await write(reply)
            sent.append(len(BlobChunk.FromString(reply).data))

        await Bandwidth(bytes_per_s, math.inf).served(real).run(requests, caller, counted)

    swarm[name].methods["Blob/Get"] = replace(real, run=run)
    return sent


def stalls_after(swarm: MemorySwarm, name: str, data: bytes) -> None:
    async def get(request: BlobGetRequest, caller: Caller) -> AsyncGenerator[BlobChunk, None]:
        for at in range(request.offset, len(data), CHUNK_BYTES):
            yield BlobChunk(size_bytes=len(DATA), data=data[at : at + CHUNK_BYTES])
        await asyncio.Event().wait()

    swarm[name].methods["Blob/Get"] = method_for(get, timeout_s=math.inf)


def files(store: BlobStore) -> dict[str, int]:
    return {file.name: file.stat().st_size for file in store.path.iterdir()}


@pytest.mark.parametrize("bytes_per_s", [70_000, 30_000])
async def test_slow_download_sends_every_byte_once(tmp_path: Path, bytes_per_s: int) -> None:
    assert len(DATA) / bytes_per_s > CALL_S_MAX
    async with MemorySwarm(tmp_path, "ab") as swarm:
        sent = uplink(swarm, "b", bytes_per_s)
        assert await swarm["a"].blobs.fetch(held_by(swarm, "b"), NET, "") == DATA
        assert sum(sent) == len(DATA)
        assert files(swarm["a"].store) == {DIGEST.hex(): len(DATA)}


async def test_slow_upload_is_not_cut_off(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        methods = swarm["b"].methods
        methods["Blob/Put"] = Bandwidth(math.inf, 64 << 10).served(methods["Blob/Put"])
        began, timeout_s = swarm.loop.time(), transfer_s(len(DATA))
        await swarm["a"].put_blob(swarm["b"].peer_id, DATA, network_id=NET, timeout_s=timeout_s)
        assert swarm.loop.time() - began > CALL_S_MAX
        assert swarm["b"].store.get(DIGEST.hex()) == DATA


async def transfer_at(swarm: MemorySwarm, direction: str, bytes_per_s: float) -> None:
    """Moves DATA over a link of that speed, for a caller that has a timeout of its own."""
    mine, theirs = swarm["a"], swarm["b"]
    mine.machine.limit_bandwidth(bytes_per_s, bytes_per_s)
    async with progress_timeout(301):
        if direction == "up":
            await mine.put_blob(theirs.peer_id, DATA, network_id=NET, timeout_s=300)
            assert theirs.store.get(DIGEST.hex()) == DATA
        else:
            theirs.store.put(DATA)
            assert await mine.get_blob(theirs.peer_id, DIGEST, timeout_s=300) == DATA


@pytest.mark.parametrize("direction", ["up", "down"])
async def test_transfer_times_out_only_below_the_minimum_rate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, direction: str
) -> None:
    monkeypatch.setattr(transfers, "CALL_S_MAX", 300.0)
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await transfer_at(swarm, direction, 10_000)
        with pytest.raises(UnreachableError, match=r"has stalled|too slowly"):
            await transfer_at(swarm, direction, BLOB_BYTES_PER_S_MIN / 3)


async def test_very_slow_holder_is_left_for_the_next(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        slow, fast, began = uplink(swarm, "b", 30_000), uplink(swarm, "c"), swarm.loop.time()
        await swarm["a"].blobs.hold(held_by(swarm, "bc"), NET)
        assert swarm.loop.time() - began < CALL_S_MAX
        assert 0 < sum(slow) == len(DATA) - sum(fast)


@pytest.mark.parametrize("is_wrong", [False, True])
async def test_next_holder_continues_and_is_not_blamed_for_wrong_bytes(
    tmp_path: Path, is_wrong: bool
) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        stalls_after(swarm, "b", bytes(HALF) if is_wrong else DATA[:HALF])
        sent = uplink(swarm, "c")
        assert await swarm["a"].blobs.fetch(held_by(swarm, "bc"), NET, "") == DATA
        assert sum(sent) == len(DATA) - HALF + is_wrong * len(DATA)


async def test_holder_that_always_sends_wrong_bytes_is_given_up(tmp_path: Path) -> None:
    async def get(request: BlobGetRequest, caller: Caller) -> AsyncGenerator[BlobChunk, None]:
        yield BlobChunk(size_bytes=len(DATA), data=bytes(CHUNK_BYTES))

    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm["b"].methods["Blob/Get"] = method_for(get)
        with pytest.raises(ForgedError):
            await swarm["a"].get_blob(swarm["b"].peer_id, DIGEST, timeout_s=20)


async def test_download_continues_after_a_restart(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        stalls_after(swarm, "b", DATA[:HALF])
        with pytest.raises(UnreachableError):
            await swarm["a"].blobs.hold(held_by(swarm, "b"), NET)
        store, sent = BlobStore(swarm["a"].store.path, 1 << 30), uplink(swarm, "c")
        await BlobService(store, swarm["a"]).hold(held_by(swarm, "c"), NET)
        assert sum(sent) == len(DATA) - HALF
        assert files(store) == {DIGEST.hex(): len(DATA)}


async def test_two_downloads_of_one_state_do_not_share_a_file(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        ref, blobs = held_by(swarm, "b"), swarm["a"].blobs
        assert await asyncio.gather(*(blobs.fetch(ref, NET, "") for _ in "12")) == [DATA] * 2
        assert files(swarm["a"].store) == {DIGEST.hex(): len(DATA)}


@pytest.fixture
def store(tmp_path: Path) -> BlobStore:
    return BlobStore(tmp_path, 250)


def interrupt(store: BlobStore, digit: str, error: type[Exception] = UnreachableError) -> None:
    with pytest.raises(error), store.receiving(200, 64 * digit) as file:  # noqa: PT012
        file.write(bytes(100))
        file.flush()
        os.utime(file.name, (at := os.stat(file.name).st_mtime + int(digit), at))
        raise error("interrupted")


def test_interrupted_downloads_stay_within_the_quota_and_expire(store: BlobStore) -> None:
    for digit in "123":
        interrupt(store, digit)
    assert sorted(name[-1] for name in files(store)) == ["2", "3"]
    newest = next(store.path.glob("*3"))
    os.utime(newest, (at := newest.stat().st_mtime - DOWNLOADS_KEPT_S - 60, at))
    store.tidy()
    assert [name[-1] for name in files(store)] == ["2"]
    digest = store.put(bytes(200))
    assert files(store) == {digest: 200}


def test_download_that_fills_the_disk_is_not_kept(store: BlobStore) -> None:
    interrupt(store, "1", ResourceError)
    assert not files(store)
