"""An error that every retry repeats ends a run; a single faulty peer does not."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from failing_hosts import break_hosts, network_for, outcome
from job_swarm import FedSwarm, User, submitted
from round_jobs import data
from small_network import small_graph, submit

from p2pnet import AsyncNetwork
from p2pnet.graph.memory import host_bytes
from p2pnet.log.jobs import DONE
from p2pnet.orchestrator.training.repeated_failures import FAILURES_MIN

pytestmark = pytest.mark.runs_on("virtual asyncio")

MODES = ["attached", "detached"]


@pytest.mark.parametrize("nodes", ["a", "abc"])
@pytest.mark.parametrize("mode", MODES)
async def test_error_on_every_host_ends_the_run(tmp_path: Path, mode: str, nodes: str) -> None:
    async with FedSwarm(tmp_path, nodes) as swarm:
        break_hosts(swarm, nodes)
        network = await network_for(swarm, mode)
        async with asyncio.timeout(60):
            error = await outcome(network, mode)
        assert "every retry fails" in error
        assert "RuntimeError: no kernel for this" in error


@pytest.mark.parametrize("faulty", ["a", "b"])  # a is the orchestrator
@pytest.mark.parametrize("mode", MODES)
async def test_one_faulty_host_does_not_end_the_run(tmp_path: Path, mode: str, faulty: str) -> None:
    async with FedSwarm(tmp_path, "abc") as swarm:
        break_hosts(swarm, faulty)
        assert await outcome(await network_for(swarm, mode), mode) == DONE


async def test_error_on_a_host_that_is_needed_ends_the_run(tmp_path: Path) -> None:
    graph = small_graph()
    memory_limit_bytes = host_bytes(graph) * 4 // 5
    async with FedSwarm(tmp_path, "") as swarm:
        for name in "ab":
            swarm.add(
                name, memory_limit_bytes=memory_limit_bytes, advertised_bytes=memory_limit_bytes
            )
        break_hosts(swarm, "b")
        async with asyncio.timeout(60):
            assert "every retry fails" in await outcome(await submitted(swarm), "attached")


async def test_faulty_host_does_not_end_steps_while_others_pause(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "b") as swarm:
        swarm.add("a", hosting=False)
        break_hosts(swarm, "b")
        info = await submit(User(swarm).session, swarm["b"].peer_id)
        network = AsyncNetwork(User(swarm), info)
        training = asyncio.ensure_future(outcome(network, "attached"))
        await swarm.until(
            lambda: len(swarm.emitted("recovering")) > 2 * FAILURES_MIN or training.done()
        )
        assert not training.done()
        swarm["b"].host.faults.make_runner = None
        assert await training == DONE


async def test_validation_that_keeps_failing_ends_the_job(tmp_path: Path) -> None:
    x, y = data()
    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await network_for(swarm, "detached")
        error = await outcome(network, "detached", validation=(x * 0 + 3e38, y))
        assert "every retry of the validation fails" in error
        assert "NaN or infinity" in error


@pytest.mark.parametrize("mode", ["attached", "detached"])
async def test_a_diverged_run_says_how_to_restore_the_weights(tmp_path: Path, mode: str) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await network_for(swarm, mode, optimizer={"type": "SGD", "lr": 1e30})
        assert f"`p2pnet revert {network.name}`, then train" in await outcome(network, mode)
