"""`python -m benchmarks.one_pack`: how much faster several workers train a single pack.

A case has a published model's layer shapes, but fewer layers and a vocabulary that is smaller by
that factor. Its weights are random. Each case takes under a minute.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from statistics import median

import numpy as np

from p2pnet.compute.quantization import ROWS, can_quantize, quantize
from p2pnet.compute.state import PARAM, encode_state
from p2pnet.data.packing import pack
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import packed_as
from p2pnet.graph.spec import load_spec
from p2pnet.language.models.families import design
from p2pnet.orchestrator.placement.parallelism import parallelism_of
from p2pnet.platforms.system import usable_cpus
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

_KEYS = (
    "hidden_size", "intermediate_size", "num_attention_heads", "num_key_value_heads",
    "num_hidden_layers", "vocab_size",
)  # fmt: skip
_SMOL, _LLAMA_8B = (576, 1536, 9, 3, 3, 4928), (4096, 14336, 32, 8, 1, 4000)
# The sizes, the base's weights ("": everything is trained), the pack's tokens, and the timed steps.
CASES = {
    "135m-adapter": (_SMOL, "int4", 1024, 7),
    "135m-full": (_SMOL, "", 1024, 7),
    "8b-adapter": (_LLAMA_8B, "int4", 512, 2),
}


def graph_of(sizes: Sequence[int], weights: str, tokens: int) -> CompiledGraph:
    """A Llama for full training, or with adapters on a base with these weights."""
    config = {"model_type": "llama", "tie_word_embeddings": True, "max_position_embeddings": tokens}
    spec = {**design(config | dict(zip(_KEYS, sizes, strict=True))).spec, "name": "m"}
    if not weights:
        return load_spec({**spec, "max_length": tokens, "trainable": True})
    return with_adapters(load_spec({**spec, "weights": weights}), Adaptation(max_length=tokens))


def random_base(graph: CompiledGraph) -> StageRunner:
    """Loads the frozen VNodes."""
    base = StageRunner(graph, graph.vnodes())
    for vnode, state in random_states(graph):
        base.do_make(vnode, state)
    return base


def random_states(graph: CompiledGraph) -> Iterator[tuple[str, bytes]]:
    """The frozen VNodes' states. A quantized matrix repeats its first rows, which saves time."""
    rng = np.random.default_rng(0)
    for node in map(graph.node, filter(graph.is_frozen, graph.vnodes())):
        kind, tensors = packed_as(COMPONENTS[node.type], graph.weights, node.type), {}
        for name, shape in node.param_shapes.items():
            if kind == "float32" or not can_quantize(shape, kind):
                tensors[PARAM + name] = rng.normal(len(shape) == 1, 0.02, shape).astype(np.float32)
                continue
            for suffix, part in quantize(rng.normal(0, 0.02, (ROWS, shape[1])), kind).items():
                tensors[f"{PARAM}{name}:{suffix}"] = np.resize(part, (shape[0], *part.shape[1:]))
        yield node.id, encode_state(tensors, 0)


async def measure(case: str, workers: int) -> None:
    """Alternates the steps of two runs, and prints their median times."""
    sizes, weights, tokens, steps = CASES[case]
    graph = graph_of(sizes, weights, tokens)
    x, y = np.random.default_rng(0).integers(0, sizes[-1], (2, 1, tokens))
    runs = 1, workers
    took: list[list[float]] = [[] for _ in runs]
    with closing(ComputePool(cpus=workers)) as compute:
        base = await compute.run(random_base, graph)
        trainers = [await compute.run(LocalTrainer, graph, {}, 0, "cpu", None, base) for _ in runs]
        for trainer, count in zip(trainers, runs, strict=True):
            trainer.runner.recomputation.helpers = count - 1
            trainer.runner.recomputation.spare_bytes = 1 << 40
            await compute.run(trainer.step, pack(graph, x[:, :32], y[:, :32]))  # compiles kernels
        for _ in range(steps):
            for trainer, times in zip(trainers, took, strict=True):
                began = time.perf_counter()
                await compute.run(trainer.step, pack(graph, x, y))
                times.append(time.perf_counter() - began)
        trained = [vnode for vnode in graph.vnodes() if not graph.is_frozen(vnode)]
        if trainers[0].states(trained) != trainers[1].states(trained):
            raise SystemExit(f"{case}: the states of 1 and {workers} workers differ")
    one_s, all_s = map(median, took)
    print(
        f"{case}: a step takes {one_s:.2f} s on 1 worker, and {all_s:.2f} s on {workers} with the "
        f"same bits: {one_s / all_s:.2f} times as fast "
        f"(predicted: {parallelism_of(graph, tokens).speedup(workers):.2f})"
    )


def main() -> None:
    """Measures the chosen cases."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--workers", type=int, default=max(2, usable_cpus()))
    options = parser.parse_args()
    for case in options.only:
        asyncio.run(measure(case, options.workers))


if __name__ == "__main__":
    main()
