"""A holder of a state's base gets only the patch; whatever goes wrong, it gets the whole state."""

from __future__ import annotations

import asyncio
import io
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from operator import add
from pathlib import Path
from typing import Any

import pytest
from dht_samples import manifest
from memory_client import MemorySession
from memory_swarm import MemorySwarm

from p2pnet.base.keys import sha256
from p2pnet.client.state_upload import StateUpload, held_state
from p2pnet.errors import RefusedError
from p2pnet.hops.refusals import BAD_REQUEST, NO_ACCESS, STATE_LOST
from p2pnet.storage import blob_server, patches
from p2pnet.storage.delta_store import StoredDelta
from p2pnet.storage.transfers import CHUNK_BYTES
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.vnode_pb2 import BlobChunk

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.usefixtures("without_logs")]

NET, BASE_NET = "0" * 32, "1" * 32
SMALL, LARGE = CHUNK_BYTES // 2, 4 * CHUNK_BYTES  # fetched with one Get, and in chunks
PATCH = random.Random(1).randbytes(20_000)
ONLY_THE_PATCH = 1.5 * len(PATCH)


class Club:
    """Of the trusted nodes a and b, a has a base and a state. Merging is concatenation."""

    def __init__(self, swarm: MemorySwarm, size_bytes: int) -> None:
        swarm.found("ab")
        for node in swarm.nodes.values():
            node.machine.limit_bandwidth(1e6, 1e7)
            node.store.apply = add
        self.swarm, self.base = swarm, random.Random(0).randbytes(size_bytes)
        self.state, self.ref = self.base + PATCH, self.release(PATCH)

    def release(self, patch: bytes) -> BlobRef:
        store = self.swarm["a"].store
        store.add_delta(store.put(self.base + patch), store.put(self.base), patch)
        return self.ref_to(self.base + patch)

    def ref_to(self, data: bytes) -> BlobRef:
        return BlobRef(digest=sha256(data), size_bytes=len(data), holders=[self.swarm["a"].peer_id])

    async def give_base(self, name: str, guard: Any = None) -> None:
        await self.swarm[name].blobs.store(self.base, BASE_NET, (), "", guard)

    async def fetch(self, name: str, ref: BlobRef | None = None) -> float:
        """Returns the bytes that the node has received meanwhile."""
        node, ref, before = self.swarm[name], ref or self.ref, self.received(name)
        assert sha256(await node.run(node.blobs.fetch(ref, NET, ""))) == ref.digest
        return self.received(name) - before

    def received(self, name: str) -> float:
        return self.swarm[name].machine.downlink.carried_bytes

    async def put_patch(self, user: str, patch: bytes = PATCH) -> None:
        await MemorySession(self.swarm, user).put_patch(
            self.swarm["b"].peer_id, self.ref, sha256(self.base), patch, network_id=NET, guard=None
        )


@asynccontextmanager
async def a_club(path: Path, size_bytes: int = SMALL) -> AsyncIterator[Club]:
    async with MemorySwarm(path, "abxy") as swarm:
        yield Club(swarm, size_bytes)


@pytest.mark.parametrize("size_bytes", [SMALL, LARGE])
async def test_only_a_holder_of_the_base_gets_the_patch(tmp_path: Path, size_bytes: int) -> None:
    async with a_club(tmp_path, size_bytes) as club:
        await club.give_base("x", manifest())
        await asyncio.gather(club.fetch("x"), club.fetch("x"))
        assert len(PATCH) < club.received("x") < ONLY_THE_PATCH
        assert await club.fetch("y") > size_bytes
        assert list(club.swarm["y"].store.written_at()) == [club.ref.digest.hex()]
        has_served = club.swarm["x"].machine.uplink.carried_bytes > CHUNK_BYTES
        assert has_served == (size_bytes == LARGE)


