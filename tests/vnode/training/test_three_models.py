"""`chain` equals plain torch for an MLP, a ResNet and a transformer, for any placement.

It uses the real graph, stages, step cores and components, with reordered and duplicated messages.
The short form trains 10 steps, the full form 50.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import pytest
from scale import Scale
from shuffled import Run, Shuffled
from three_models import (
    MODELS,
    batches,
    graph_of,
    one_thread,
    parts,
    placements,
    seeded_model,
    torch_reference,
    worst_error,
)

from p2pnet.compute.state import decode_state, model_digest, weights_of
from p2pnet.from_torch.models import states_of
from p2pnet.from_torch.weight_names import torch_names
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array, decode, encode
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import (
    ApplyDone,
    BackwardDone,
    Event,
    ForwardDone,
    RunApply,
    RunBackward,
    RunForward,
    RunSave,
)

STEPS, SHORT_STEPS = 50, 10
RAGGED_STEP = 6
EXACT = 1e-6


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    with one_thread():
        yield


@dataclass
class Compute:
    """Computes for all hosts."""

    hosts: Mapping[str, StageRunner]
    arrays: int = field(default=0)

    def __call__(self, host: str, run: Run) -> Event | None:
        hosted = self.hosts[host]
        match run:
            case RunForward(stage, step, micro_batch, inputs, samples):
                outputs, metrics = hosted.do_forward(
                    stage, step, micro_batch, arrays(inputs), samples
                )
                return ForwardDone(stage, step, micro_batch, outputs, metrics)
            case RunBackward(stage, step, micro_batch, gradients):
                found = hosted.do_backward(stage, step, micro_batch, arrays(gradients))
                return BackwardDone(stage, step, micro_batch, found)
            case RunApply(step, norm):
                hosted.do_apply(step, norm)
                return ApplyDone(step)
            case RunSave():
                return None


def arrays(payloads: Sequence[object]) -> list[Array]:
    assert all(isinstance(payload, np.ndarray | None) for payload in payloads)
    return list(payloads)  # type: ignore[arg-type]


def wired(payload: object) -> Array:
    """Returns a tensor after encoding and decoding it as a hop does."""
    assert isinstance(payload, np.ndarray)
    head, data = encode(payload)
    return decode(head, memoryview(data), bytes_max=payload.nbytes)


def trained(
    name: str,
    graph: CompiledGraph,
    placed: Mapping[str, Sequence[str]],
    rng: random.Random | None,
    steps: int,
) -> tuple[dict[str, Array], list[float]]:
    """Trains on these hosts, and returns the state_dict and the losses."""
    states = states_of(seeded_model(name), graph)
    hosts = {host: StageRunner(graph, vnodes) for host, vnodes in placed.items()}
    for host, vnodes in placed.items():
        for vnode in vnodes:
            hosts[host].do_make(vnode, states.get(vnode))
    data = batches(name, steps, RAGGED_STEP)
    split = [parts(batch, graph.micro_batches) for batch in data]
    net = Shuffled(
        graph,
        placed,
        Compute(hosts),
        lambda step, part, ref: split[step - 1][part]["xy".index(ref)],
        lambda step: len(data[step - 1][0]),
        rng,
        squares=(lambda host, step: hosts[host].do_squared_norms(step))
        if graph.clip_norm
        else None,
        seen=wired,
    )
    net.train(steps)
    found: dict[str, Array] = {}
    for host in hosts.values():
        for vnode, state in host.do_save(steps).items():
            found |= weights_of(vnode, decode_state(state)[0])
    return torch_names(graph, found), [net.metrics[step].loss for step in range(1, steps + 1)]


# Every model with every optimizer, with and without micro-batches and clipping.
CASES = [
    ("mlp", "SGD", 1, 0.0),
    ("mlp", "Adam", 4, 0.0),
    ("mlp", "AdamW", 4, 0.5),
    ("resnet", "SGD", 4, 1.0),
    ("resnet", "Adam", 1, 0.0),
    ("resnet", "AdamW", 4, 0.0),
    ("transformer", "SGD", 4, 0.0),
    ("transformer", "Adam", 4, 0.5),
    ("transformer", "AdamW", 1, 0.0),
]


@pytest.mark.parametrize(("name", "optimizer", "micro_batches", "clip_norm"), CASES)
@pytest.mark.medium
def test_chain_equals_torch(
    name: str, optimizer: str, micro_batches: int, clip_norm: float, scale: Scale
) -> None:
    steps = STEPS if scale.as_written else SHORT_STEPS
    graph = graph_of(name, optimizer, micro_batches=micro_batches, clip_norm=clip_norm)
    placed = placements(graph.vnodes(), 3, seed=1)
    ours, losses = trained(name, graph, placed, random.Random(1), steps)
    plain, expected = torch_reference(name, optimizer, steps, micro_batches, clip_norm, RAGGED_STEP)
    error, tensor = worst_error(ours, plain)
    assert error <= EXACT, f"{tensor}: {error:.1e}"
    assert np.allclose(losses, expected, rtol=1e-5)
    for key, first in seeded_model(name).state_dict().items():
        assert not np.array_equal(ours[key], first.numpy()), f"{key} has not moved"


@pytest.mark.parametrize(
    ("name", "optimizer"), [*((name, "Adam") for name in MODELS), ("transformer", "Muon")]
)
@pytest.mark.more
def test_placement_does_not_change_results(name: str, optimizer: str, scale: Scale) -> None:
    steps = RAGGED_STEP if scale.as_written else 3
    graph = graph_of(name, optimizer, micro_batches=3, clip_norm=0.5)
    alone, _ = trained(name, graph, {"host0": graph.vnodes()}, None, steps)
    for hosts in (2, 3, 4):
        for seed in range(2 if scale.as_written else 1):
            placed = placements(graph.vnodes(), hosts, seed)
            ours, _ = trained(name, graph, placed, random.Random(seed), steps)
            assert model_digest(ours) == model_digest(alone), (hosts, seed)


@pytest.mark.parametrize(
    ("name", "optimizer", "micro_batches", "shards", "clip_norm"),
    [
        ("mlp", "Adam", 4, 4, 0.0),
        ("resnet", "SGD", 4, 2, 0.5),
        ("resnet", "AdamW", 6, 3, 0.0),
        ("transformer", "Adam", 4, 4, 0.5),
    ],
)
@pytest.mark.more
def test_shards_equal_torch_with_the_same_summation_order(
    name: str, optimizer: str, micro_batches: int, shards: int, clip_norm: float, scale: Scale
) -> None:
    steps = STEPS if scale.as_written else SHORT_STEPS
    graph = graph_of(
        name, optimizer, micro_batches=micro_batches, lanes=shards, clip_norm=clip_norm
    )
    placed = placements(graph.vnodes(), 3, seed=1)
    ours, losses = trained(name, graph, placed, random.Random(1), steps)
    plain, expected = torch_reference(
        name, optimizer, steps, micro_batches, clip_norm, RAGGED_STEP, shards
    )
    error, tensor = worst_error(ours, plain)
    # On some CPUs torch's convolutions return gradients in another layout, which makes BatchNorm
    # sum them in another order.
    assert error <= (0.0 if name == "mlp" else EXACT), f"{tensor}: {error:.1e}"
    assert losses == pytest.approx(expected, rel=1e-6)
