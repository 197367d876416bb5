"""A torch model as a network keeps its layers, names and weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import Trained, batch, train
from torch import nn

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client import submission
from p2pnet.client.inference.batched import infer_all
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.session import NetworkInfo
from p2pnet.compute.state import decode_state, model_digest
from p2pnet.errors import SpecError
from p2pnet.from_torch.models import spec_of, states_of
from p2pnet.from_torch.weight_names import torch_names
from p2pnet.graph.spec import load_spec
from p2pnet.records.manifest import Terms

pytestmark = pytest.mark.runs_on("virtual asyncio")


def spec(model: nn.Module, **changes: Any) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "name": "model",
        "loss": "CrossEntropyLoss",
        "optimizer": {"type": "Adam", "lr": 0.01},
        "input_shape": None,
        "seed": 0,
        "cut_every": 3,
    }
    return spec_of(model, **(fields | changes))


def mlp(seed: int = 1) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Linear(6, 8),
        nn.Sequential(nn.LayerNorm(8), nn.GELU(approximate="tanh")),
        nn.Linear(8, 8, bias=False),
        nn.Softmax(dim=-1),
        nn.Linear(8, 3),
    )


def test_layers_keep_their_names_and_settings() -> None:
    nodes = spec(mlp())["nodes"]
    assert [(node["id"], node["type"]) for node in nodes] == [
        ("0", "Linear"),
        ("1.0", "LayerNorm"),
        ("1.1", "GELU"),
        ("2", "Linear"),
        ("3", "Softmax"),
        ("4", "Linear"),
    ]
    graph = load_spec(spec(mlp()))
    assert graph.node("2").config["bias"] is False
    assert graph.node("0").config["bias"] is True
    assert graph.node("1.1").config["approximate"] == "tanh"
    assert graph.node("1.0").config["normalized_shape"] == (8,)
    assert graph.cut_every == 3
    assert graph.tensor("x").shape == (6,)


def test_layer_used_twice_becomes_two_nodes() -> None:
    relu = nn.ReLU()
    model = nn.Sequential(nn.Linear(6, 8), relu, nn.Linear(8, 8), relu, nn.Linear(8, 3))
    assert [node["id"] for node in spec(model)["nodes"]] == ["0", "1", "2", "3", "4"]


def test_all_uses_of_a_layer_are_in_one_node() -> None:
    shared = nn.Linear(6, 6)
    nodes = spec(nn.Sequential(shared, nn.ReLU(), shared, nn.Linear(6, 3)))["nodes"]
    assert [(node["id"], node["type"]) for node in nodes] == [
        ("0", "OperatorGraph"),
        ("3", "Linear"),
    ]


@pytest.mark.parametrize(
    ("model", "why"),
    [
        (nn.Sequential(), "no layers"),
        (nn.Sequential(nn.ReLU(), nn.Linear(6, 3)), "pass example=.* or input_shape="),
        (nn.Sequential(nn.Linear(6, 8), nn.Conv1d(1, 1, 1)), "layer 1 fails"),
    ],
)
def test_unsupported_models_are_rejected(model: nn.Sequential, why: str) -> None:
    with pytest.raises(SpecError, match=why):
        spec(model)


def test_input_shape_is_inferred_or_given() -> None:
    assert spec(nn.Sequential(nn.LayerNorm((2, 3))))["inputs"]["x"]["shape"] == [2, 3]
    flat = nn.Sequential(nn.Flatten(), nn.Linear(6, 3))
    given = spec(flat, input_shape=(2, 3))
    assert given["inputs"]["x"]["shape"] == [2, 3]
    assert load_spec(given).node("1").output.shape == (3,)


def test_initial_states_are_the_models_weights() -> None:
    model = mlp()
    graph = load_spec(spec(model))
    states = states_of(model, graph)
    assert sorted(states) == ["0", "1.0", "2", "4"]
    found: dict[str, Any] = {}
    for vnode, data in states.items():
        tensors, step = decode_state(data)
        assert step == 0
        for name, array in tensors.items():
            kind, _, rest = name.partition(".")
            if kind == "param":
                found[f"{vnode}.{rest}"] = array
    expected = {name: tensor.numpy() for name, tensor in model.state_dict().items()}
    assert sorted(found) == sorted(expected)
    for name, array in expected.items():
        assert np.array_equal(found[name], array)


def test_model_of_another_dtype_is_rejected() -> None:
    model = mlp().double()
    with pytest.raises(SpecError, match="float64"):
        states_of(model, load_spec(spec(model)))


async def submitted(
    swarm: MemorySwarm, model: nn.Module, **settings: Any
) -> tuple[MemorySession, NetworkInfo]:
    session = MemorySession(swarm)
    graph = load_spec(spec(model, **settings))
    states, terms = states_of(model, graph), Terms(hosts_min=2)
    network = await submission.submit(
        session, graph, keypair_of("owner"), states, swarm["a"].peer_id, terms
    )
    return session, network


def train_in_torch(model: nn.Module, steps: int) -> str:
    """Runs the same training in plain torch, and returns the weights' digest."""
    torch.set_num_threads(1)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for step in range(1, steps + 1):
        x, y = batch(step)
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(torch.from_numpy(x)), torch.from_numpy(y))
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    return digest_of(model)