async def test_a_discarded_base_still_serves_the_next_release(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        await club.give_base("x")
        await club.fetch("x")
        await club.swarm["x"].blobs.discard(BASE_NET)
        assert await club.fetch("x", club.release(PATCH[::-1])) < ONLY_THE_PATCH
        assert await club.fetch("x", club.ref_to(club.base)) < 2000
        await club.swarm["x"].blobs.discard(NET)
        assert not club.swarm["x"].store.used_bytes()


async def test_another_networks_state_is_reused_only_if_a_holder_permits(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        for name in "xy":
            await club.give_base(name, manifest())
        assert await club.fetch("x", club.ref_to(club.base)) < 2000
        await club.swarm["a"].blobs.local.access.put(sha256(club.base), manifest())
        with pytest.raises(RefusedError, match="belongs to another network"):
            await club.fetch("y", club.ref_to(club.base))


async def test_a_trusted_node_fetches_the_base_once(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        assert await club.fetch("b") < SMALL + ONLY_THE_PATCH
        assert await club.fetch("b", club.release(PATCH[::-1])) < ONLY_THE_PATCH


async def test_a_repaired_replica_gets_the_patch(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        await club.give_base("b")
        a, b = club.swarm["a"], club.swarm["b"]
        ref = await a.run(a.blobs.keep_copies(club.ref, NET, [b.peer_id], ""))
        assert b.peer_id in ref.holders
        assert club.received("b") < ONLY_THE_PATCH


async def test_a_client_merges_with_its_nodes_base(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(patches, "apply_patch", add)
    async with a_club(tmp_path) as club:
        await club.give_base("x")
        uplink = club.swarm["a"].machine.uplink
        assert await MemorySession(club.swarm, "x").fetch(club.ref, "") == club.state
        assert len(PATCH) < uplink.carried_bytes < ONLY_THE_PATCH
        assert await MemorySession(club.swarm, "y").fetch(club.ref, "") == club.state
        monkeypatch.setattr(patches, "apply_patch", lambda base, patch: base)
        assert await MemorySession(club.swarm, "x").fetch(club.ref, "") == club.state


@pytest.mark.parametrize(
    "fault", ["wrong", "cut off", "endless", "oversized", "own base", "damaged", "damaged base"]
)
async def test_a_bad_delta_is_replaced_by_the_whole_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async with a_club(tmp_path) as club:
        await club.give_base("b")
        holder, store, base = club.swarm["a"], club.swarm["b"].store, sha256(club.base).hex()
        offered = {
            "wrong": StoredDelta(base, PATCH[::-1]),
            "oversized": StoredDelta(base, club.state * 4),
            "own base": StoredDelta(club.ref.digest.hex(), PATCH),
        }
        sent = {"cut off": PATCH[:100], "endless": random.Random(2).randbytes(2 * SMALL)}
        if fault in offered:
            monkeypatch.setattr(blob_server, "is_worth_sending", lambda *sizes: True)
            holder.store.delta_of = lambda digest: offered[fault]
        elif fault in sent:
            holder.blobs.server._open = lambda request: io.BytesIO(
                sent[fault] if request.patch_of else club.state
            )
        elif fault == "damaged":
            next(holder.store.path.glob("*.delta")).write_bytes(b"damaged")
        else:
            (store.path / base).write_bytes(b"damaged")
        assert SMALL < await club.fetch("b") < 4 * SMALL
        assert (store.get(club.ref.digest.hex()), store.delta_count()) == (club.state, 0)


@pytest.mark.parametrize("room_bytes", [0, 2 * len(PATCH)])
async def test_a_full_disk_stops_no_fetch(tmp_path: Path, room_bytes: int) -> None:
    async with a_club(tmp_path) as club:
        store = club.swarm["x"].store
        store.bytes_max = SMALL + room_bytes
        await club.give_base("x")
        await club.fetch("x")
        assert store.has(club.ref.digest.hex()) == bool(room_bytes)
        assert store.used_bytes() <= store.bytes_max


async def test_a_patch_is_guarded_like_its_state(tmp_path: Path) -> None:
    async with a_club(tmp_path) as club:
        holder, member, digest = club.swarm["a"], club.swarm["x"], club.ref.digest
        offer = await patches.probe(member, holder.peer_id, club.ref, NET)
        assert await patches.fetch_patch(member, offer, club.ref, NET) == PATCH
        await holder.blobs.local.access.put(digest, manifest())
        with pytest.raises(RefusedError) as refused:
            await patches.fetch_patch(member, offer, club.ref, NET)
        assert refused.value.code == NO_ACCESS

        holder.store.add_delta(holder.store.put(club.state + b"+"), digest.hex(), b"+")
        await holder.blobs.local.delete(
            [digest]
        )  # its guard goes, but its patch stays for the next one
        with pytest.raises(RefusedError) as refused:
            await patches.fetch_patch(member, offer, club.ref, NET)
        assert refused.value.code == STATE_LOST


@pytest.mark.parametrize("fault", ["wrong", "oversized", "no governor", "foreign base"])
async def test_a_bad_upload_of_a_patch_stores_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async with a_club(tmp_path) as club:
        await club.give_base("b", manifest() if fault == "foreign base" else None)
        if fault == "oversized":
            monkeypatch.setattr(blob_server, "PATCH_BYTES_MAX", len(PATCH) - 1)
        user = "a" if fault == "no governor" else "owner"
        with pytest.raises(RefusedError) as refused:
            await club.put_patch(user, PATCH[:-1] if fault == "wrong" else PATCH)
        assert refused.value.code == BAD_REQUEST
        assert club.swarm["b"].store.used_bytes() == SMALL


@pytest.mark.parametrize("is_old", [False, True])
async def test_a_governor_moves_patches_unless_the_node_is_old(
    tmp_path: Path, is_old: bool
) -> None:
    async with a_club(tmp_path) as club:
        node, governor = club.swarm["b"], MemorySession(club.swarm, "owner")
        put = node.methods["Blob/Put"]

        async def without_base(requests: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
            async for raw in requests:
                chunk = BlobChunk.FromString(raw)
                chunk.ClearField("base")
                yield chunk.SerializeToString()

        if is_old:
            node.methods["Blob/Put"] = replace(
                put, run=lambda requests, *rest: put.run(without_base(requests), *rest)
            )
        upload = StateUpload(governor, manifest(), guarded=False)
        for ref in (club.ref, club.release(PATCH[::-1])):
            is_held = await upload.offer(node.peer_id, held_state(governor, ref, ref.holders))
            assert is_held == node.store.has(ref.digest.hex()) == (not is_old)
        assert club.received("b") < (ONLY_THE_PATCH if is_old else SMALL + 3 * ONLY_THE_PATCH)
