"""A repeated import recognizes whether a network already has its weights."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import small_graph

from p2pnet.client import submission
from p2pnet.features.language.import_export import has_states
from p2pnet.vnode.state import PARAM, encode_state


@pytest.mark.runs_on("virtual asyncio")
async def test_has_states_compares_with_the_last_commit(tmp_path: Path) -> None:
    graph = small_graph()
    shapes = graph.node("fc1").param_shapes
    tensors = {PARAM + name: np.ones(shape, np.float32) for name, shape in shapes.items()}
    states = {"fc1": encode_state(tensors, 0)}
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        network = await submission.submit(session, graph, keypair_of("owner"), states)
        assert await has_states(session, network, states)
        assert not await has_states(session, network, {"fc1": b"others"})
