"""A replica persists its promises before it replies, and honours them after a restart."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import log_helpers as given
import pytest

from p2pnet.errors import LocalError, ResourceError
from p2pnet.log.history import History
from p2pnet.log.new_entries import new_checkpoint
from p2pnet.log.replication import replica_shell, replica_store
from p2pnet.log.replication.replica_shell import LogReplicaService
from p2pnet.net.rpc.methods import Caller
from p2pnet.v1 import common_pb2, log_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

ME, ONE, TWO = given.key(1), given.key(2), given.key(3)
OPEN = given.manifest(anybody=True, log_replicas=[ME.peer_id])
NETWORK = given.network_of(OPEN)


class ServedReplica:
    """A replica that is called the way gRPC would call it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._methods = LogReplicaService(ME, directory).services()["LogReplica"]

    async def __call__(self, method: str, request: Any, by: str, reply_type: Any) -> Any:
        async def requests() -> Any:
            yield request.SerializeToString()

        async def write(reply: bytes) -> None:
            raise AssertionError("no stream")

        raw = await self._methods[method].run(requests(), Caller(by, 5.0), write)
        return reply_type.FromString(raw)

    async def prepare(self, round: int, by: Any = ONE, slot: int = 1) -> log_pb2.PrepareReply:
        request = log_pb2.PrepareRequest(
            network_id=NETWORK, slot=slot, ballot=ballot(round, by), manifest=OPEN
        )
        reply: log_pb2.PrepareReply = await self(
            "Prepare", request, by.peer_id, log_pb2.PrepareReply
        )
        return reply

    async def accept(self, round: int, by: Any = ONE) -> log_pb2.AcceptReply:
        request = log_pb2.AcceptRequest(
            network_id=NETWORK, slot=1, ballot=ballot(round, by), entry=claim(by)
        )
        reply: log_pb2.AcceptReply = await self("Accept", request, by.peer_id, log_pb2.AcceptReply)
        return reply

    async def learn(
        self, entries: Sequence[common_pb2.Signed] = (), proofs: Sequence[log_pb2.Proof] = ()
    ) -> None:
        if not entries:
            entries = [claim(ONE)]
            proofs = [given.proof_of(History(NETWORK), entries[0], {ME.peer_id: ME})]
        request = log_pb2.LearnRequest(network_id=NETWORK, entries=entries, proofs=proofs)
        await self("Learn", request, ONE.peer_id, log_pb2.LearnReply)

    async def read(self) -> list[common_pb2.Signed]:
        request = log_pb2.ReadLogRequest(network_id=NETWORK)
        reply = await self("ReadLog", request, "anybody", log_pb2.ReadLogReply)
        return list(reply.entries)

    def again(self) -> ServedReplica:
        """The same replica after a restart."""
        return ServedReplica(self.directory)


def ballot(round: int, by: Any) -> log_pb2.Ballot:
    return log_pb2.Ballot(round=round, proposer=by.peer_id)


def claim(by: Any) -> common_pb2.Signed:
    entry: common_pb2.Signed = given.claim(History(NETWORK), by, OPEN)
    return entry


async def test_promise_survives_a_restart(tmp_path: Path) -> None:
    log_replica = ServedReplica(tmp_path / "keeper")
    assert (await log_replica.prepare(5)).promised
    after = log_replica.again()
    refused = await after.prepare(4, TWO)
    assert not refused.promised
    assert refused.ballot.round == 5
    assert not (await after.accept(4, TWO)).accepted


async def test_accepted_entry_survives_a_restart(tmp_path: Path) -> None:
    log_replica = ServedReplica(tmp_path / "keeper")
    await log_replica.prepare(5)
    assert (await log_replica.accept(5)).accepted
    promise = await log_replica.again().prepare(6, TWO)
    assert promise.promised
    assert promise.accepted.round == 5
    assert promise.entry == claim(ONE)


async def test_decided_entry_survives_a_restart(tmp_path: Path) -> None:
    log_replica = ServedReplica(tmp_path / "keeper")
    await log_replica.learn()
    after = log_replica.again()
    assert await after.read() == [claim(ONE)]
    reply = await after.prepare(9, TWO)
    assert reply.decided
    assert reply.entry == claim(ONE)
    assert os.listdir(tmp_path / "keeper" / NETWORK) == ["1"]


async def test_state_is_synced_to_disk_before_the_reply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done: list[str] = []
    (tmp_path / "keeper").mkdir()
    fsync, replace = os.fsync, os.replace

    def noted(name: str, real: Any) -> Any:
        def call(*args: Any) -> None:
            done.append(name)
            real(*args)

        return call

    monkeypatch.setattr(os, "fsync", noted("fsync", fsync))
    monkeypatch.setattr(os, "replace", noted("replace", replace))

    log_replica = ServedReplica(tmp_path / "keeper")
    for ask in (lambda: log_replica.prepare(5), lambda: log_replica.accept(5), log_replica.learn):
        await ask()
    # Each write syncs the file, renames it and syncs its folder; the first also syncs the parent.
    once = ["fsync", "replace", "fsync"]
    assert done == [*once, "fsync", *once, *once]
    done.clear()
    await log_replica.read()
    await log_replica.prepare(9)
    assert done == []  # nothing new to persist


