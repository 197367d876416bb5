"""A tensor for several nodes on a host is sent once, and so is the sum of its gradients.

Results stay bit-identical.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import batch

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client import submission
from p2pnet.compute.state import model_digest
from p2pnet.graph.spec import load_spec
from p2pnet.records.manifest import Terms
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import vnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

Directories = pytest.TempPathFactory

STEPS = 4
WIDE = {"in_features": 6, "out_features": 6}
SPEC: dict[str, Any] = {
    "name": "residual",
    "inputs": {"x": {"shape": [6], "dtype": "float32"}},
    "nodes": [
        {"id": "first", "type": "Linear", "config": WIDE, "group": "one"},
        {"id": "norm", "type": "LayerNorm", "config": {"normalized_shape": 6}, "group": "two"},
        {"id": "up", "type": "Linear", "config": WIDE, "group": "two"},
        {"id": "sum", "type": "Add", "inputs": ["first", "up"], "group": "two"},
        {"id": "out", "type": "Linear", "config": {**WIDE, "out_features": 3}, "group": "two"},
    ],
    "loss": {"id": "loss", "type": "CrossEntropyLoss", "group": "two"},
    "optimizer": {"type": "Adam", "lr": 0.01},
    "seed": 5,
}


async def trained(directory: Path, names: str) -> tuple[str, Counter[tuple[str, int]]]:
    """Returns the model digest, and the number of tensors between hosts by sender and step."""
    async with MemorySwarm(directory, names) as swarm:
        session = MemorySession(swarm)
        owner, terms = keypair_of("owner"), Terms(hosts_min=len(names))
        network = await submission.submit(
            session, load_spec(SPEC), owner, {}, swarm["a"].peer_id, terms
        )
        run = TrainingRun(session, network)
        for step in range(1, STEPS + 1):
            x, y = batch(step)
            await run.step({"x": x}, y)
        done = await run.finish()
        await run.close()
        sent = [call.request for call in swarm.sent_calls if call.method == "VNode/Train"]
        crossed = Counter(
            (request.source, int(request.id.step))
            for request in sent
            if isinstance(request, vnode_pb2.TrainRequest) and request.source not in ("x", "y")
        )
        return model_digest(await fetch_weights(session, network, done.states)), crossed


async def test_a_tensor_for_several_nodes_crosses_once(tmp_path_factory: Directories) -> None:
    alone, nothing = await trained(tmp_path_factory.mktemp("one"), "a")
    both, crossed = await trained(tmp_path_factory.mktemp("two"), "ab")
    assert not nothing
    assert both == alone
    assert crossed == {(node, step): 1 for node in ("first", "sum") for step in range(1, STEPS + 1)}
