"""A tiny network for fast tests, its batches, and its plain torch reference."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
from memory_wire import keypair_of

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client import submission
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.compute.state import model_digest
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array
from p2pnet.orchestrator.placement.partitioning import reports_of
from p2pnet.records.manifest import Terms
from p2pnet.training.feeder.feeder_events import StepResult
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import orchestrator_pb2

SEED = 5
SNAPSHOT_EVERY = 3

SMALL: dict[str, Any] = {
    "name": "small",
    "inputs": {"x": {"shape": [6], "dtype": "float32"}},
    "nodes": [
        {"id": "fc1", "type": "Linear", "config": {"in_features": 6, "out_features": 8}},
        {"id": "act", "type": "ReLU"},
        {"id": "fc2", "type": "Linear", "config": {"in_features": 8, "out_features": 6}},
        {"id": "skip", "type": "Add", "inputs": ["fc2", "x"]},
        {"id": "out", "type": "Linear", "config": {"in_features": 6, "out_features": 3}},
    ],
    "loss": {"id": "loss", "type": "CrossEntropyLoss"},
    "optimizer": {"type": "Adam", "lr": 0.01},
    "learning": "chain",
    "seed": SEED,
    "cut_every": SNAPSHOT_EVERY,
}


def small_graph(**changes: Any) -> CompiledGraph:
    """The compiled graph, with top-level keys of the spec overridden."""
    return load_spec({**SMALL, **changes})


def batch(step: int, samples: int = 4) -> tuple[Array, Array]:
    """The batch of a step, from 1; every seventh is smaller."""
    rng = np.random.default_rng([SEED, step])
    samples -= step % 7 == 0
    x = rng.standard_normal((samples, 6)).astype(np.float32)
    return x, rng.integers(0, 3, samples)


@lru_cache(maxsize=64)
def plain(steps: int, age: int = 0) -> tuple[str, tuple[float, ...]]:
    """The weights' digest and the losses of the same training in plain torch.

    Gradients are computed with weights that are `age` steps stale.
    """
    weights, losses = _torch_reference(steps, age)
    return model_digest(weights), losses


def plain_weights(steps: int) -> dict[str, Array]:
    """The weights after the same training."""
    return _torch_reference(steps)[0]


def plain_output(steps: int, x: Array) -> Array:
    """The reference network's output after `steps` steps."""
    import torch

    model = _modules(_torch_reference(steps)[0])
    with torch.no_grad():
        output: Array = _forward(model, torch.from_numpy(x)).numpy()
    return output


@dataclass
class Trained:
    """The result of a training run."""

    results: list[StepResult]
    done: orchestrator_pb2.TrainDone
    digest: str
    recoveries: list[str]


async def submit(
    session: Session, orchestrator: str, *, hosts_min: int | None = None, **changes: Any
) -> NetworkInfo:
    """Submits the small network to a peer; by default it is spread over all hosts."""
    graph = small_graph(**changes)
    if hosts_min is None:
        hosts_min = min(len(await session.hosting_member_records()), len(reports_of(graph)))
    terms = Terms(hosts_min=hosts_min)
    return await submission.submit(session, graph, keypair_of("owner"), {}, orchestrator, terms)


async def train(
    session: Session,
    network: NetworkInfo,
    steps: int,
    *,
    first: int = 1,
    samples: int = 4,
    pause_s: float = 0.0,
) -> Trained:
    """Trains steps `first` to `steps`, pausing before each batch."""
    run = TrainingRun(session, network)
    try:
        results = []
        for step in range(first, steps + 1):
            x, y = batch(step, samples)
            await asyncio.sleep(pause_s)
            results.append(await run.step({"x": x}, y))
        done = await run.finish()
    finally:
        await run.close()
    weights = await fetch_weights(session, network, done.states)
    return Trained(results, done, model_digest(weights), run.recoveries)


def trained_by_torch(batches: Sequence[tuple[Array, Array]], rates: Sequence[float]) -> str:
    """The digest after plain torch trains on these batches, with these learning rate factors."""
    return model_digest(_trained(batches, rates)[0])


def _torch_reference(steps: int, age: int = 0) -> tuple[dict[str, Array], tuple[float, ...]]:
    return _trained([batch(step) for step in range(1, steps + 1)], [1.0] * steps, age)


def _trained(
    batches: Sequence[tuple[Array, Array]], rates: Sequence[float], age: int = 0
) -> tuple[dict[str, Array], tuple[float, ...]]:
    import torch
    from torch import nn

    torch.set_num_threads(1)
    model = _modules()
    lr = SMALL["optimizer"]["lr"]
    optimizer = torch.optim.Adam(model.parameters(), lr=lr)
    losses = []
    older = [copy.deepcopy(model)]
    for (x, y), rate in zip(batches, rates, strict=True):
        optimizer.param_groups[0]["lr"] = lr * rate
        used = older[max(0, len(older) - 1 - age)]
        used.zero_grad()
        loss = nn.functional.cross_entropy(_forward(used, torch.from_numpy(x)), torch.from_numpy(y))
        loss.backward()  # type: ignore[no-untyped-call]
        for param, seen in zip(model.parameters(), used.parameters(), strict=True):
            param.grad = seen.grad
        optimizer.step()
        older.append(copy.deepcopy(model))
        losses.append(float(loss.detach()))
    weights = {name: tensor.detach().numpy() for name, tensor in model.named_parameters()}
    return weights, tuple(losses)


def _modules(weights: dict[str, Array] | None = None) -> Any:
    import torch
    from torch import nn

    from p2pnet.compute.components import init_seed

    model = nn.ModuleDict()
    for node in SMALL["nodes"]:
        if node["type"] == "Linear":
            torch.manual_seed(init_seed(SEED, node["id"]))
            model[node["id"]] = nn.Linear(**node["config"])
    if weights is not None:
        model.load_state_dict({name: torch.from_numpy(array) for name, array in weights.items()})
    return model


def _forward(model: Any, x: Any) -> Any:
    import torch

    return model["out"](model["fc2"](torch.relu(model["fc1"](x))) + x)
