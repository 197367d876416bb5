"""Hosting, serving and training in rounds together stay within a node's `--memory`."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from background_serving import serve
from job_swarm import FedSwarm, submitted
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from round_jobs import ROUNDS, data
from small_network import small_graph, submit

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import host_bytes
from p2pnet.rounds.algorithm.inner_loop import InnerLoop
from p2pnet.v1.pnode_pb2 import RoundRequest

pytestmark = pytest.mark.runs_on("virtual asyncio")


def size_of(graph: CompiledGraph) -> int:
    return host_bytes(graph)


IN_ROUNDS = size_of(small_graph(**ROUNDS, check="off"))


def trains(swarm: MemorySwarm, name: str) -> bool:
    """Whether a node's pseudo-gradient counted in the last round."""
    rounds = swarm.emitted("round_over")
    return bool(rounds) and swarm[name].peer_id in rounds[-1]["counted"]


@pytest.fixture
def running(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The compute threads of the running inner loops, which are slowed to take seconds."""
    found: list[Any] = []
    train = InnerLoop.train

    async def slowly(self: InnerLoop, *args: Any, **more: Any) -> Any:
        found.append(self._compute)
        try:
            await asyncio.sleep(3)
            return await train(self, *args, **more)
        finally:
            found.remove(self._compute)

    monkeypatch.setattr(InnerLoop, "train", slowly)
    return found


async def test_rounds_and_serving_do_not_use_the_same_memory(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        served = await submit(session, swarm["a"].peer_id, name="served")
        network = await submitted(swarm, **ROUNDS, check="off")
        small = swarm.add("b", memory_limit_bytes=2 * size_of(small_graph()) + IN_ROUNDS // 2)
        async with serve(session, served, 1) as until:
            await until(1, 0)
            assert small.host.serving
            await network.begin_job(data(), epochs=1000, batch_size=16)
            await swarm.until(lambda: trains(swarm, "b"))
            assert not small.host.serving


async def test_vnodes_displace_rounds_at_once(tmp_path: Path, running: list[Any]) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, **ROUNDS, check="off")
        small = swarm.add("b", memory_limit_bytes=IN_ROUNDS + 1000)
        await network.begin_job(data(), epochs=1000, batch_size=16)
        await swarm.until(lambda: trains(swarm, "b"))
        assert small.host.compute in running
        assert small.host.usage.memory_bytes == 0, "it is free for VNodes"
        await submit(MemorySession(swarm), swarm["a"].peer_id, hosts_min=2, name="other")
        assert small.host.usage.memory_bytes > 1000
        assert small.host.compute not in running
        await swarm.until(lambda: not trains(swarm, "b"))


async def test_a_replay_and_a_peers_own_training_take_turns(
    tmp_path: Path, running: list[Any]
) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, **ROUNDS, check="off")
        peer = swarm.add("b").peer_id
        await network.begin_job(data(), epochs=1000, batch_size=16)
        await swarm.until(lambda: trains(swarm, "b"))
        asked = [
            pending.request
            for pending in swarm.sent_calls
            if (pending.method, pending.to) == ("PNode/Round", peer)
        ]
        report = next(request.reports[0] for request in reversed(asked) if request.reports)
        request = RoundRequest(manifest=asked[-1].manifest, repeat=report)
        request.after_step = swarm.emitted("round_over")[-1]["step"]
        orchestrator, compute = swarm["a"], swarm["b"].host.compute
        assert running.count(compute) == 1
        call = orchestrator.run(orchestrator.call(peer, request, timeout_s=10))
        reply = asyncio.create_task(call)
        await asyncio.sleep(1)
        assert running.count(compute) == 1
        await reply
