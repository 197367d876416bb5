"""A node's saved state: written atomically, validated on reading, and never fatal."""

from __future__ import annotations

import errno
import itertools
import logging
import os
import random
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from memory_network import MemoryFabric

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.dht import snapshot
from p2pnet.dht.dht_shell import Dht
from p2pnet.errors import CancelledByUs
from p2pnet.gossip.gossip_shell import Gossip
from p2pnet.gossip.snapshot import KnownMember, serialise
from p2pnet.gossip.statements import Capabilities, build_member_record
from p2pnet.net.network import PeerInfo
from p2pnet.node import persistence
from p2pnet.node.persistence import Ports, SavedState
from p2pnet.records.keyspace import vnode_key
from p2pnet.records.manifest import network_id_of
from p2pnet.records.record import ALLOCATION, make_record
from p2pnet.records.validators import open_record
from p2pnet.v1 import common_pb2, records_pb2

pytestmark = pytest.mark.runs_on("trio")

WALL_MS = 1_800_000_000_000
OURS, OTHER = (KeyPair.from_seed(bytes([n]) * 32) for n in (1, 2))
OTHERS_MEMBER_RECORD = build_member_record(
    OTHER, incarnation=1, sequence=0, addrs=("/ip4/192.0.2.7/tcp/4001",)
)  # fmt: skip


def record(vnode: str) -> tuple[bytes, common_pb2.Signed]:
    """Returns a valid record and its key."""
    manifest = records_pb2.Manifest(
        owner=OTHER.public_key, name="n", spec_digest=bytes(32), any_orchestrator=True
    )
    grant = OTHER.sign(keys.MANIFEST, manifest.SerializeToString(deterministic=True))
    body = records_pb2.Allocation(
        network_id=network_id_of(grant), vnode=vnode, host=OTHER.peer_id, term=1,
        claimant=OTHER.peer_id, role="primary", lease_s=30, manifest=grant,
    )  # fmt: skip
    accepted = OTHER.sign(keys.ACCEPTANCE, body.SerializeToString(deterministic=True))
    key = vnode_key(body.network_id, vnode)
    signed = make_record(
        OTHER, key, ALLOCATION, term=1, sequence=1, ttl_s=3600, issued_at_ms=WALL_MS,
        body=accepted.SerializeToString(deterministic=True),
    )  # fmt: skip
    return key, signed


class NodeRun:
    """The persistent parts of one run of a node, with clocks that the test controls."""

    def __init__(self, directory: Path, at_s: float = 0.0) -> None:
        self.at_s = at_s
        network = MemoryFabric().network(OURS, "/ip4/127.0.0.1/tcp/4000")
        self.gossip = Gossip(
            network, OURS, grpc_targets=[], certificate_der=b"", capabilities=Capabilities(),
            incarnation=1, rng=random.Random(0), now=lambda: self.at_s,
        )  # fmt: skip
        self.dht = Dht(
            network, open_record, rng=random.Random(0), now=lambda: self.at_s, wall_ms=self.wall_ms
        )
        self.remembered = SavedState(
            directory, OURS.peer_id, self.gossip, self.dht, rng=random.Random(0),
            now=lambda: self.at_s, wall_ms=self.wall_ms,
        )  # fmt: skip

    def wall_ms(self) -> int:
        """The wall clock."""
        return WALL_MS + round(self.at_s * 1000)

    async def begin(self) -> list[KnownMember]:
        """Restores the saved state."""
        members = await self.remembered.read_members()
        await self.remembered.restore_records()
        return members

    async def put(self, *vnodes: str) -> None:
        """Stores records, with the other peer as the provider of their keys."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self.dht.run)
            for vnode in vnodes:
                assert await self.dht.put(record(vnode)[1]) == 1
            nursery.cancel_scope.cancel()

    async def age_s(self, vnode: str) -> float | None:
        """The age of a stored record."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self.dht.run)
            found = await self.dht.get(record(vnode)[0])
            nursery.cancel_scope.cancel()
        return found[0].age_s if found else None


async def test_records_survive_a_restart_and_keep_ageing(tmp_path: Path) -> None:
    first = NodeRun(tmp_path)
    assert await first.begin() == []
    await first.put("a", "b")
    first.at_s = 10.0
    await first.remembered.save()
    second = NodeRun(tmp_path, at_s=500.0)
    assert await second.begin() == []
    assert await second.age_s("a") == pytest.approx(500.0)
    assert second.dht.stats()["records"] == 2


