"""Times an adapter's steps with the frozen weights in memory, or streamed from a slow disk.

    python -m benchmarks.peers.streamed_steps FOLDER

It is driven over a pipe. The weights are random, in int4. The process has one core, so reading,
checking and laying out the weights take their time from the arithmetic.
"""

from __future__ import annotations

import hashlib
import io
import os
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.one_pack import random_states
from benchmarks.peers import control
from benchmarks.runtime.models import CONFIGS
from p2pnet.compute.weights.disk_state import CheckedFile, DiskState
from p2pnet.compute.weights.layer_window import LayerWindow
from p2pnet.data.packing import pack
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.graph.streaming import streamed_vnodes
from p2pnet.graph.training_mode import mode_of
from p2pnet.language.models.families import design
from p2pnet.platforms.system import share_heap, trim_heap
from p2pnet.vnode.executor import keep_memory
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

DISK_BYTES_PER_S = 500e6


class _SlowFile(io.FileIO):
    """Reads from the disk instead of the page cache, and no faster than `DISK_BYTES_PER_S`."""

    def read(self, size: int | None = -1) -> bytes:
        began = time.perf_counter()
        data = super().read(size)
        time.sleep(max(0.0, began + len(data) / DISK_BYTES_PER_S - time.perf_counter()))
        return data

    def close(self) -> None:
        if not self.closed:
            os.posix_fadvise(self.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        super().close()


def _frozen(graph: CompiledGraph, folder: Path, *, streams: bool) -> StageRunner:
    runner, window = StageRunner(graph, graph.vnodes()), LayerWindow()
    layers = streamed_vnodes(graph) if streams else {}
    for vnode, state in random_states(graph):
        if vnode not in layers:
            runner.do_make(vnode, state)
            continue
        with (folder / vnode).open("wb") as file:
            file.write(state)
            os.fsync(file.fileno())  # or its pages could not be dropped
        checked = CheckedFile(partial(_SlowFile, folder / vnode), hashlib.sha256(state).digest())
        runner.do_make_streamed(vnode, DiskState(checked, window, layers[vnode]))
    return runner


def _step(trainer: LocalTrainer, tokens: int, recomputes: bool) -> dict[str, Any]:
    graph, recomputation = trainer.runner.graph, trainer.runner.recomputation
    recomputation.reserved_tokens = mode_of(graph, tokens).tokens
    recomputation.spare_bytes = 0 if recomputes else sys.maxsize
    vocabulary = graph.tensor(graph.output).shape[-1]
    x, y = np.random.default_rng(0).integers(0, vocabulary, (2, 1, tokens))
    began = time.perf_counter()
    loss = trainer.step(pack(graph, x, y))
    return {"took_s": time.perf_counter() - began, "loss": loss}


def _load(folder: Path, model: str, streams: bool) -> LocalTrainer:
    base = load_spec({**design(CONFIGS[model]).spec, "name": "m", "weights": "int4"})
    graph = with_adapters(base, Adaptation())
    frozen = _frozen(graph, folder, streams=streams)
    trainer = LocalTrainer(graph, {}, 0, frozen=frozen, is_inner_loop=True)
    _step(trainer, 8, recomputes=True)  # compiles the kernels
    trim_heap()
    return trainer


def main() -> None:
    """Executes a command `load`, and then any number of `step`."""
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    share_heap()
    keep_memory()
    torch.set_num_threads(1)
    control.write_reply(ready=True)
    if command := control.listen():
        trainer = _load(Path(sys.argv[1]), command["model"], command["streams"])
        control.write_reply()
        while command := control.listen():
            control.write_reply(**_step(trainer, command["tokens"], command["recomputes"]))


if __name__ == "__main__":
    main()
