"""Garbage collection in a directory or bucket deletes only the states that no network needs."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from s3_server import serving
from small_network import SNAPSHOT_EVERY, plain, submit, train

from p2pnet.client import ownership
from p2pnet.errors import LocalError
from p2pnet.log import compaction
from p2pnet.log.entries import parse_entry
from p2pnet.log.stores import open_store
from p2pnet.storage.blob_store import open_state
from p2pnet.storage.referenced_states import UNREFERENCED_S, clean, damaged, stored_networks
from p2pnet.v1 import log_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 5 * SNAPSHOT_EVERY


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with serving(monkeypatch, "states"):
        yield "s3://states/here"


@pytest.fixture(params=["directory", "bucket"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "bucket":
        return str(request.getfixturevalue("bucket"))
    return f"file://{tmp_path}/shared"


@pytest.mark.more
async def test_unused_states_are_deleted_after_a_grace_period(url: str, tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path / "nodes", state_url=url) as swarm:
        session = MemorySession(swarm)
        first = await submit(session, swarm["a"].peer_id)
        second = await submit(session, swarm["a"].peer_id, name="second", seed=6)
        await train(session, first, STEPS)
        await train(session, second, SNAPSHOT_EVERY)
        assert clean(url) == 0, "all are new"
        later = time.time() + 2 * UNREFERENCED_S
        found = {stored.name: stored for stored in stored_networks(url)}
        assert list(found["small"].steps) == [STEPS - SNAPSHOT_EVERY, STEPS]
        assert list(found["second"].steps) == [0, SNAPSHOT_EVERY]
        used = {digest for stored in found.values() for digest in stored.digests}
        stored = open_state(url, 1 << 30).written_at()
        assert clean(url, now=later) == len(stored) - len(used) > 0
        assert set(open_state(url, 1 << 30).written_at()) == used
        assert (await train(session, first, 2 * STEPS, first=STEPS + 1)).digest == plain(2 * STEPS)[
            0
        ]


@pytest.mark.more
async def test_states_of_a_cancelled_network_are_deleted(url: str, tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path / "nodes", state_url=url) as swarm:
        session = MemorySession(swarm)
        networks = [await submit(session, swarm["a"].peer_id, name=name) for name in ("a", "b")]
        for network in networks:  # both reach the same states
            await train(session, network, SNAPSHOT_EVERY)
        later = time.time() + 2 * UNREFERENCED_S
        await ownership.cancel(session, networks[0], keypair_of("owner"))
        clean(url, now=later)
        assert [damaged(url, network) for network in stored_networks(url)] == [[], []]
        assert open_state(url, 1 << 30).written_at()
        await ownership.cancel(session, networks[1], keypair_of("owner"))
        clean(url, now=later)
        assert not open_state(url, 1 << 30).written_at()


@pytest.mark.more
async def test_network_with_a_compacted_log_survives_a_takeover(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "ENTRIES_MAX", 4)
    for place in (url, ""):
        async with MemorySwarm(tmp_path / f"nodes{len(place)}", "abcd", state_url=place) as swarm:
            session = MemorySession(swarm)
            network = await submit(session, swarm["a"].peer_id)
            await train(session, network, 2 * STEPS)
            swarm.kill(swarm["a"].peer_id)
            found = await train(session, network, 4 * STEPS, first=2 * STEPS + 1)
            assert found.digest == plain(4 * STEPS)[0]
            if place:  # a store keeps two checkpoints
                log = open_store(place).read(network.network_id)
            else:
                log = swarm["b"].log_replica.histories()[0].entries
            assert len(log) < 12
            assert parse_entry(log[-1]).slot > 20


async def test_log_whose_checkpoint_is_too_large_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "ENTRIES_MAX", 4)
    monkeypatch.setattr(compaction, "WRITTEN_BYTES_MAX", 50)
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        await train(session, network, STEPS)
        assert "its checkpoint is too large" in swarm.emitted("uncompacted")[0]["reason"]
        assert "p2pnet state copy" in (await session.status(network)).detail


@pytest.mark.more
async def test_compaction_drops_an_expired_verdict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "ENTRIES_MAX", 4)
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        expired = log_pb2.Verdict(host=keypair_of("x").peer_id, ip_group="home", version=1)
        swarm["a"].orchestrator._find(network.network_id).state.verdicts.append(expired)
        await train(session, network, 2 * STEPS)
        (history,) = swarm["c"].log_replica.histories()
        assert parse_entry(history.entries[0]).HasField("checkpoint")
        assert not history.verdicts
        assert not swarm.emitted("uncompacted")


async def test_damaged_log_is_reported_and_nothing_is_deleted(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    url = f"file://{shared}"
    async with MemorySwarm(tmp_path / "nodes", state_url=url) as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        await train(session, network, STEPS)
    (stored,) = stored_networks(url)
    assert damaged(url, stored) == []
    (shared / stored.steps[STEPS]["fc1"].digest.hex()).write_bytes(b"garbage")
    assert damaged(url, stored) == [(STEPS, "fc1")]
    (shared / "log" / network.network_id / "00000002.entry").write_bytes(b"garbage")
    with pytest.raises(LocalError, match="log is damaged"):
        clean(url, now=time.time() + 2 * UNREFERENCED_S)


@pytest.mark.more
async def test_log_with_large_entries_is_compacted_every_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "TAIL_BYTES_MAX", 4000)
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, hosts_min=1)
        await train(session, network, 4 * STEPS)
        log = swarm["a"].log_replica.histories()[0].entries
        assert sum(entry.ByteSize() for entry in log[1:]) < 2 * compaction.TAIL_BYTES_MAX