async def test_saved_members_survive_a_run_that_meets_nobody(
    tmp_path: Path,
) -> None:
    (tmp_path / "peers").write_bytes(serialise([KnownMember(OTHERS_MEMBER_RECORD, WALL_MS)]))
    for at_s in (100.0, 200.0):
        node_run = NodeRun(tmp_path, at_s)
        (member,) = await node_run.begin()
        assert member == KnownMember(OTHERS_MEMBER_RECORD, WALL_MS)
        await node_run.remembered.save()


@pytest.mark.parametrize("file", ["peers", "records"])
@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "another kind of file"),
        (b'["/ip4/1.2.3.4/tcp/1"]', "another kind of file"),
        (serialise([]) + b"\0", "damaged|another kind"),
        (snapshot.serialise(snapshot.StoreSnapshot(), 0)[:-1] + b"\1\1", "damaged|another kind"),
    ],
)
async def test_a_damaged_file_gives_one_warning_and_an_empty_state(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, file: str, content: bytes, why: str
) -> None:
    (tmp_path / file).write_bytes(content)
    node_run = NodeRun(tmp_path)
    assert await node_run.begin() == []
    assert node_run.dht.stats()["records"] == 0
    (warning,) = caplog.records
    assert warning.levelno == logging.WARNING
    assert str(tmp_path / file) in warning.message
    assert "\n" not in warning.message
    await node_run.put("a")  # the next save repairs the file
    await node_run.remembered.save()
    caplog.clear()
    again = NodeRun(tmp_path)
    await again.begin()
    if file == "records":
        assert again.dht.stats()["records"] == 1
        assert not caplog.records


async def test_an_oversized_or_unreadable_file_is_skipped(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "records").write_bytes(bytes(100))
    (tmp_path / "peers").mkdir()
    monkeypatch.setattr(snapshot, "STORE_FILE", replace(snapshot.STORE_FILE, bytes_max=99))
    assert await NodeRun(tmp_path).begin() == []
    assert [record.levelno for record in caplog.records] == [logging.WARNING] * 2


