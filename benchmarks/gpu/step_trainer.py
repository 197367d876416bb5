"""Runs the GPU's trainer without a node: `python -m benchmarks.gpu.step_trainer DEVICE`.

It shows what rounds add to a step's time, where that time goes, and how little memory is enough.
"""

from __future__ import annotations

import gc
import io
import json
import math
import os
import statistics
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from torch.profiler import ProfilerActivity, profile

from benchmarks.gpu.conversations import IGNORED, Lengths
from benchmarks.gpu.shapes import CONFIGS
from benchmarks.gpu.workloads import BATCH, RANK
from p2pnet.base.keys import sha256
from p2pnet.base.units import CPU, GPU_ENVIRONMENT
from p2pnet.compute import devices
from p2pnet.compute.backends.choice import candidates
from p2pnet.compute.backends.float32 import FLOAT32
from p2pnet.compute.backends.packs import PackBackend
from p2pnet.compute.quantization import quantize
from p2pnet.compute.state import PARAM, encode_state
from p2pnet.compute.weights.disk_state import CheckedFile, DiskState
from p2pnet.compute.weights.layer_window import LayerWindow
from p2pnet.data.packing import pack
from p2pnet.graph import gpu_memory
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import packed_as
from p2pnet.graph.streaming import looked_up_vnodes
from p2pnet.hops.tensors import Array
from p2pnet.language.checkpoints.random_weights import RandomWeights
from p2pnet.language.import_export import network_of
from p2pnet.vnode.training.gpu_trainer import GpuTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

GIB = 2**30
_RANDOM_ROWS = 2048  # of a weight; the others repeat them, which saves minutes
_PROFILED_STEPS, _PROFILE_LINES = 2, 32


