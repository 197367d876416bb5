"""An inner loop's pseudo-gradient does not depend on the number of workers."""

from __future__ import annotations

import threading
from contextlib import closing
from typing import Any

import pytest
from small_network import SMALL, batch, small_graph

from p2pnet.graph import default_split
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.inner_loop import InnerLoop, Progress, RoundStart
from p2pnet.rounds.algorithm.outer_step import local_graph
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.reservations import Reservations
from p2pnet.vnode.hosting.spare_memory import SpareMemory
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.runs_on("asyncio")

DEADLINE_S = 60.0  # only reached by a bug
STEPS, MICRO_BATCHES = 2, 6


async def update(graph: CompiledGraph, workers: int) -> tuple[bytes, Any]:
    barrier = threading.Barrier(min(workers, MICRO_BATCHES), timeout=DEADLINE_S)

    class Meeting(StageRunner):
        def do_backward(self, *given: Any) -> Any:
            barrier.wait()
            return super().do_backward(*given)

    start = RoundStart(graph, 0, LocalTrainer(local_graph(graph, "", 0), {}, 0).states())
    spare, progress = SpareMemory(Reservations(1 << 30), workers), Progress()
    with closing(ComputePool(cpus=workers)) as compute:
        loop = InnerLoop(compute, Meeting, spare)
        found = await loop.train(start, "a", batch(1, 24), Assignment(STEPS, 12), progress)
    spare.release()
    assert progress.micro_batches == STEPS * MICRO_BATCHES
    return found


async def test_micro_batches_overlap_with_the_same_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(default_split, "CALL_FLOPS_MIN", 0)
    first, *rest = SMALL["nodes"]
    nodes = [first, {"id": "drop", "type": "Dropout"}, *rest]
    graph = small_graph(nodes=nodes, rounds={"steps": 3}, micro_batches=MICRO_BATCHES)
    expected = await update(graph, 1)
    for workers in (2, 3, 8):
        assert await update(graph, workers) == expected
