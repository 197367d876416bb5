"""Workers share the tiles of one pack, and the bits do not depend on who computes which."""

from __future__ import annotations

import threading
from contextlib import closing
from dataclasses import replace
from functools import cache
from typing import Any

import numpy as np
import pytest
from random_states import random_state

from p2pnet.compute import tiles as tiled_layers
from p2pnet.compute.backends.cpu.kernels.codegen import this_cpu
from p2pnet.compute.parallel import in_parallel
from p2pnet.compute.state import PARAM, decode_state
from p2pnet.compute.weights import quantized_kernels
from p2pnet.data.packing import pack, trained_tokens
from p2pnet.graph import default_split, tiles
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.attestations import may_compare
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.language.models.families import design
from p2pnet.rounds.algorithm.inner_loop import InnerLoop
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.reservations import Reservations
from p2pnet.vnode.hosting.spare_memory import HELPER_BYTES, SpareMemory
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.runs_on("asyncio")

DEADLINE_S = 60.0  # only reached by a bug
TOKENS, VOCABULARY = 160, 208
LLAMA = {
    "model_type": "llama", "hidden_size": 128, "intermediate_size": 352, "num_hidden_layers": 2,
    "num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": VOCABULARY,
    "max_position_embeddings": TOKENS, "tie_word_embeddings": True,
}  # fmt: skip
GPT2 = {
    "model_type": "gpt2", "n_embd": 64, "n_head": 2, "n_layer": 1, "vocab_size": VOCABULARY,
    "n_positions": TOKENS,
}  # fmt: skip


@pytest.fixture(autouse=True)
def small_tiles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(default_split, "CALL_FLOPS_MIN", 0)
    monkeypatch.setattr(tiles, "_COLUMNS", 32)
    for module in (
        "graph.tiles",
        "compute.tiles",
        "compute.operations.packed_attention",
    ):
        monkeypatch.setattr(f"p2pnet.{module}.TILE_WORK_MIN", 1)
    monkeypatch.setattr("p2pnet.compute.operations.packed_attention._TILE_SCORES", 1)


@cache
def network(kind: str) -> CompiledGraph:
    """Full training of a family, or adapters on a Llama with these weights."""
    spec = {**design(GPT2 if kind == "gpt2" else LLAMA).spec, "name": "m"}
    if kind in ("gpt2", "llama"):
        graph = load_spec({**spec, "max_length": TOKENS, "trainable": True})
    else:
        graph = with_adapters(load_spec({**spec, "weights": kind}), Adaptation(max_length=TOKENS))
    sgd = replace(graph.optimizer, type="SGD", config={"lr": 0.1})  # its steps show the gradients
    return replace(graph, optimizer=sgd, clip_norm=0.0)


async def trained(
    graph: CompiledGraph, workers: int, steps: int = 2, *, is_fused: bool = False
) -> tuple[Any, ...]:
    """The metrics, and the states before and after steps that each have one pack of two samples."""
    x, y = np.random.default_rng(0).integers(0, VOCABULARY, (2, 2, TOKENS))
    y[0, 40:] = y[1, 110:] = IGNORED
    (only,) = pack(graph, x, y)
    spare = SpareMemory(Reservations(1 << 30), workers)
    vnodes = [vnode for vnode in graph.vnodes() if not graph.is_frozen(vnode)]
    with closing(ComputePool(cpus=workers)) as compute:
        frozen = filter(graph.is_frozen, graph.vnodes())
        states = {vnode: random_state(graph, graph.node(vnode)) for vnode in frozen}
        trainer = LocalTrainer(graph, states, 0, is_inner_loop=is_fused)
        before = trainer.states(vnodes)
        for _ in range(steps):
            with spare.lent_to(trainer.runner, trained_tokens(y)):
                await compute.run_for(trainer, trainer.step, [only])
    spare.release()
    return trainer.metrics, before, trainer.states(vnodes)


def update(before: dict[str, bytes], after: dict[str, bytes]) -> dict[str, Any]:
    return {
        f"{vnode} {name}": tensor - decode_state(before[vnode])[0][name]
        for vnode, state in after.items()
        for name, tensor in decode_state(state)[0].items()
        if name.startswith(PARAM)
    }


