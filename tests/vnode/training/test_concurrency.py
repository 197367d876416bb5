"""Training has the same bits with any number of workers, and uses only those that memory allows."""

from __future__ import annotations

import math
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import memory_swarm
import numpy as np
import packed_network
import pytest
import small_network
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from small_network import SMALL, small_graph
from unordered_compute import Unordered

from p2pnet.compute.parallel import in_parallel
from p2pnet.data.packing import pack, trained_tokens
from p2pnet.graph import default_split
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import worker_bytes
from p2pnet.graph.settings import TARGET
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.reservations import Reservations, Use
from p2pnet.vnode.hosting.spare_memory import SpareMemory
from p2pnet.vnode.training.component import Component
from p2pnet.vnode.training.stage_runner import StageRunner

DEADLINE_S = 60.0  # only reached by a bug
SAMPLES = 24


def with_layer(type: str, **config: Any) -> list[dict[str, Any]]:
    return [SMALL["nodes"][0], {"id": "it", "type": type, "config": config}, *SMALL["nodes"][1:]]


DROPOUT, BATCH_NORM = with_layer("Dropout", p=0.3), with_layer("BatchNorm1d", num_features=8)


@pytest.fixture
def tiny_layers_pay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(default_split, "CALL_FLOPS_MIN", 0)


def loaded(graph: CompiledGraph) -> StageRunner:
    runner = StageRunner(graph, graph.vnodes())
    for vnode in graph.vnodes():
        runner.do_make(vnode, None)
    return runner


def train_step(runner: StageRunner, step: int) -> None:
    graph = runner.graph
    if graph.max_length:
        x, y = packed_network.batch(step)
        batches, samples = pack(graph, x, y), trained_tokens(y)
    else:
        batch, samples = small_network.batch(step, SAMPLES), SAMPLES
        pairs = zip(*(np.split(array, graph.micro_batches) for array in batch), strict=True)
        batches = [{"x": x, TARGET: y} for x, y in pairs]

    def train(index: int) -> None:
        inputs = [batches[index][edge.source] for edge in runner.stages[0].inputs]
        runner.do_forward(0, step, index, inputs, samples, len(batches))
        runner.do_backward(0, step, index, ())

    in_parallel(train, range(len(batches)), runner.workers)
    runner.do_apply(step, math.sqrt(math.fsum(runner.do_squared_norms(step))))


async def trained(graph: CompiledGraph, workers: int, steps: int = 3) -> dict[str, bytes]:
    spare = SpareMemory(Reservations(1 << 30), workers)
    with closing(ComputePool(cpus=workers)) as compute:
        runner = await compute.run(loaded, graph)
        for step in range(1, steps + 1):
            with spare.lent_to(runner, SAMPLES):
                await compute.run_for(runner, train_step, runner, step)
        spare.release()
        assert runner.recomputation.held_bytes == 0
        return await compute.run(runner.do_save, steps)


@pytest.mark.runs_on("asyncio")
@pytest.mark.usefixtures("tiny_layers_pay")
@pytest.mark.parametrize(
    "graph",
    [
        small_graph(nodes=DROPOUT, micro_batches=8, clip_norm=0.5),
        small_graph(nodes=DROPOUT, micro_batches=6, lanes=3),
        small_graph(nodes=BATCH_NORM, micro_batches=4),
        small_graph(nodes=BATCH_NORM, micro_batches=4, lanes=2, replicas=2),
        packed_network.packed_graph(lanes=2),
    ],
    ids=["dropout", "shards", "batch-norm", "batch-norm-replicas", "packed"],
)
@pytest.mark.more
async def test_states_do_not_depend_on_threads(graph: CompiledGraph) -> None:
    expected = await trained(graph, 1)
    for workers in (2, 3, 8):
        assert await trained(graph, workers) == expected


@pytest.mark.runs_on("asyncio")
@pytest.mark.usefixtures("tiny_layers_pay")
@pytest.mark.parametrize("method", ["forward", "backward", "apply"])
async def test_work_overlaps(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    barrier, usual = threading.Barrier(3, timeout=DEADLINE_S), getattr(Component, method)

    def meet(self: Component, *args: Any, **more: Any) -> Any:
        if self.params:
            barrier.wait()
        return usual(self, *args, **more)

    monkeypatch.setattr(Component, method, meet)
    await trained(small_graph(micro_batches=3), 3, steps=1)


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.usefixtures("tiny_layers_pay")
@pytest.mark.parametrize(
    ("hosts", "settings"),
    [
        ("a", {"nodes": DROPOUT}),
        ("abc", {}),
        ("ab", {"lanes": 2, "replicas": 2, "hosts_min": 1}),
        ("a", {"nodes": BATCH_NORM}),
        ("ab", {"staleness": 1}),
    ],
    ids=["one-host", "pipeline", "replicas", "batch-norm", "staleness"],
)
@pytest.mark.more
async def test_hosts_reach_the_same_digest_whichever_pass_ends_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: str, settings: dict[str, Any]
) -> None:
    found = []
    in_order = settings.get("nodes") is BATCH_NORM or "staleness" in settings
    for workers in (1, 2, 3, 8):
        monkeypatch.setattr(memory_swarm, "InlineCompute", lambda n=workers: Unordered(n))
        async with MemorySwarm(tmp_path / str(workers), hosts) as swarm:
            session, me = MemorySession(swarm), swarm["a"].peer_id
            network = await small_network.submit(session, me, micro_batches=8, **settings)
            done = await small_network.train(session, network, 3, samples=SAMPLES)
            found.append((done.digest, [result.loss for result in done.results], done.recoveries))
            most = max(node.host.compute.running_max for node in swarm.nodes.values())
            assert min(2, workers) <= most <= workers or (in_order and most == 1)
    assert found == [found[0]] * 4


@pytest.mark.runs_on("virtual asyncio")
@pytest.mark.usefixtures("tiny_layers_pay")
@pytest.mark.parametrize(("hosts", "workers"), [("a", 8), ("ab", 3)])
@pytest.mark.medium
async def test_packs_may_end_in_any_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: str, workers: int
) -> None:
    monkeypatch.setattr(memory_swarm, "InlineCompute", lambda: Unordered(workers))
    async with MemorySwarm(tmp_path, hosts) as swarm:
        session = MemorySession(swarm)
        network = await packed_network.submit(session, swarm["a"].peer_id, len(hosts))
        done = await packed_network.train(session, network, 3)
        assert (done.digest, done.recoveries) == (packed_network.reference_digest(3), [])
        assert swarm["a"].host.compute.running_max > 1


@pytest.mark.runs_on("asyncio")
@pytest.mark.usefixtures("tiny_layers_pay")
async def test_further_workers_need_spare_memory_and_yield_it() -> None:
    runner = loaded(small_graph(micro_batches=8))
    each = worker_bytes(runner.graph, runner.vnodes)
    memory = Reservations(2 * each + 1)
    spare = SpareMemory(memory, 8)
    with spare.lent_to(runner, SAMPLES) as workers:
        assert (workers, memory.used_bytes) == (3, 2 * each)
    assert memory.reserve(Use.HOSTED, "another network", 2 * each)
    with spare.lent_to(runner, SAMPLES) as workers:
        assert (workers, memory.used_bytes) == (1, 2 * each)
    spare.release()


def test_small_layers_get_one_worker() -> None:
    graph = small_graph(micro_batches=2)
    assert default_split.useful_workers(graph, graph.vnodes(), SAMPLES) == 1
    assert default_split.useful_workers(graph, graph.vnodes(), 10**6) > 1
