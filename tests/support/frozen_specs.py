"""Small networks in which some layers are frozen, and a check of their training."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import batch, train
from torch import nn

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client import submission
from p2pnet.compute.state import model_digest
from p2pnet.from_torch.models import spec_of, states_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.records.manifest import Terms

STEPS = 7
ADAM = {"type": "Adam", "lr": 0.01}


def graph_of(model: nn.Module, **settings: Any) -> CompiledGraph:
    given = {"name": "small", "loss": "CrossEntropyLoss", "optimizer": ADAM, "cut_every": 3}
    return load_spec(spec_of(model, **{**given, **settings}))


def spec(nodes: Mapping[str, bool], **more: Any) -> dict[str, Any]:
    layer = {"type": "Linear", "config": {"in_features": 32, "out_features": 32}}
    return {
        "name": "small", "inputs": {"x": {"shape": [32]}}, "optimizer": {"type": "SGD"},
        "nodes": [{"id": id, "trainable": trained, **layer} for id, trained in nodes.items()],
        "loss": {"id": "loss", "type": "MSELoss"}, **more,
    }  # fmt: skip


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


async def check_training(tmp_path: Path, frozen: tuple[int, ...], settings: dict[str, Any]) -> None:
    """Trains on a swarm that loses a host, and compares the weights with torch's."""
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