@pytest.mark.more
@pytest.mark.parametrize("kind", ["int4", "bfloat16", "llama", "gpt2"])
async def test_bits_do_not_depend_on_workers_and_are_close_to_whole_products(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    metrics, *states = expected = await trained(network(kind), 1)
    for workers in (2, 3):
        assert await trained(network(kind), workers) == expected
    monkeypatch.setattr(StageRunner, "tile_workers", 0)
    whole_metrics, *whole = await trained(network(kind), 1)
    assert metrics.loss == pytest.approx(whole_metrics.loss, rel=1e-4)
    assert metrics.correct == whole_metrics.correct
    found = update(*states)
    for name, wanted in update(*whole).items():
        assert np.linalg.norm(found[name] - wanted) <= 1e-3 * np.linalg.norm(wanted) + 1e-6, name


@pytest.mark.more
@pytest.mark.parametrize("kind", ["int4", "llama", "gpt2"])
async def test_another_worker_takes_a_tile_of_every_operation(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected, shared = await trained(network(kind), 1, steps=1), set[str]()

    def two_at_once(fn: Any, items: Any, width: int) -> list[Any]:
        barrier = threading.Barrier(2, timeout=DEADLINE_S)
        shared.add(getattr(fn.__wrapped__, "func", fn).__qualname__.split(".<")[0])

        def meet(place: int) -> Any:
            if place < 2:
                barrier.wait()
            return fn(items[place])

        return in_parallel(meet, range(len(items)), width)

    monkeypatch.setattr(tiled_layers, "in_parallel", two_at_once)
    assert await trained(network(kind), 2, steps=1) == expected
    layers = {"Projection.forward", "Projection.backward", "_Attend.forward", "_Attend.backward"}
    assert shared >= {"int4": {*layers, "_online_softmax"}, "llama": layers, "gpt2": set()}[kind]
    assert "product" in shared


@pytest.mark.more
@pytest.mark.parametrize("kind", ["int4", "int8", "bfloat16"])
async def test_bits_do_not_depend_on_kernels(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = await trained(network(kind), 2, steps=1)
    monkeypatch.setattr(quantized_kernels, "has_kernels", lambda: False)
    assert await trained(network(kind), 2, steps=1) == expected


@pytest.mark.more
@pytest.mark.parametrize("kind", ["int4", "bfloat16"])
async def test_fused_products_change_only_the_last_bits(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, *by_torch = await trained(network(kind), 1)
    if this_cpu().has("avx2", "fma"):
        monkeypatch.setattr(quantized_kernels.KernelLinear, "rows", None)
    _, *states = expected = await trained(network(kind), 1, is_fused=True)
    assert await trained(network(kind), 3, is_fused=True) == expected
    found = update(*states)
    for name, wanted in update(*by_torch).items():
        assert np.linalg.norm(found[name] - wanted) <= 1e-3 * np.linalg.norm(wanted) + 1e-6, name


@pytest.mark.parametrize("lacks", ["", "memory", "llvmlite"])
async def test_a_node_that_cannot_fuse_products_is_not_verified_bit_for_bit(
    lacks: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def load(runner: Any, vnodes: Any) -> None:
        runner.kernels = lacks != "memory"

    monkeypatch.setattr(quantized_kernels, "has_kernels", lambda: lacks != "llvmlite")
    with closing(ComputePool()) as compute:
        compute.fingerprint = usual = "0123456089abcdef"
        loop = InnerLoop(compute)
        await loop.load_frozen(network("int4"), load)
        assert (loop.fingerprint == usual) == (not lacks)
        assert may_compare((loop.fingerprint, usual))


@pytest.mark.parametrize(("room", "workers"), [(0, 1), (1, 2), (2, 3)])
async def test_workers_need_memory_for_tiles(room: int, workers: int) -> None:
    runner, memory = (
        LocalTrainer(network("llama"), {}, 0).runner,
        Reservations(room * HELPER_BYTES + 1),
    )
    spare = SpareMemory(memory, 8)
    with spare.lent_to(runner, TOKENS) as packs:
        assert (packs, runner.tile_workers) == (1, workers)
        assert memory.used_bytes >= room * HELPER_BYTES
    spare.release()
    assert runner.tile_workers == 1