async def test_a_full_disk_is_logged_once_and_the_node_continues(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    node_run = NodeRun(tmp_path)
    await node_run.begin()
    await node_run.put("a")
    await node_run.remembered.save()
    before = (tmp_path / "records").read_bytes()
    fsync = os.fsync

    def full(fd: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    for vnode in ("b", "c", "d"):
        await node_run.put(vnode)
        await node_run.remembered.save()
    (warning,) = caplog.records
    assert "No space left" in warning.message
    assert "the node continues" in warning.message
    assert (tmp_path / "records").read_bytes() == before
    assert os.listdir(tmp_path) == ["records"], "no half of a file stays"
    monkeypatch.setattr(os, "fsync", fsync)
    await node_run.remembered.save()  # the disk has space again
    again = NodeRun(tmp_path)
    await again.begin()
    assert again.dht.stats()["records"] == 4


async def test_nothing_is_written_without_changes(tmp_path: Path) -> None:
    node_run = NodeRun(tmp_path)
    await node_run.begin()
    await node_run.remembered.save()
    assert os.listdir(tmp_path) == []
    await node_run.put("a")
    await node_run.remembered.save()
    (tmp_path / "records").unlink()
    await node_run.remembered.save()
    assert os.listdir(tmp_path) == []


async def test_records_are_not_overwritten_before_they_are_fully_restored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = NodeRun(tmp_path)
    await first.begin()
    await first.put("a", "b", "c")
    await first.remembered.save()
    before = (tmp_path / "records").read_bytes()
    monkeypatch.setattr(persistence, "RESTORED_AT_ONCE", 1)
    second = NodeRun(tmp_path)
    async with trio.open_nursery() as nursery:
        await nursery.start(second.remembered.restore_records)
        some = second.dht.stats()["records"]
        await second.put("d")
        await second.remembered.save()
    assert some == 1, "the DHT serves while the others are verified"
    assert second.dht.stats()["records"] == 4
    await second.remembered.save()
    assert (tmp_path / "records").read_bytes() != before


async def test_provider_hints_are_saved_too(tmp_path: Path) -> None:
    first = NodeRun(tmp_path)
    await first.begin()
    hint = snapshot.Hint(b"a key", PeerInfo(OTHER.peer_id, ("/ip4/192.0.2.7/tcp/1",)), 5.0, "")
    first.dht.restore(snapshot.StoreSnapshot(hints=[hint]))
    await first.remembered.save()
    second = NodeRun(tmp_path, at_s=100.0)
    await second.begin()
    (back,) = second.dht.held().hints
    assert (back.provider, back.age_s) == (hint.provider, pytest.approx(105.0))


def when_written(changes: list[float], until_s: float, *, size_bytes: int = 1000) -> list[float]:
    """Returns the times at which a file with these changes is written."""
    pace, written = persistence._WriteSchedule(0.0), []
    for step in range(round(until_s)):
        now = float(step)
        count = sum(at <= now for at in changes)
        if pace.due(count, now):
            written.append(now)
            pace.written(count, now, size_bytes, done=True)
    return written


def test_writes_are_frequent_at_first_and_then_back_off() -> None:
    assert when_written([], 1000) == []
    assert when_written([0.5], 1000) == [2.0]
    assert when_written([100.5], 1000) == [102.0]
    often = when_written([float(n) for n in range(0, 1000, 5)], 1000)
    assert often[:3] == [2.0, 6.0, 14.0]
    assert all(b - a >= persistence.SAVE_EVERY_S for a, b in itertools.pairwise(often[4:]))
    assert 25 <= len(often) <= 40


def test_constant_changes_are_still_written_and_large_files_rarely() -> None:
    restless = [n / 2 for n in range(2000)]
    assert when_written(restless, 1000)[:4] == [2.0, 7.0, 16.0, 33.0]
    assert len(when_written(restless, 1000)) <= 40
    assert len(when_written(restless, 1000, size_bytes=64 << 20)) <= 3
    assert len(when_written([float(n) for n in range(0, 1000, 5)], 1000, size_bytes=64 << 20)) <= 3


def test_a_failed_write_is_retried() -> None:
    pace = persistence._WriteSchedule(0.0)
    assert pace.due(1, 10.0) is False  # the change is too recent
    assert pace.due(1, 12.0)
    pace.written(1, 12.0, 0, done=False)
    assert not pace.due(1, 13.0)
    assert pace.due(1, 30.0)


async def test_records_published_before_the_dht_runs_are_put_once_it_does(
    tmp_path: Path,
) -> None:
    """Peers that remember a node's address call it as soon as it listens."""
    node_run = NodeRun(tmp_path)
    key, signed = record("a")
    with pytest.raises(CancelledByUs):
        await node_run.dht.publish(key, lambda: signed)
    assert await node_run.age_s("a") == pytest.approx(0.0)


ANY = "/ip4/127.0.0.1/tcp/0"
ANY_6 = "/ip6/::1/tcp/0"


async def listen(addr: str) -> trio.SocketListener:
    """Listens the way a node does."""
    (listener,) = await trio.open_tcp_listeners(int(addr.rpartition("/")[2]), host="127.0.0.1")
    return listener


async def test_ports_are_reused_if_they_are_free(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ports = Ports(tmp_path / "ports")
    assert await ports.reuse(ANY, ANY) == ANY
    first = await listen(ANY)
    port = first.socket.getsockname()[1]
    await ports.save({ANY: port, "grpc": port, ANY_6: port})
    again = Ports(tmp_path / "ports")
    assert await again.reuse(ANY, ANY) == ANY  # the port is in use
    assert str(port) in caplog.records[0].message
    await first.aclose()
    assert await again.reuse(ANY, "/ip4/127.0.0.1/tcp/4001") == "/ip4/127.0.0.1/tcp/4001"
    assert await again.reuse(ANY, ANY) == f"/ip4/127.0.0.1/tcp/{port}"
    assert await again.reuse("grpc", ANY) == ANY  # one port cannot serve both
    assert await again.reuse(ANY_6, ANY_6) == f"/ip6/::1/tcp/{port}"
    await (await listen(f"/ip4/127.0.0.1/tcp/{port}")).aclose()


@pytest.mark.parametrize("content", ["", "[1]", "{", '{"grpc": 7}', '{"grpc": "-1"}'])
async def test_a_damaged_ports_file_means_new_ports(tmp_path: Path, content: str) -> None:
    (tmp_path / "ports").write_text(content)
    assert await Ports(tmp_path / "ports").reuse("grpc", ANY) == ANY
