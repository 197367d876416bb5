"""Machines with different numbers of cores verify each other bit for bit."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import memory_swarm
import packed_network
import pytest
import small_network
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from unordered_compute import Unordered

from p2pnet.graph import default_split

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 3


@pytest.mark.parametrize("packed", [False, True], ids=["micro-batches", "packs"])
@pytest.mark.parametrize(
    "settings", [{}, {"lanes": 2, "replicas": 2}], ids=["pipeline", "replicas"]
)
@pytest.mark.more
@pytest.mark.ci_cases("pipeline-packs", "replicas-micro-batches")
async def test_no_step_is_disputed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, packed: bool, settings: dict[str, Any]
) -> None:
    monkeypatch.setattr(default_split, "CALL_FLOPS_MIN", 0)
    digests = set()
    for sizes in ((1, 1, 1), (8, 3, 2), (1, 8, 8)):
        monkeypatch.setattr(memory_swarm, "InlineCompute", map(Unordered, sizes).__next__)
        async with MemorySwarm(tmp_path / str(sizes), "abc") as swarm:
            session, me = MemorySession(swarm), swarm["a"].peer_id
            if packed:
                network = await packed_network.submit(session, me, 2, check="all", **settings)
                done = await packed_network.train(session, network, STEPS)
            else:
                network = await small_network.submit(
                    session, me, check="all", micro_batches=8, **settings
                )
                done = await small_network.train(session, network, STEPS, samples=24)
            assert (swarm.emitted("disputed"), done.recoveries) == ([], [])
            assert {event["step"] for event in swarm.emitted("repeated")} == {1, 2, 3}
            most = max(node.host.compute.running_max for node in swarm.nodes.values())
            assert most > 1 or max(sizes) == 1
            digests.add(done.digest)
    assert len(digests) == 1