def digest_of(model: nn.Module) -> str:
    return model_digest({name: tensor.numpy() for name, tensor in model.state_dict().items()})


@pytest.mark.parametrize("kill", [False, True])
@pytest.mark.medium
async def test_submitted_model_continues_from_its_own_weights(tmp_path: Path, kill: bool) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, network = await submitted(swarm, mlp())
        graph_of = (await session.status(network)).graph
        assert b'"1.0"' in graph_of
        # the log's first entry refers to the weights, so they outlive their hosts
        genesis = (await swarm.log_of(network.network_id)).genesis
        assert genesis is not None
        assert sorted(genesis.states) == sorted(states_of(mlp(), load_spec(spec(mlp()))))
        weights = await fetch_weights(session, network, await session.snapshot(network))
        assert model_digest(weights) == digest_of(mlp())
        if kill:
            hosts = {location.host for location in (await session.status(network)).locations}
            swarm.kill(sorted(hosts - {swarm["a"].peer_id})[0])
        trained: Trained = await train(session, network, 5)
        expected = mlp()
        assert trained.digest == train_in_torch(expected, 5)
        x, _ = batch(9)
        router = InferenceRouter(session, network, load_spec(spec(mlp())))
        output = (await infer_all(router, {"x": x})).output
        with torch.no_grad():
            wanted = expected(torch.from_numpy(x)).numpy()
        np.testing.assert_allclose(output, wanted, rtol=1e-5, atol=1e-6)


class Owned(nn.Module):
    """Has its own weights and constants, and a mask, which has no gradient."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.fc, self.out = nn.Linear(6, 8), nn.Linear(12, 3)
        self.first, self.scale = nn.Parameter(torch.randn(1, 1, 4)), nn.Parameter(torch.randn(8))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = (self.fc((x - 0.5) / 3) * self.scale).view(len(x), 2, 4)
        x = torch.cat([self.first.expand(len(x), -1, -1), x * torch.arange(1.0, 5.0)], dim=1)
        return self.out((x * (x > -0.1)).flatten(1))  # type: ignore[no-any-return]


async def test_nodes_without_gradients_may_be_on_another_host(tmp_path: Path) -> None:
    model = Owned()
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, network = await submitted(swarm, model, fuse=False)
        assert len({location.host for location in (await session.status(network)).locations}) > 1
        await train(session, network, 5)
        weights = await fetch_weights(session, network, await session.snapshot(network))
        found = torch_names(load_spec(spec(model, fuse=False)), weights)
    train_in_torch(model, 5)
    for name, tensor in model.state_dict().items():
        assert np.array_equal(found[name], tensor.numpy()), name