class Steps:
    """Answers the commands of `benchmarks.gpu.steps`."""

    def __init__(self, device: str) -> None:
        self._device, self._is_gpu = device, device != CPU
        self._loaded: dict[tuple[str, str], StageRunner] = {}

    def load(self, shape: str, weights: str, is_tight: bool = False) -> dict[str, Any]:
        """Replaces the loaded model. With `is_tight` an embedding stays on disk, as on a node."""
        if (shape, weights) not in self._loaded:
            self._loaded.clear()
            self._free()
            graph = _graph(shape, weights)
            runner = StageRunner(graph, graph.vnodes(), self._device)
            for vnode in filter(graph.is_frozen, graph.vnodes()):
                node = graph.node(vnode)
                shapes = tuple(node.param_shapes.items())
                state = _random_state(shapes, packed_as(COMPONENTS[node.type], weights, node.type))
                if is_tight and vnode in looked_up_vnodes(graph):
                    file = CheckedFile(partial(io.BytesIO, state), sha256(state))
                    runner.do_make_streamed(vnode, DiskState(file, LayerWindow(), None))
                else:
                    runner.do_make(vnode, state)
            self._loaded[shape, weights] = runner
            _random_state.cache_clear()
        return {}

    def time(
        self, shape: str, weights: str, lengths: Lengths, seconds: float, is_plain: bool
    ) -> dict[str, Any]:
        """Times steps after a warm-up, and profiles some."""
        trainer = self._trainer(shape, weights, self._backend(is_plain))
        graph, random = trainer.runner.graph, np.random.default_rng(0)
        batches = [pack(graph, *_samples(random, BATCH, lengths)) for _ in range(4)]
        first_s = _seconds(lambda: trainer.step(batches[0]))
        for packs in batches * 2:
            trainer.step(packs)
        began, steps, tokens = time.perf_counter(), 0, 0
        while steps < len(batches) or time.perf_counter() < began + seconds:
            trainer.step(packs := batches[steps % len(batches)])
            steps, tokens = steps + 1, tokens + sum(each["y"].size for each in packs)
        passed_s = time.perf_counter() - began
        return {
            "tokens_per_s": tokens / passed_s,
            "step_s": passed_s / steps,
            "first_step_s": first_s,
            "backend": trainer.backend.name,
            "graphs": len(trainer.graphs),
            "peak_gib": self._peak_bytes() / GIB,
            "profile": self._profile(lambda: trainer.step(batches[0])),
        }

    def fit(self, shape: str, weights: str, tokens: int, limit_gib: float) -> dict[str, Any]:
        """Trains on one long sample in each step, while torch may take only so much memory."""
        trainer = self._trainer(shape, weights, self._backend(is_plain=False), tokens)
        graph, memory = trainer.runner.graph, trainer.runner.recomputation
        reserved_bytes = gpu_memory.inner_loop_bytes(graph, tokens, looked_up_vnodes(graph))
        memory.reserved_tokens = tokens
        memory.spare_bytes = max(0, int(limit_gib * GIB) - reserved_bytes)
        packs = pack(graph, *_samples(np.random.default_rng(0), 1, (tokens, tokens)))
        self._limit(limit_gib * GIB)
        try:
            trainer.step(packs)
            step_s = _seconds(lambda: trainer.step(packs))
        finally:
            self._limit(math.inf)
        return {
            "tokens_per_s": tokens / step_s,
            "peak_gib": self._peak_bytes() / GIB,
            "reserved_gib": reserved_bytes / GIB,
        }

    def learn(self, shape: str, steps: int, seeds: int) -> dict[str, Any]:
        """By precision, each seed's mean loss in the last tenth of its steps."""
        found: dict[str, list[float]] = {"float16": [], "float32": []}
        for name, backend in zip(found, (self._backend(is_plain=False), FLOAT32), strict=True):
            for seed in range(seeds):
                trainer = self._trainer(shape, "bfloat16", backend, seed=seed)
                graph, random = trainer.runner.graph, np.random.default_rng(seed)
                batches = (_samples(random, 8, (24, 36)) for _ in range(steps))
                losses = [trainer.step(pack(graph, *batch)) for batch in batches]
                found[name].append(statistics.mean(losses[-max(1, steps // 10) :]))
        return found

    def _backend(self, is_plain: bool) -> PackBackend:
        return list(candidates(torch.device(self._device)))[-1 if is_plain else 0]

    def _trainer(
        self, shape: str, weights: str, backend: PackBackend, max_length: int = 2048, seed: int = 0
    ) -> GpuTrainer:
        self.load(shape, weights)
        self._free()
        graph = replace(_graph(shape, weights, max_length), seed=seed)
        trainer = GpuTrainer(graph, {}, 0, self._device, self._loaded[shape, weights], backend)
        free_bytes = torch.cuda.mem_get_info()[0] if self._is_gpu else GIB
        trainer.runner.recomputation.spare_bytes = int(0.9 * free_bytes)
        return trainer

    def _free(self) -> None:
        gc.collect()
        if self._is_gpu:
            torch.cuda.empty_cache()
            torch.cuda.reset_peak_memory_stats()

    def _limit(self, size_bytes: float) -> None:
        if self._is_gpu:
            self._free()
            share = size_bytes / torch.cuda.mem_get_info()[1]
            torch.cuda.set_per_process_memory_fraction(min(1.0, share))

    def _peak_bytes(self) -> int:
        return torch.cuda.max_memory_allocated() if self._is_gpu else 0

    def _profile(self, step: Callable[[], object]) -> str:
        """The time of each of the card's kernels in a step."""
        with profile(
            activities=[ProfilerActivity.CUDA if self._is_gpu else ProfilerActivity.CPU]
        ) as found:
            for _ in range(_PROFILED_STEPS):
                step()
        kernels = [
            (
                each.self_device_time_total / 1e3 / _PROFILED_STEPS,
                each.count // _PROFILED_STEPS,
                each.key,
            )
            for each in found.key_averages()
            if each.self_device_time_total
        ]
        total = sum(ms for ms, _, _ in kernels), sum(count for _, count, _ in kernels), "in all"
        rows = [total, *sorted(kernels, reverse=True)[:_PROFILE_LINES]]
        return "\n".join(f"{ms:8.2f} ms {count:6} x {name[:200]}" for ms, count, name in rows)


def _graph(shape: str, weights: str, max_length: int = 2048) -> CompiledGraph:
    checkpoint = RandomWeights({"config.json": json.dumps(CONFIGS[shape])}, 0)
    base, _ = network_of(checkpoint, shape, weights=weights)
    return with_adapters(base, Adaptation(RANK, lr=1e-3, max_length=max_length))


@cache
def _random_state(shapes: tuple[tuple[str, tuple[int, ...]], ...], weights: str) -> bytes:
    tensors, random = {}, np.random.default_rng(0)
    for name, shape in shapes:
        if len(shape) == 1:
            tensors[PARAM + name] = np.ones(shape, np.float32)
            continue
        some = 0.02 * random.standard_normal((_RANDOM_ROWS, shape[1]), np.float32)
        for suffix, part in quantize(some, weights).items():
            tensors[f"{PARAM}{name}:{suffix}"] = part[np.arange(shape[0]) % _RANDOM_ROWS]
    return encode_state(tensors, 0)


def _samples(random: np.random.Generator, count: int, lengths: Lengths) -> tuple[Array, Array]:
    """Random walks over 256 tokens, which a model can learn. A third of each is its prompt."""
    sizes = random.integers(*lengths, count, endpoint=True)
    tokens = random.integers(1, 4, (count, max(sizes) + 1)).cumsum(1) % 256
    x, y = tokens[:, :-1], tokens[:, 1:].copy()
    for row, size in zip(y, sizes, strict=True):
        row[: size // 3] = row[size:] = IGNORED
    return x, y


def _seconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def main(device: str) -> None:
    os.environ.update(GPU_ENVIRONMENT)
    torch.set_num_threads(1)  # like a node
    if device != CPU:
        devices.select(device)
    steps = Steps(device)
    for line in sys.stdin:
        command: Mapping[str, Any] = json.loads(line)
        arguments = {key: value for key, value in command.items() if key != "do"}
        try:
            reply = getattr(steps, command["do"])(**arguments)
        except torch.OutOfMemoryError as error:
            reply = {"failure": str(error)[:400]}
        print(json.dumps(reply), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
