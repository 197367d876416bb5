"""Fused layers train like torch's own operations, with any number of workers."""

from __future__ import annotations

import json
from collections import Counter
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from model_families import LLAMA, MODELS, saved
from random_states import random_state

from p2pnet.compute.backends.cpu import fused_training
from p2pnet.compute.state import PARAM, decode_state
from p2pnet.compute.weights.quantized_kernels import can_add_products
from p2pnet.data.packing import pack, pack_sharing
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.language.models.families import design
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.local_trainer import LocalTrainer

pytestmark = [
    pytest.mark.runs_on("asyncio"),
    pytest.mark.skipif(not can_add_products(), reason="this CPU trains with torch's products"),
]

SMALL = LLAMA | {"model_type": "llama", "num_hidden_layers": 2, "max_position_embeddings": 2048}
SHORT = 20, 11, 7


def adapter_of(config: dict[str, Any], weights: str = "int8") -> CompiledGraph:
    base = load_spec({**design(config).spec, "name": "m", "weights": weights})
    return with_adapters(base, Adaptation(rank=3))


def trainer_of(
    graph: CompiledGraph, spare_bytes: int = 1 << 30, *, is_fused: bool = True
) -> LocalTrainer:
    """Its adapters are random too, so that all their matrices get a gradient."""
    nodes = (graph.node(vnode) for vnode in graph.vnodes())
    states = {
        node.id: random_state(graph if node.frozen else replace(graph, weights="float32"), node)
        for node in nodes
        if node.param_shapes
    }
    trainer = LocalTrainer(graph, states, 0, is_inner_loop=is_fused)
    trainer.runner.recomputation.spare_bytes = spare_bytes
    return trainer


def packs_of(trainer: LocalTrainer, lengths: tuple[int, ...]) -> list[dict[str, Any]]:
    """The first two samples begin with the same prompt."""
    x, y = np.random.default_rng(0).integers(0, 90, (2, len(lengths), max(lengths)))
    x[:2, :4], y[:, :5] = x[0, :4], IGNORED
    for row, length in zip(y, lengths, strict=True):
        row[length:] = IGNORED
    runner = trainer.runner
    return (pack_sharing if runner.options.is_inner_loop else pack)(runner.graph, x, y)


def gradients(trainer: LocalTrainer, lengths: tuple[int, ...] = SHORT) -> dict[str, Any]:
    list(trainer.passes(packs_of(trainer, lengths), applies=False))
    return trainer.gradients(1.0) | {"loss": np.float32(trainer.metrics.loss)}


def assert_like_unfused(graph: CompiledGraph, lengths: tuple[int, ...] = SHORT) -> None:
    found = gradients(trainer_of(graph), lengths)
    for name, wanted in gradients(trainer_of(graph, is_fused=False), lengths).items():
        assert np.linalg.norm(found[name] - wanted) <= 1e-3 * np.linalg.norm(wanted) + 1e-9, name


def as_bytes(arrays: dict[str, Any]) -> dict[str, bytes]:
    return {name: array.tobytes() for name, array in arrays.items()}


@pytest.fixture
def fused(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the backward passes of fused components."""
    counts, backward = Counter[str](), fused_training._FusedComponent.backward

    def counting(self: Any, *given: Any) -> Any:
        counts[type(self).__name__] += 1
        return backward(self, *given)

    monkeypatch.setattr(fused_training._FusedComponent, "backward", counting)
    return counts


@pytest.mark.medium
@pytest.mark.parametrize(
    ("lengths", "expected"),
    [
        (SHORT, {"FusedAttention": 2, "FusedMLP": 2}),
        ((256, 256, 6), {"FusedAttention": 2, "FusedMLP": 2}),
        ((257, 9), {"FusedMLP": 2}),
        ((1024,), {"FusedMLP": 2}),
        ((1025,), {}),
    ],
)
def test_short_packs_are_fused(
    lengths: tuple[int, ...], expected: dict[str, int], fused: Counter[str]
) -> None:
    assert_like_unfused(adapter_of(SMALL), lengths)
    assert fused == expected


@pytest.mark.more
@pytest.mark.parametrize("family", MODELS)
def test_every_family_gets_the_same_gradients(tmp_path: Path, family: str) -> None:
    saved(tmp_path, *MODELS[family])
    assert_like_unfused(adapter_of(json.loads((tmp_path / "config.json").read_text())))


@pytest.mark.medium
async def test_bits_depend_on_neither_workers_nor_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fused_training, "TILE_WORK_MIN", 1)
    graph = adapter_of(SMALL | {"hidden_size": 96, "intermediate_size": 160}, "bfloat16")
    expected = as_bytes(gradients(trainer_of(graph)))
    trainer = trainer_of(graph, spare_bytes=0)
    trainer.runner.recomputation.helpers = 2
    with closing(ComputePool(cpus=3)) as compute:
        assert as_bytes(await compute.run_for(trainer, gradients, trainer)) == expected
    assert trainer.runner.recomputation.recomputed


@pytest.mark.medium
def test_fused_adam_takes_the_same_steps() -> None:
    changes = []
    for is_fused in (False, True):
        trainer = trainer_of(graph := adapter_of(SMALL), is_fused=is_fused)
        vnode = next(each for each in graph.vnodes() if not graph.is_frozen(each))
        before = decode_state(trainer.states([vnode])[vnode])[0]
        for _ in range(3):
            trainer.step(packs_of(trainer, SHORT))
        after = decode_state(trainer.states([vnode])[vnode])[0]
        names = [name for name in before if name.startswith(PARAM)]
        changes.append(np.concatenate([(after[name] - before[name]).ravel() for name in names]))
    assert np.linalg.norm(changes[1] - changes[0]) <= 1e-2 * np.linalg.norm(changes[0])
