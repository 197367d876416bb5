"""Simulated nodes and their clients can belong to a community, and observe peers' addresses."""

from pathlib import Path

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of


@pytest.mark.runs_on("virtual asyncio")
async def test_nodes_and_clients_join_a_community(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        assert await MemorySession(swarm).community() is None
        community = swarm.found("a")
        late = swarm.add("c", ip="9.9.9.7")
        assert late.policy() == await MemorySession(swarm).community() == community
        assert community.trusted == (swarm["a"].peer_id,)
        assert swarm["a"].seen_at(late.peer_id) == "/ip4/9.9.9.7/tcp/4001"
        assert not late.serves("0" * 32, keypair_of("owner").public_key)
        assert "does not list" in late.serves("0" * 32, keypair_of("stranger").public_key)
