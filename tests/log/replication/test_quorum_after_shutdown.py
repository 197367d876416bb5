"""The log's quorum after all machines were shut down and most have restarted."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from small_network import submit, train

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.mark.medium
async def test_any_majority_of_the_machines_is_enough(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcdefg") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id)
        await train(session, network, 4)
        assert len((await swarm.log_of(network.network_id)).log_replicas) == 7
        for name in "abcdefg":
            swarm.kill(swarm[name].peer_id)
        await asyncio.sleep(45)
        for name in "bdfg":
            swarm[name].machine.restart()
            swarm._see(swarm[name].peer_id, True)
        await asyncio.sleep(120)
        status = await session.status(network)
        assert (status.state, status.committed_step) == ("ready", 4)
        assert (await train(session, network, 6, first=5)).done.step == 6
