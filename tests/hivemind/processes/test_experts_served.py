"""Stock hivemind clients call and train p2pnet networks, with the same results as torch."""

from __future__ import annotations

import json
import sys
from collections import OrderedDict
from collections.abc import Sequence
from concurrent.futures import wait
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from calling import LINEAR, UID, WIDTH, descend, samples
from digits import one_thread
from swarm import START_S, Node
from torch import nn
from world import (
    ASK_S,
    Gateway,
    Stock,
    StockError,
    World,
    packed,
    preloaded_fork_server,
    unpack,
    until_observed,
)

from p2pnet.hops.tensors import Array

RATE = 0.1
HIDDEN = 16

# Two inputs, and a block of three nodes as a group.
NETWORK: dict[str, Any] = {
    "name": "net",
    "inputs": {
        "a": {"shape": [8], "dtype": "float32"},
        "tokens": {"shape": [3], "dtype": "int64"},
    },
    "nodes": [
        {"id": "words", "type": "Embedding", "inputs": ["tokens"],
         "config": {"num_embeddings": 5, "embedding_dim": 8}},
        {"id": "flat", "type": "Flatten"},
        {"id": "narrow", "type": "Linear", "config": {"in_features": 24, "out_features": 8}},
        {"id": "sum", "type": "Add", "inputs": ["narrow", "a"]},
        {"id": "ffn.up", "type": "Linear", "group": "ffn",
         "config": {"in_features": 8, "out_features": HIDDEN}},
        {"id": "ffn.act", "type": "GELU", "group": "ffn"},
        {"id": "ffn.down", "type": "Linear", "group": "ffn",
         "config": {"in_features": HIDDEN, "out_features": 8}},
        {"id": "out", "type": "Add", "inputs": ["ffn.down", "sum"]},
    ],
    "loss": {"id": "loss", "type": "GivenGradient"},
    "optimizer": {"type": "SGD", "lr": RATE},
    "experts": "train",
    "access": {"train": "anyone"},
    "seed": 3,
}  # fmt: skip


GRID = ["ffn.0.0", "ffn.0.1", "ffn.1.0", "ffn.1.1"]
SIX = {"in_features": 6, "out_features": 6}
ONE: dict[str, Any] = {
    "inputs": {"x": {"shape": [6], "dtype": "float32"}},
    "loss": {"id": "loss", "type": "GivenGradient"},
    "optimizer": {"type": "SGD", "lr": RATE},
    "experts": "train",
    "access": {"train": "anyone"},
}


FFN_HIDDEN = 4 * WIDTH  # as in hivemind's `ffn`
FFN: dict[str, Any] = {
    **LINEAR,
    "name": "ffn",
    "nodes": [
        {"id": "up", "type": "Linear", "group": "block",
         "config": {"in_features": WIDTH, "out_features": FFN_HIDDEN}},
        {"id": "act", "type": "GELU", "group": "block"},
        {"id": "down", "type": "Linear", "group": "block",
         "config": {"in_features": FFN_HIDDEN, "out_features": WIDTH}},
    ],
    "experts": "gradients",
}  # fmt: skip


