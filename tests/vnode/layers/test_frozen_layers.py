"""Frozen nodes keep their weights, and the others train as in torch with requires_grad=False."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from frozen_specs import graph_of, spec
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import batch, train
from torch import nn

from p2pnet.client import submission
from p2pnet.client.from_torch.models import states_of
from p2pnet.client.weights import fetch_weights
from p2pnet.errors import SpecError
from p2pnet.graph.compiler import from_json
from p2pnet.graph.spec import load_spec
from p2pnet.records.manifest import Terms
from p2pnet.vnode.state import model_digest

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS = 7


def mlp(*frozen: int) -> nn.Sequential:
    """Four layers, of which those at `frozen` are not trained."""
    torch.manual_seed(2)
    model = nn.Sequential(
        nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.ReLU(),
        nn.Linear(8, 3),
    )  # fmt: skip
    for place in frozen:
        model[place].requires_grad_(False)
    return model


def train_in_torch(model: nn.Module, steps: int, micro_batches: int, clip_norm: float) -> None:
    torch.set_num_threads(1)
    trained = [param for param in model.parameters() if param.requires_grad]
    optimizer = torch.optim.Adam(trained, lr=0.01)
    for step in range(1, steps + 1):
        x, y = map(torch.from_numpy, batch(step))
        optimizer.zero_grad()
        for part, target in zip(
            x.tensor_split(micro_batches), y.tensor_split(micro_batches), strict=True
        ):
            loss = nn.functional.cross_entropy(model(part), target)
            loss.backward(torch.tensor(len(part) / len(x)))  # type: ignore[no-untyped-call]
        if clip_norm:
            nn.utils.clip_grad_norm_(trained, clip_norm)
        optimizer.step()


CASES: dict[str, tuple[tuple[int, ...], dict[str, Any]]] = {
    "the first layers": ((0, 2), {}),
    "one in the middle": ((2,), {}),
    "first and last": ((0, 6), {"micro_batches": 2, "clip_norm": 0.05}),
    "with copies": ((0, 4), {"micro_batches": 2, "lanes": 2, "replicas": 2}),
    "checked": ((0, 4), {"replicas": 2, "check": "all"}),
}


@pytest.mark.parametrize("name", CASES)
async def test_the_rest_trains_as_in_torch(name: str, tmp_path: Path) -> None:
    frozen, settings = CASES[name]
    model = mlp(*frozen)
    graph = graph_of(model, **settings)
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session = MemorySession(swarm)
        states, terms = states_of(model, graph), Terms(hosts_min=3)
        network = await submission.submit(
            session, graph, keypair_of("owner"), states, swarm["a"].peer_id, terms
        )
        trained = await train(session, network, 4)
        hosts = {location.host for location in (await session.status(network)).locations}
        swarm.kill(sorted(hosts - {swarm["a"].peer_id})[0])
        again = await train(session, network, STEPS, first=5)
        clip_norm = settings.get("clip_norm", 0.0)
        train_in_torch(model, STEPS, settings.get("micro_batches", 1), clip_norm)
        wanted = {name: tensor.numpy() for name, tensor in model.state_dict().items()}
        if clip_norm:  # p2pnet adds the squared norms exactly, torch in float32
            weights = await fetch_weights(session, network, again.done.states)
            for name, array in wanted.items():
                np.testing.assert_allclose(weights[name], array, rtol=0, atol=1e-6, err_msg=name)
        else:
            assert again.digest == model_digest(wanted)
        genesis = (await swarm.log_of(network.network_id)).genesis
        assert genesis is not None
        for vnode, ref in genesis.states.items():
            same = {done.states[vnode].digest == ref.digest for done in (trained.done, again.done)}
            assert same == {int(vnode) in frozen}, vnode
            if int(vnode) in frozen:  # the copies lost with a host are replaced
                alive = [
                    swarm[node].peer_id for node in "abcd" if swarm[node].peer_id in swarm.nodes
                ]
                assert len(set(alive) & set(again.done.states[vnode].holders)) > 1


def test_only_trained_layers_cost_memory_and_work() -> None:
    whole, partly, last = graph_of(mlp()), graph_of(mlp(2)), graph_of(mlp(0, 2, 4))
    for vnode, params in (("0", 56), ("2", 72)):
        # Adam keeps the parameters, their gradients, two copies and a step for each
        assert whole.node(vnode).state_bytes == 4 * (4 * params + 2)
        assert last.node(vnode).state_bytes == 4 * params
        assert last.memory_bytes(vnode) < whole.memory_bytes(vnode) - 12 * params
        assert last.node(vnode).flops_backward == 0
    # a gradient still flows through "2" to "0", but not beyond the first trained layer
    assert partly.node("2").flops_backward == whole.node("2").flops_backward // 2
    assert partly.gradient_flows("2", 0)
    assert not last.gradient_flows("6", 0)
    assert [node.id for node in last.nodes if last.is_reached(node.id)] == ["6"]
    assert from_json(last.to_json()) == last
    assert b"frozen" not in whole.to_json()


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (spec({"a": False, "b": False}), "no node can be trained: write trainable: false once"),
        (spec({"a": False, "b": True}, learning="local"), "a: trainable: false needs learning: "),
        (spec({"a": True}, weights="int8"), "weights: int8 needs trainable: false"),
        (spec({"a": "perhaps"}), "node a.trainable: expected true or false, not 'perhaps'"),  # type: ignore[dict-item]
    ],
)
def test_invalid_freezing_is_refused(given: dict[str, Any], said: str) -> None:
    with pytest.raises(SpecError, match=said):
        load_spec(given)


def test_half_a_layer_cannot_be_frozen() -> None:
    model = mlp()
    model[2].bias.requires_grad_(False)
    with pytest.raises(SpecError, match=r"2\.bias has requires_grad=False, but 2\.weight is"):
        graph_of(model)


def test_slow_step_timeout_covers_large_steps() -> None:
    """A frozen layer's host reports long before the others, which must not count as failed."""
    assert graph_of(mlp(0)).slow_step_s == 0
    given = spec({"a": False, "b": True}, inputs={"x": {"shape": [32_768]}}, batch_max=20)
    for node in given["nodes"]:
        node["config"] = {"in_features": 32_768, "out_features": 32_768}
    assert load_spec(given).slow_step_s == 34  # 8 * 32,768^2 operations for each of 20 samples
