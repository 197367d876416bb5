"""With full disks, snapshots fail visibly, steps continue, and commits resume later."""

from __future__ import annotations

from pathlib import Path

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm, commits_of
from small_network import SNAPSHOT_EVERY, batch, plain, submit, train

from p2pnet.training.feeder.feeder_shell import TrainingRun

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 9


def set_room(swarm: MemorySwarm, names: str, size_bytes: int) -> None:
    for name in names:
        swarm[name].store.bytes_max = size_bytes


async def test_steps_continue_while_every_disk_is_full(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        set_room(swarm, "abc", 100)
        run = TrainingRun(session, network)
        for step in range(1, 2 * SNAPSHOT_EVERY + 1):
            x, y = batch(step)
            assert (await run.step({"x": x}, y)).step == step
        await swarm.until(lambda: swarm.emitted("uncommitted"))
        status = await session.status(network)
        assert (status.state, status.committed_step) == ("uncommitted", 0)
        assert "steps after 0 are not committed" in status.detail
        assert "no space for a state" in status.detail
        assert status.term == 1, "nothing was placed anew for it"
        set_room(swarm, "abc", 1 << 30)
        x, y = batch(2 * SNAPSHOT_EVERY + 1)
        await run.step({"x": x}, y)
        assert (await run.finish()).step == 2 * SNAPSHOT_EVERY + 1
        await run.close()
        status = await session.status(network)
        assert (status.state, status.detail) == ("ready", "")
        assert status.term == 1
        trained = await train(session, network, STEPS, first=2 * SNAPSHOT_EVERY + 2)
        assert trained.digest == plain(STEPS)[0]


async def test_one_full_disk_is_harmless_while_two_others_have_space(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        set_room(swarm, "a", 100)
        trained = await train(session, network, STEPS)
        assert trained.digest == plain(STEPS)[0]
        assert commits_of(await swarm.log_of(network.network_id)) == [3, 6, 9]
        assert not swarm.emitted("uncommitted")
    messages = [
        message for message in caplog.messages if "cannot store a state on this node" in message
    ]
    assert len(messages) == 1, "once, and not at every cut"
