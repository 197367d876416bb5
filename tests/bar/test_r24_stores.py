"""R24: whatever happens to storage, only committed states are ever restored.

A node dies just before or after each write of the first commits (a state, its replica or a log
entry). An object store fails in every possible way, for a while or for a whole run. Each time the
final weights equal those of plain torch. Full disks are covered in
`tests/cluster/training/test_storage_faults.py`.

A request without an answer ends with a closed connection here. A timeout raises the same error
(`tests/net/test_object_store.py`), but on a busy machine a short one also fails healthy requests.

Full form: every write, and 40 fault sequences. Short form: every 53rd write, and 2.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from s3_server import Fault, S3Server, serving
from scale import SCALE, first
from small_network import SNAPSHOT_EVERY, batch, plain, submit, train

from p2pnet.api.network_weights import fetch_weights
from p2pnet.base.keys import sha256
from p2pnet.compute.state import model_digest
from p2pnet.log.network_log import LogOnPeers
from p2pnet.log.replication.replica_shell import LogReplicaService
from p2pnet.net import object_store
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.local_blobs import LocalBlobs
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import common_pb2
from p2pnet.v1.orchestrator_pb2 import StatusReply

if TYPE_CHECKING:
    from scale import Scale

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 4 * SNAPSHOT_EVERY
EVERY, STORMS = 53, 2
WRITES: list[tuple[type[Any], str, Callable[[Any], str]]] = [
    (BlobService, "store", lambda service: service._swarm.keypair.peer_id),
    (LocalBlobs, "keep", lambda blobs: blobs._swarm.keypair.peer_id),
    (LogReplicaService, "_persist", lambda service: service._core._me),
    (LogOnPeers, "append", lambda log: log._swarm.keypair.peer_id),
]


class Writes:
    """Counts the writes of all nodes, and kills the writer at one of them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, deadly: int, *, after: bool) -> None:
        self.count, self.died = 0, ""
        self.swarm: MemorySwarm | None = None
        for kind, name, who in WRITES:
            monkeypatch.setattr(kind, name, self._watched(getattr(kind, name), who, deadly, after))

    def _watched(
        self, write: Callable[..., Awaitable[Any]], who: Any, deadly: int, after: bool
    ) -> Callable[..., Awaitable[Any]]:
        async def watched(service: Any, *args: Any) -> Any:
            self.count += self.swarm is not None
            if self.swarm is None or self.count != deadly:
                return await write(service, *args)
            if after:
                await write(service, *args)
            self.died = who(service)
            self.swarm.kill(self.died)
            raise asyncio.CancelledError

        return watched


async def outlived(path: Path, writes: Writes) -> str:
    async with MemorySwarm(path, "abcdef") as swarm:
        session = MemorySession(swarm, "owner")
        network = await submit(session, swarm["a"].peer_id)
        writes.swarm = swarm
        return (await train(session, network, STEPS)).digest


@pytest.mark.parametrize("half", [0, 1])
@pytest.mark.more
@pytest.mark.ci_cases("0")
async def test_r24_crash_at_every_write_of_a_commit(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    half: int,
    scale: Scale,
    figure: Callable[[str], None],
) -> None:
    with monkeypatch.context() as patched:
        fault_free = Writes(patched, 0, after=False)
        assert await outlived(tmp_path / "quiet", fault_free) == plain(STEPS)[0]
    deaths, every = 0, 1 if scale.as_written else EVERY
    for deadly in range(1 + half * every, fault_free.count + 1, 2 * every):
        for after in (False, True):
            with monkeypatch.context() as patched:
                writes = Writes(patched, deadly, after=after)
                digest = await outlived(tmp_path / f"{deadly}{after}", writes)
                assert digest == plain(STEPS)[0], f"write {deadly}, {after=}"
                deaths += bool(writes.died)
    figure(f"{fault_free.count} writes in {STEPS // SNAPSHOT_EVERY} commits, {deaths} deaths")
    assert deaths > fault_free.count // (2 * EVERY)


async def test_r24_mutant_that_commits_unstored_states(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def pretend_stored(
        log_replica: BlobService, data: bytes, *where: Any
    ) -> common_pb2.BlobRef:
        me = log_replica._swarm.keypair.peer_id
        return common_pb2.BlobRef(digest=sha256(data), size_bytes=len(data), holders=[me])

    monkeypatch.setattr(BlobService, "store", pretend_stored)
    with pytest.raises(TimeoutError):  # it waits for dead peers that claimed to hold the states
        async with asyncio.timeout(200):
            await outlived(tmp_path, Writes(monkeypatch, 60, after=True))


async def trained(
    swarm: MemorySwarm, s3: S3Server, fault: Fault, steps: int = STEPS
) -> tuple[StatusReply, str]:
    """Returns the status after a run with a failing store, and the digest after recovery."""
    session = MemorySession(swarm, "owner")
    network = await submit(session, swarm["a"].peer_id)
    s3.fault = fault
    run = TrainingRun(session, network)
    for step in range(1, steps + 1):
        x, y = batch(step)
        await asyncio.sleep(2)  # commits are retried in this time
        await run.step({"x": x}, y)
    status = await session.status(network)
    s3.fault = lambda method, key: ""
    done = await run.finish()
    await run.close()
    return status, model_digest(await fetch_weights(session, network, done.states))


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    monkeypatch.setattr(object_store, "RETRIES_MAX", 0)
    with serving(monkeypatch, "states") as server:
        yield server


@pytest.mark.parametrize("seed", first(range(40 if SCALE.as_written else STORMS)))
async def test_r24_object_store_with_all_kinds_of_faults(
    tmp_path: Path, s3: S3Server, seed: int, figure: Callable[[str], None]
) -> None:
    rng, failed = random.Random(seed), 0

    def fault(method: str, key: str) -> str:
        nonlocal failed
        kind = rng.choice(("503", "short", "lost", "drop", "late", "", "", ""))
        failed += bool(kind)
        return kind

    async with MemorySwarm(tmp_path, "abcd", state_url="s3://states/net") as swarm:
        _, digest = await trained(swarm, s3, fault, 3 * STEPS)
    assert digest == plain(3 * STEPS)[0]
    figure(f"{failed} requests failed")


async def test_r24_object_store_down_for_a_whole_run(tmp_path: Path, s3: S3Server) -> None:
    async with MemorySwarm(tmp_path, "abcd", state_url="s3://states/net") as swarm:
        status, digest = await trained(swarm, s3, lambda method, key: "503")
    assert (status.state, status.committed_step) == ("uncommitted", 0)
    assert "503" in status.detail
    assert digest == plain(STEPS)[0]
