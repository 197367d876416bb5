"""A network with an expert of a stock hivemind server in its middle, over real processes."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from calling import descend
from digits import one_thread
from swarm import START_S, Figure, Node, until
from torch import nn
from world import Gateway, Stock, World

import p2pnet
from p2pnet.compute.components import init_seed
from p2pnet.errors import P2PNetError, UsageError
from p2pnet.hops.tensors import Array

WIDTH = 16
STEPS = 20
SEED = 3
LR, SERVERS_LR = 0.05, 0.02
EXPERTS = ("ffn.0", "ffn.1", "ffn.2")  # one for each network


def mixed(name: str, uid: str) -> dict[str, Any]:
    """A network with the expert in its middle."""
    linear = {"type": "Linear", "config": {"in_features": WIDTH, "out_features": WIDTH}}
    return {
        "name": name,
        "inputs": {"x": {"shape": [WIDTH], "dtype": "float32"}},
        "nodes": [
            {"id": "fc1", **linear},
            {"id": "far", "type": "HivemindExpert", "config": {"uid": uid}},
            {"id": "fc2", **linear},
        ],
        "loss": {"id": "loss", "type": "MSELoss"},
        "optimizer": {"type": "SGD", "lr": LR},
        "learning": "chain",
        "seed": SEED,
        "cut_every": 5,
    }


def batch(step: int) -> tuple[Array, Array]:
    rng = np.random.default_rng([SEED, step])
    x, y = rng.standard_normal((2, 8, WIDTH)).astype(np.float32)
    return x, y


def torch_reference(expert: nn.Linear) -> tuple[dict[str, Array], list[float]]:
    """The same training in plain torch, where `expert` has its own learning rate."""
    with one_thread():
        model = nn.ModuleDict()
        for name in ("fc1", "fc2"):
            torch.manual_seed(init_seed(SEED, name))
            model[name] = nn.Linear(WIDTH, WIDTH)
        losses = []
        for step in range(1, STEPS + 1):
            x, y = map(torch.from_numpy, batch(step))
            loss = nn.functional.mse_loss(model["fc2"](expert(model["fc1"](x))), y)
            loss.backward()  # type: ignore[no-untyped-call]
            descend(model, LR)
            descend(expert, SERVERS_LR)
            losses.append(float(loss.detach()))
        return {name: p.detach().numpy() for name, p in model.named_parameters()}, losses


def module_of(weights: dict[str, Array]) -> nn.Linear:
    module = nn.Linear(WIDTH, WIDTH)
    module.load_state_dict({name: torch.tensor(array) for name, array in weights.items()})
    return module


def until_attached(node: Node, attached: bool = True) -> None:
    """Waits until all members know whether the node has a gateway."""

    def known() -> bool:
        rows = {row["peer_id"]: row["capabilities"] for row in node.client.members()}
        return bool(rows[node.peer_id]["neighbours"]) == attached

    until(known, START_S, f"the gateway is {'' if attached else 'not '}attached")


def host_of(network: p2pnet.Network, vnode: str) -> str:
    return {row.vnode: row.host for row in network.status().locations}[vnode]


@dataclass(frozen=True)
class Mixing:
    """Three nodes, one of them with a gateway, and stock hivemind peers."""

    nodes: list[Node]
    gateway: Gateway
    peer: Stock  # keeps the hivemind swarm alive while the gateway is down
    server: Stock


@pytest.fixture(scope="module")
def mixing(world: World) -> Mixing:
    nodes = world.nodes(3)
    with pytest.raises(UsageError, match="far needs a peer with a gateway to hivemind beside it"):
        nodes[0].client.submit(mixed("early", EXPERTS[0]))
    gateway = world.gateway(nodes[1])
    peer = world.stock(gateway.addrs)
    server = serve(world, peer)
    peer.until_found(*EXPERTS)
    until_attached(nodes[1])
    return Mixing(nodes, gateway, peer, server)


def serve(world: World, peer: Stock) -> Stock:
    return world.server(EXPERTS, peer.addrs, hidden=WIDTH, lr=SERVERS_LR)


@pytest.mark.more
def test_a_stock_servers_expert_is_trained_in_the_middle(mixing: Mixing, figure: Figure) -> None:
    uid, server = EXPERTS[0], mixing.server
    expert = module_of(server.weights(uid))
    network = mixing.nodes[0].client.submit(mixed("mixed", uid))
    losses, took_s = [], []
    for step in range(1, STEPS + 1):
        began = time.monotonic()
        losses.append(network.train_step(*batch(step)))
        took_s.append(time.monotonic() - began)
    network.finish()
    figure(f"mixed network: a step {1000 * sorted(took_s)[STEPS // 2]:.1f} ms (p50)")

    expected, plain_losses = torch_reference(expert)
    np.testing.assert_allclose(losses, plain_losses, atol=1e-6)
    weights = network.weights()
    assert sorted(weights) == sorted(expected)
    for name in expected:
        np.testing.assert_allclose(weights[name], expected[name], atol=1e-6)
    for name, array in server.weights(uid).items():
        np.testing.assert_allclose(array, expert.state_dict()[name].numpy(), atol=1e-6)
    # Compare the expert's output through the network and through hivemind's own client.
    x = batch(99)[0]
    with torch.no_grad():
        plain = expert(torch.from_numpy(x)).numpy()
    np.testing.assert_allclose(mixing.peer.forward(uid, x)[0], plain, atol=1e-6)
    through = network(x)
    whole = plain_output(expected, expert, x)
    np.testing.assert_allclose(through, whole, atol=1e-6)


def plain_output(weights: dict[str, Array], expert: nn.Module, x: Array) -> Array:
    w = {name: torch.tensor(array) for name, array in weights.items()}
    with torch.no_grad():
        hidden = expert(nn.functional.linear(torch.from_numpy(x), w["fc1.weight"], w["fc1.bias"]))
        output: Array = nn.functional.linear(hidden, w["fc2.weight"], w["fc2.bias"]).numpy()
    return output


def alone(name: str, width: int, uid: str) -> dict[str, Any]:
    """A network that consists only of the expert."""
    return {
        "name": name,
        "inputs": {"x": {"shape": [width], "dtype": "float32"}},
        "nodes": [{"id": "far", "type": "HivemindExpert", "config": {"uid": uid}}],
        "loss": {"id": "loss", "type": "MSELoss"},
        "optimizer": {"type": "SGD", "lr": LR},
    }


@pytest.mark.more
def test_large_tensors_are_streamed_and_wrong_widths_are_refused(
    world: World, mixing: Mixing, figure: Figure
) -> None:
    node = mixing.nodes[0]
    server = world.server(["wide.0"], mixing.peer.addrs, hidden=1024, lr=SERVERS_LR)
    expert = nn.Linear(1024, 1024)
    expert.load_state_dict(
        {name: torch.tensor(array) for name, array in server.weights("wide.0").items()}
    )
    network = node.client.submit(alone("large", 1024, "wide.0"))
    x, y = np.random.default_rng(SEED).standard_normal((2, 1024, 1024), np.float32)
    began = time.monotonic()
    output = network(x)
    figure(f"1024 x 1024 float32 through an expert: {1000 * (time.monotonic() - began):.0f} ms")
    with one_thread():
        given = torch.from_numpy(x)
        plain = expert(given)
        np.testing.assert_allclose(output, plain.detach().numpy(), atol=1e-5)
        network.train_step(x, y)
        nn.functional.mse_loss(plain, torch.from_numpy(y)).backward()  # type: ignore[no-untyped-call]
        descend(expert, SERVERS_LR)
    for name, array in server.weights("wide.0").items():
        np.testing.assert_allclose(array, expert.state_dict()[name].numpy(), atol=1e-6)

    narrow = node.client.submit(alone("narrow", 8, "wide.0"))
    with pytest.raises(
        P2PNetError, match=r"wide.0 takes float32\[1024\] per sample, not float32\[8\]"
    ):
        narrow(np.zeros((2, 8), np.float32))


@pytest.mark.more
def test_the_gateway_is_killed_and_comes_back(world: World, mixing: Mixing, figure: Figure) -> None:
    node = mixing.nodes[1]
    network = node.client.submit(mixed("gateway-killed", EXPERTS[1]))
    for step in range(1, 6):
        network.train_step(*batch(step))
    mixing.gateway.kill()
    until_attached(node, False)
    began = time.monotonic()
    options = (node, "--initial-peers", mixing.peer.addrs[0])
    again = threading.Timer(1.0, world.launch_gateway, options)
    again.start()
    losses = [network.train_step(*batch(step)) for step in range(6, 16)]
    again.join()
    figure(f"gateway killed: {time.monotonic() - began:.1f} s for the next 10 steps")
    assert network.finish() == 15
    assert np.isfinite(losses).all()
    assert host_of(network, "far") == node.peer_id


@pytest.mark.more
def test_the_server_is_killed_and_comes_back(world: World, mixing: Mixing, figure: Figure) -> None:
    network = mixing.nodes[0].client.submit(mixed("server-killed", EXPERTS[2]))
    for step in range(1, 6):
        network.train_step(*batch(step))
    mixing.server.end()
    began = time.monotonic()
    again = threading.Timer(1.0, serve, (world, mixing.peer))
    again.start()
    losses = [network.train_step(*batch(step)) for step in range(6, 16)]
    again.join()
    figure(f"hivemind server killed: {time.monotonic() - began:.1f} s for the next 10 steps")
    assert network.finish() == 15
    assert np.isfinite(losses).all()
