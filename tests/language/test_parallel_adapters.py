"""Adapters on shared 4-bit weights train at once, to the bits that one worker reaches."""

from __future__ import annotations

import asyncio
from contextlib import closing

import numpy as np
import pytest
from random_states import random_state

from p2pnet.data.packing import pack
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.language.models.families import design
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.runs_on("asyncio")

TOKENS, PACKS = 16, 8
LLAMA = {
    "model_type": "llama", "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1,
    "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 128,
    "max_position_embeddings": 64, "tie_word_embeddings": True,
}  # fmt: skip


async def two_adapters(graph: CompiledGraph, workers: int) -> list[dict[str, bytes]]:
    base = StageRunner(graph, graph.vnodes())
    trainers = [LocalTrainer(graph, {}, 0) for _ in range(2)]
    for vnode in filter(graph.is_frozen, graph.vnodes()):
        base.do_make(vnode, random_state(graph, graph.node(vnode)))
        for trainer in trainers:
            trainer.runner.do_make_like(vnode, base.component(vnode))

    def train(trainer: LocalTrainer, seed: int) -> dict[str, bytes]:
        trainer.runner.recomputation.workers = workers
        for x, y in np.random.default_rng(seed).integers(0, 128, (2, 2, PACKS, TOKENS)):
            trainer.step(pack(graph, x, y))
        return trainer.states([vnode for vnode in graph.vnodes() if not graph.is_frozen(vnode)])

    with closing(ComputePool(cpus=workers)) as compute:
        runs = (compute.run_for(each, train, each, seed) for seed, each in enumerate(trainers))
        return await asyncio.gather(*runs)


@pytest.mark.more
async def test_states_do_not_depend_on_workers() -> None:
    base = load_spec({**design(LLAMA).spec, "name": "m", "weights": "int4"})
    graph = with_adapters(base, Adaptation(max_length=TOKENS))
    expected = await two_adapters(graph, 1)
    assert expected[0] != expected[1]
    for workers in (8, 3, 2):
        assert await two_adapters(graph, workers) == expected
