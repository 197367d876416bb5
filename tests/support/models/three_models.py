"""The zoo's models with everything that makes bit-equality hard, and their plain torch runs.

That is dropout, running statistics, tied weights, unequal micro-batches and gradient clipping.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

import numpy as np
import torch
from models_zoo import EXAMPLES, SkipMLP, Transformer
from torch import Tensor, nn

from p2pnet.compute.components import draw_seed
from p2pnet.from_torch.models import spec_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.hops.tensors import Array

SEED = 7
MODELS = ("mlp", "resnet", "transformer")
RAGGED_STEP = 45
OPTIMIZERS: dict[str, dict[str, Any]] = {
    "SGD": {"type": "SGD", "lr": 0.02, "momentum": 0.9, "weight_decay": 1e-4},
    "Adam": {"type": "Adam", "lr": 2e-3},
    "AdamW": {"type": "AdamW", "lr": 2e-3, "weight_decay": 0.05},
    "Muon": {"type": "Muon", "lr": 2e-3},
}
Batch = tuple[Array, Array]


def seeded_model(name: str) -> nn.Module:
    """A zoo model with fixed weights, with Dropout and one RMSNorm added."""
    model = EXAMPLES[name].make()
    if isinstance(model, SkipMLP):
        model.fc2 = nn.Sequential(nn.Dropout(0.1), model.fc2)  # type: ignore[assignment]
    elif isinstance(model, Transformer):
        for block in model.blocks:
            block.mlp = nn.Sequential(*block.mlp, nn.Dropout(0.1))
        model.blocks[1].norm2 = nn.RMSNorm(16)
    return model


def options(name: str, optimizer: str, **settings: Any) -> dict[str, Any]:
    """The options with which a client submits the model."""
    return {
        "loss": EXAMPLES[name].loss,
        "optimizer": OPTIMIZERS[optimizer],
        "input_shape": EXAMPLES[name].input_shape,
        "seed": SEED,
        **settings,
    }


def graph_of(name: str, optimizer: str, **settings: Any) -> CompiledGraph:
    """The model's compiled graph."""
    return load_spec(_spec(name) | {"optimizer": OPTIMIZERS[optimizer]} | settings)


@cache  # exporting takes a second
def _spec(name: str) -> dict[str, Any]:
    return spec_of(seeded_model(name), name=name, **options(name, "SGD"))


def batches(name: str, steps: int, ragged: int = RAGGED_STEP) -> list[Batch]:
    """Seeded batches; that of step `ragged` is smaller."""
    found = EXAMPLES[name].batches(steps, 14)
    if steps >= ragged:
        x, y = found[ragged - 1]
        found[ragged - 1] = x[:9], y[:9]
    return found


def parts(batch: Batch, micro_batches: int) -> list[Batch]:
    """Splits a batch into micro-batches, as a feeder does."""
    x, y = (np.array_split(array, micro_batches) for array in batch)
    return list(zip(x, y, strict=True))


def torch_reference(
    name: str,
    optimizer: str,
    steps: int,
    micro_batches: int = 1,
    clip_norm: float = 0.0,
    ragged: int = RAGGED_STEP,
    shards: int = 1,
) -> tuple[dict[str, Array], list[float]]:
    """The state_dict and losses of single-threaded torch, with one backward pass per micro-batch.

    Supports up to 4 shards.
    """
    config = dict(OPTIMIZERS[optimizer])
    with one_thread():
        model = seeded_model(name)
        place = _draw_as_vnodes_do(model)
        updates = getattr(torch.optim, config.pop("type"))(model.parameters(), **config)
        losses = []
        for step, batch in enumerate(batches(name, steps, ragged), start=1):
            updates.zero_grad()
            total = 0.0
            sums: list[list[Tensor]] = []
            for part, (x, y) in enumerate(parts(batch, micro_batches)):
                place[:] = [step, part]
                loss = EXAMPLES[name].measure(model(torch.from_numpy(x)), torch.from_numpy(y))
                loss = loss * (len(x) / len(batch[0]))
                loss.backward()  # type: ignore[no-untyped-call]
                total += float(loss.detach())
                if shards > 1 and (part + 1) % (micro_batches // shards) == 0:
                    sums.append([weight.grad for weight in model.parameters()])
                    updates.zero_grad()
            if shards > 1:
                for weight, *parts_of in zip(model.parameters(), *sums, strict=True):
                    pairs = [sum(parts_of[i : i + 2][1:], parts_of[i]) for i in range(0, shards, 2)]
                    weight.grad = sum(pairs[1:], pairs[0])
            if clip_norm:
                nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
            updates.step()
            losses.append(total)
        return {key: tensor.numpy().copy() for key, tensor in model.state_dict().items()}, losses


def _draw_as_vnodes_do(model: nn.Module) -> list[int]:
    """Seeds each Dropout by (seed, node, step, micro-batch); returns the list of the last two."""
    place = [0, 0]

    def seeded(node: str) -> Any:
        def hook(module: nn.Module, given: tuple[Tensor]) -> tuple[Tensor]:
            torch.manual_seed(draw_seed(SEED, node, *place))
            return (given[0].contiguous(),)  # torch draws in memory order

        return hook

    for node, module in model.named_modules():
        if isinstance(module, nn.Dropout):
            module.register_forward_pre_hook(seeded(node))
    return place


def worst_error(ours: Mapping[str, Array], plain: Mapping[str, Array]) -> tuple[float, str]:
    """The largest ||a - b|| / ||b|| over all tensors, and that tensor's name."""
    assert sorted(ours) == sorted(plain)
    errors = []
    for name, expected in plain.items():
        away = np.linalg.norm((ours[name] - expected).ravel())
        errors.append((float(away / (np.linalg.norm(expected.ravel()) or 1.0)), name))
    return max(errors)


def placements(vnodes: Sequence[str], hosts: int, seed: int) -> dict[str, list[str]]:
    """A random placement in which each host has at least one VNode."""
    rng = random.Random(seed)
    placed: dict[str, list[str]] = {f"host{i}": [] for i in range(hosts)}
    for number, vnode in enumerate(rng.sample(list(vnodes), len(vnodes))):
        placed[f"host{number if number < hosts else rng.randrange(hosts)}"].append(vnode)
    return placed


@contextmanager
def one_thread() -> Iterator[None]:
    """Uses one thread, like hosts: multi-threaded sums round differently."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)