@pytest.mark.parametrize("broken", ["fsync", "replace"])
async def test_after_a_write_error_nothing_is_promised_until_the_write_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, broken: str
) -> None:
    def full(*args: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    log_replica = ServedReplica(tmp_path / "keeper")
    assert (await log_replica.prepare(5)).promised
    with monkeypatch.context() as patch:
        patch.setattr(os, broken, full)
        # The core has promised 7 but the disk may lack it, so a restart could revoke any reply.
        for ask in (
            lambda: log_replica.prepare(7),
            lambda: log_replica.prepare(6),
            lambda: log_replica.accept(7),
            log_replica.learn,
            log_replica.read,
        ):
            with pytest.raises(ResourceError, match="No space left"):
                await ask()
        after = log_replica.again()
        assert (await after.prepare(4)).ballot.round == 5
    assert not (await log_replica.prepare(6)).promised, "there is room again, and it has promised 7"
    assert (await log_replica.again().prepare(6)).ballot.round == 7
    assert (await log_replica.accept(7)).accepted


async def test_replica_with_deleted_files_does_not_start_a_log_in_the_middle(
    tmp_path: Path,
) -> None:
    log_replica = ServedReplica(tmp_path / "keeper")
    await log_replica.learn()
    shutil.rmtree(tmp_path / "keeper")
    with pytest.raises(ResourceError, match="is gone"):
        await log_replica.prepare(5, slot=2)
    assert not (tmp_path / "keeper").exists()


async def test_partial_file_from_a_crash_is_ignored(tmp_path: Path) -> None:
    log_replica = ServedReplica(tmp_path / "keeper")
    await log_replica.prepare(5)
    aside = tmp_path / "keeper" / NETWORK / ".1"
    aside.write_bytes(b"half")
    assert not (await log_replica.again().prepare(5, TWO)).promised or ONE.peer_id < TWO.peer_id
    assert not aside.exists()


@pytest.mark.parametrize("damage", ["bytes", "name", "gap", "size"])
async def test_damage_is_reported_and_nothing_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    folder = tmp_path / "keeper" / NETWORK

    log_replica = ServedReplica(tmp_path / "keeper")
    await log_replica.learn()
    if damage == "bytes":
        (folder / "1").write_bytes(b"\xff\xff")
    elif damage == "name":
        (folder / "1").rename(folder / "one")
    elif damage == "gap":
        (folder / "1").rename(folder / "2")
    else:
        monkeypatch.setattr(replica_shell, "_SLOT_BYTES_MAX", 10)
    before = {path.name: path.read_bytes() for path in folder.iterdir()}
    with pytest.raises(LocalError, match=r"damaged.*from a backup|does not belong"):
        log_replica.again()
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == before


async def test_new_replica_has_no_logs(tmp_path: Path) -> None:
    log_replica = ServedReplica(tmp_path / "not yet")
    assert await log_replica.read() == []
    assert not (tmp_path / "not yet").exists()


async def test_eviction_persists_its_marker_before_deleting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One promise is evicted for another; after a crash in between, both still hold."""
    monkeypatch.setattr(replica_store, "LOGS_MAX", 1)
    other = given.manifest(anybody=True, log_replicas=[ME.peer_id], nonce=b"2")
    request = log_pb2.PrepareRequest(
        network_id=given.network_of(other), slot=1, ballot=ballot(1, ONE), manifest=other
    )
    unlink = Path.unlink

    def crash(path: Path, *args: Any, **more: Any) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    log_replica = ServedReplica(tmp_path / "keeper")
    assert (await log_replica.prepare(5, TWO)).promised
    monkeypatch.setattr(Path, "unlink", crash)
    with pytest.raises(ResourceError):
        await log_replica("Prepare", request, ONE.peer_id, log_pb2.PrepareReply)
    monkeypatch.setattr(Path, "unlink", unlink)
    assert sorted(os.listdir(tmp_path / "keeper")) == sorted([NETWORK, "floor"])
    log_replica = log_replica.again()
    assert not (await log_replica.prepare(5, TWO)).promised
    request.ballot.round = 6
    reply = await log_replica("Prepare", request, ONE.peer_id, log_pb2.PrepareReply)
    assert reply.promised
    assert sorted(os.listdir(tmp_path / "keeper")) == sorted([request.network_id, "floor"])
    after = log_replica.again()
    assert not (await after.prepare(5, TWO)).promised  # the earlier promise still holds
    assert (await after.prepare(7, TWO)).promised


async def test_crash_during_compaction_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Crashes at each file deletion: the replica restarts with the same log, and cleans up."""
    history = given.claimed(ONE, OPEN, commits=4)
    checkpoint = new_checkpoint(history, ONE, now_ms=0)
    assert checkpoint is not None
    entries, proofs = list(history.entries), given.proofs_of(history, {ME.peer_id: ME})
    proof = given.proof_of(history, checkpoint, {ME.peer_id: ME})
    unlink = Path.unlink
    for survivors in range(6):
        log_replica = ServedReplica(tmp_path / str(survivors))
        await log_replica.learn(entries, list(proofs.values()))
        left = survivors

        def crash(path: Path, *args: Any, **more: Any) -> None:
            nonlocal left
            left -= 1
            if left < 0:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            unlink(path, *args, **more)

        monkeypatch.setattr(Path, "unlink", crash)
        with contextlib.suppress(ResourceError):
            await log_replica.learn([checkpoint], [proof])
        monkeypatch.setattr(Path, "unlink", unlink)
        log_replica = log_replica.again()
        assert await log_replica.read() == [checkpoint]
        assert os.listdir(log_replica.directory / NETWORK) == ["6"]
        assert (await log_replica.prepare(5, slot=7)).promised
