"""A leaving node moves its work to other peers, or keeps it on disk if there are none."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from small_network import submit, train

from p2pnet.vnode.hosting.draining import Draining

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.mark.parametrize("nodes", ["a", "abc"])
async def test_draining_loses_nothing_and_is_immediate_when_alone(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, nodes: str
) -> None:
    async with MemorySwarm(tmp_path, nodes) as swarm:
        session, node = MemorySession(swarm), swarm["a"]
        network = await submit(session, node.peer_id)
        await train(session, network, 4)
        announced: list[str] = []
        draining = Draining(
            node, node.host, node.orchestrator, tuple, lambda: announced.append("hosts nothing")
        )
        began = asyncio.get_running_loop().time()
        drained = await draining.drain()
        took_s = asyncio.get_running_loop().time() - began
        assert announced == ["hosts nothing"]
        assert (drained.alone, drained.left_behind) == (nodes == "a", ("small",) * (nodes == "a"))
        if drained.alone:
            assert took_s < 1
            assert drained.left
            assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []
        history = await swarm.log_of(network.network_id)
        assert history.commit is not None
        assert history.commit.step == 4
