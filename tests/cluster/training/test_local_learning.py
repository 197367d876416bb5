"""On real processes, `chain` equals torch; `local` is as accurate and sends no gradients."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from digits import DIGITS, digits_batches, memory_for, torch_reference
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from scale import Scale
from small_network import submit, train
from swarm import Figure, Swarm

from p2pnet.data.datasets import open_data
from p2pnet.hops.tensors import Array
from p2pnet.v1 import vnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS_TO_LEARN, BATCH, LR = 60, 128, 0.005
STEPS = 8


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with Swarm(tmp_path_factory.mktemp("learning")) as swarm:
        swarm.grow(5, *memory_for(hosts=3))
        yield swarm


@dataclass(frozen=True)
class Trained:
    """The results of a network that has since been cancelled."""

    steps: int
    hosts: int
    weights: dict[str, Array]
    accuracy: float


def learn(swarm: Swarm, scale: Scale, **changes: Any) -> Trained:
    """Trains the digits network with these changes, then cancels it to free the memory."""
    steps = 5 * STEPS_TO_LEARN if scale.as_written else STEPS_TO_LEARN
    adam = {"type": "Adam", "lr": LR}
    spec = {**DIGITS, "name": "learning", "optimizer": adam, "cut_every": steps, **changes}
    network = swarm.nodes[1].client.submit(spec)
    network.train(digits_batches(steps, BATCH))
    x, y = open_data("digits:test")
    right = float((network(x).argmax(axis=1) == y).mean())
    hosts = {row["peer_id"] for row in network.locate()}
    found = Trained(steps, len(hosts), network.weights(), right)
    network.cancel()
    swarm.nodes[1].wait_until_nothing_is_hosted()
    return found


@pytest.fixture(scope="module")
def chain(swarm: Swarm, scale: Scale) -> Trained:
    return learn(swarm, scale, learning="chain")


@pytest.mark.release  # test_training_with_kills compares a chain with torch too
def test_a_chain_over_five_processes_equals_torch(chain: Trained, figure: Figure) -> None:
    assert chain.hosts >= 3
    plain = torch_reference(chain.steps, BATCH, LR)
    assert sorted(chain.weights) == sorted(plain)
    for name, expected in plain.items():
        error = np.linalg.norm(chain.weights[name] - expected) / np.linalg.norm(expected)
        figure(f"{name}: relative error {error:.1e} after {chain.steps} steps")
        assert error <= 1e-6, name


@pytest.mark.more
def test_local_is_within_two_points_of_chain(
    swarm: Swarm, scale: Scale, chain: Trained, figure: Figure
) -> None:
    local = learn(swarm, scale, name="learning-local", learning="local", batch_max=BATCH)
    assert local.hosts >= 2
    figure(
        f"accuracy on digits after {chain.steps} steps: chain {chain.accuracy:.3f}, "
        f"local {local.accuracy:.3f}"
    )
    assert chain.accuracy > 0.9
    assert local.accuracy >= chain.accuracy - 0.02


@pytest.mark.parametrize("learning", ["chain", "local"])
async def test_in_local_no_gradient_crosses_the_wire(tmp_path: Path, learning: str) -> None:
    """`chain` is the control: its gradients must be seen."""

    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        network = await submit(session, swarm["a"].peer_id, learning=learning)
        trained = await train(session, network, STEPS)
        assert len(trained.results) == STEPS
        sent = {vnode_pb2.DIRECTION_FORWARD: 0, vnode_pb2.DIRECTION_BACKWARD: 0}
        for call in swarm.sent_calls:
            if call.method == "VNode/Train":
                sent[call.request.direction] += len(call.payload or b"")
            else:
                assert not call.payload, call.method
        assert sent[vnode_pb2.DIRECTION_FORWARD] > 0
        assert (sent[vnode_pb2.DIRECTION_BACKWARD] > 0) == (learning == "chain")