class Torch(nn.Module):
    """The same network in plain torch."""

    def __init__(self, weights: dict[str, Array]) -> None:
        super().__init__()
        self.words = nn.Embedding(5, 8)
        self.narrow = nn.Linear(24, 8)
        self.ffn = nn.ModuleDict({"up": nn.Linear(8, HIDDEN), "down": nn.Linear(HIDDEN, 8)})
        self.load_state_dict({name: torch.from_numpy(array) for name, array in weights.items()})

    def block(self, x: torch.Tensor) -> torch.Tensor:
        """The grouped block."""
        down: torch.Tensor = self.ffn["down"](nn.functional.gelu(self.ffn["up"](x)))
        return down

    def forward(self, a: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
        """The whole network."""
        total = self.narrow(self.words(tokens).flatten(1)) + a
        return self.block(total) + total


def given(samples: int) -> tuple[Array, Array, Array]:
    """Inputs, and a gradient of the output."""
    rng = np.random.default_rng(samples)
    a, gradient = rng.standard_normal((2, samples, 8), np.float32)
    return a, rng.integers(0, 5, (samples, 3)), gradient


def at_once(client: Stock, do: str, uid: str, calls: Sequence[Sequence[Array]]) -> list[Any]:
    """Makes the calls concurrently, and returns each one's outputs or error."""
    begun = []
    for a, tokens, *gradients in calls:
        arguments: dict[str, Any] = {"uid": uid, "inputs": [packed(a), packed(tokens)]}
        if gradients:
            arguments["gradients"] = [packed(gradient) for gradient in gradients]
        begun.append(client.begin(do, **arguments))
    wait(begun, ASK_S)
    return [one.exception() or unpack(one.result()["outputs"]) for one in begun]


def close(found: Array, expected: torch.Tensor | Array) -> None:
    wanted = expected.detach().numpy() if isinstance(expected, torch.Tensor) else expected
    # CPUs round differently, in proportion to the largest terms of a sum.
    np.testing.assert_allclose(found, wanted, rtol=1e-4, atol=1e-5 * max(1, np.abs(wanted).max()))


@dataclass(frozen=True)
class Served:
    """A gateway on one of two nodes, and a stock client."""

    node: Node
    other: Node
    gateway: Gateway
    client: Stock


@pytest.fixture(scope="module")
def served(world: World) -> Served:
    node, other = world.nodes(2)
    gateway = world.gateway(node)
    return Served(node, other, gateway, world.stock(gateway.addrs))


@pytest.mark.more
def test_concurrent_calls_are_batched(served: Served) -> None:
    client, uid = served.client, "busy.0"
    network = served.node.client.submit({**NETWORK, "name": "busy", "batch_max": 64})
    client.until_found(uid)
    a, tokens, gradient = given(8)
    (alone,) = client.forward(uid, a, tokens)
    answers = at_once(client, "forward", uid, [(a + n, tokens) for n in range(24)])
    for n, outputs in enumerate(answers):
        close(outputs[0], client.forward(uid, a + n, tokens)[0])
    # A call with invalid tokens does not fail the others.
    calls = [(a, tokens + 100 * (n == 7)) for n in range(16)]
    answers = at_once(client, "forward", uid, calls)
    assert [n for n, one in enumerate(answers) if isinstance(one, StockError)] == [7]
    assert "100 to 10" in str(answers[7])
    close(answers[8][0], alone)
    # Concurrent training calls share steps too.
    # NaN, whether given or arising in the step, does not corrupt a shared step.
    gradients = [gradient / 1000] * 16
    gradients[3], gradients[5] = gradient * np.float32(np.nan), np.full_like(gradient, 3e38)
    steps = at_once(client, "backward", uid, [(a, tokens, each) for each in gradients])
    assert [n for n, one in enumerate(steps) if isinstance(one, StockError)] == [3, 5]
    assert "the gradient of out contains NaN or infinity" in str(steps[3])
    assert 0 < network.status().step <= 14


@pytest.mark.more
def test_gateway_on_the_owners_node_trains_only_once_that_is_allowed(served: Served) -> None:
    network = served.node.client.submit({**NETWORK, "name": "mine", "access": {}})
    served.client.until_found("mine.0")
    a, tokens, gradient = given(8)
    with pytest.raises(StockError, match=f"p2pnet access mine --train {served.node.peer_id}"):
        served.client.backward("mine.0", [a, tokens], [gradient])
    assert network.status().step == 0
    network.access(train=[served.node.peer_id])
    served.client.backward("mine.0", [a, tokens], [gradient])
    assert network.status().step == 1


@pytest.mark.more
def test_compressed_tensors_both_ways(world: World, served: Served) -> None:
    served.node.client.submit({**NETWORK, "name": "small"})
    options = ("--network", "small", "--compression", "FLOAT16")
    client = world.stock(world.gateway(served.other, *options).addrs)
    client.until_found("small.0")
    assert "compression=2" in client.ask("info", uid="small.0")["info"]["forward_schema"]
    a, tokens, gradient = given(32)
    (output,), (back, _) = client.backward("small.0", [a, tokens], [gradient])
    assert output.shape == back.shape == (32, 8)
    np.testing.assert_array_equal(output, output.astype(np.float16))


@pytest.mark.more
def test_a_mixture_finds_networks_that_are_named_as_a_grid(world: World, served: Served) -> None:
    for uid in GRID:
        spec = {"name": uid, "nodes": [{"id": "fc", "type": "Linear", "config": SIX}]}
        served.node.client.submit({**ONE, **spec, "experts": "gradients"})
    mix(world, served, "ffn")


@pytest.mark.more
def test_a_mixture_trains_the_nodes_of_a_network_that_are_named_as_a_grid(
    world: World, served: Served
) -> None:
    linears = [{"id": uid, "type": "Linear", "config": SIX, "inputs": ["x"]} for uid in GRID]
    sums = [
        {"id": "left", "type": "Add", "inputs": GRID[:2]},
        {"id": "right", "type": "Add", "inputs": GRID[2:]},
        {"id": "sum", "type": "Add", "inputs": ["left", "right"]},
    ]
    network = served.node.client.submit({**ONE, "name": "moe", "nodes": [*linears, *sums]})
    before = network.weights()
    mix(world, served, "moe/ffn")
    until_observed(
        lambda: network.status().committed_step, START_S, "what was trained is committed"
    )
    assert 1 <= network.status().step <= len(GRID)  # concurrent calls share a step
    after = network.weights()
    assert not [name for name, weight in after.items() if np.array_equal(weight, before[name])]


def mix(world: World, served: Served, prefix: str) -> None:
    """Runs a stock program's forward and backward pass through a grid of experts."""
    served.client.until_found(*(uid.replace("ffn", prefix) for uid in GRID))
    script = Path(__file__).with_name("mixture.py")
    command = [sys.executable, str(script), served.gateway.addrs[0], prefix, "6"]
    process, _ = world.start(command, preloaded_fork_server())
    line = process.next_line()
    assert line is not None, process.describe()
    output = json.loads(line)
    close(np.array(output["output"]), np.array(output["expected"]))
    assert output["gradient"] > 0
    assert process.wait() == 0


@pytest.mark.more
def test_hiveminds_ffn_expert_matches_torch(served: Served) -> None:
    node, client = served.node, served.client
    linear = node.client.submit({**LINEAR, "experts": "gradients"}).weights()
    ffn = node.client.submit(FFN).weights()
    block = {
        "up": nn.Linear(WIDTH, FFN_HIDDEN),
        "act": nn.GELU(),
        "down": nn.Linear(FFN_HIDDEN, WIDTH),
    }
    modules = {
        UID: nn.Sequential(OrderedDict(fc=nn.Linear(WIDTH, WIDTH))),
        "ffn/block.0": nn.Sequential(OrderedDict(block)),
    }
    for uid, weights in ((UID, linear), ("ffn/block.0", ffn)):
        modules[uid].load_state_dict({k: torch.from_numpy(w) for k, w in weights.items()})
    client.until_found(*modules)
    for uid, module in modules.items():
        for count in (1, 32):
            x = torch.from_numpy(samples(count)).requires_grad_()
            gradient = samples(count + 1)[:count]
            with one_thread():
                y = module(x)
                y.backward(torch.from_numpy(gradient))
            assert x.grad is not None
            (alone,) = client.forward(uid, samples(count))
            (output,), (back,) = client.backward(uid, [samples(count)], [gradient])
            np.testing.assert_array_equal(alone, output)
            np.testing.assert_allclose(output, y.detach().numpy(), rtol=1e-5, atol=1e-5)
            np.testing.assert_allclose(back, x.grad.numpy(), rtol=1e-5, atol=1e-5)


@pytest.mark.more
def test_outputs_gradients_and_training_match_torch(served: Served) -> None:
    client = served.client
    network = served.node.client.submit(NETWORK)
    client.until_found("net.0", "net/words.0", "net/ffn.0", "net/ffn/up.0")
    model = Torch(network.weights())

    # A part's backward call steps only that part's optimizer.
    for count in (1, 32):
        a, tokens, gradient = given(count)
        x = torch.from_numpy(a).requires_grad_()
        expected = model.block(x)
        expected.backward(torch.from_numpy(gradient))
        (output,), (back,) = client.backward("net/ffn.0", [a], [gradient])
        close(output, expected)
        close(back, x.grad)
        descend(model, RATE)
        words = model.words(torch.from_numpy(tokens))
        gradient = np.full(words.shape, 0.5, np.float32)
        words.backward(torch.from_numpy(gradient))
        (output,), (none,) = client.backward("net/words.0", [tokens], [gradient])
        close(output, words)
        assert none is None
        descend(model, RATE)

    # The whole network's backward call steps all of them.
    for count in (1, 32, 32):
        a, tokens, gradient = given(count)
        x = torch.from_numpy(a).requires_grad_()
        expected = model(x, torch.from_numpy(tokens))
        expected.backward(torch.from_numpy(gradient))
        (output,), (back, none) = client.backward("net.0", [a, tokens], [gradient])
        close(output, expected)
        close(back, x.grad)
        assert none is None
        descend(model, RATE)
    assert served.gateway.stop() == 0  # it commits what was trained
    weights = network.weights()
    for name, tensor in model.state_dict().items():
        close(weights[name], tensor)
