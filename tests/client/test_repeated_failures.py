"""An error that every retry repeats ends a run; one faulty peer does not end what others can do."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from small_network import small_graph, submit
from test_jobs_in_rounds import BATCH, ROUNDS, data
from test_training_jobs import FedSwarm, User, ended, submitted

from p2pnet.client.network import AsyncNetwork
from p2pnet.errors import P2PNetError
from p2pnet.log.jobs import DONE
from p2pnet.orchestrator.training.repeated_failures import TRIES
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.runs_on("virtual asyncio")

MODES = ["attached", "detached", "rounds"]


class Broken(StageRunner):
    """A host on which torch cannot compute the network."""

    def do_forward(self, *given: Any) -> Any:
        raise RuntimeError("no kernel for this")


def break_hosts(swarm: FedSwarm, names: str) -> None:
    for name in names:
        swarm[name].host.faults.make_runner = Broken


async def network_for(swarm: FedSwarm, mode: str, **changes: Any) -> AsyncNetwork:
    return await submitted(swarm, **(ROUNDS if mode == "rounds" else {}), **changes)


async def outcome(network: AsyncNetwork, mode: str, **options: Any) -> str:
    """DONE, or the error that ended the training."""
    if mode == "detached":
        await network.begin_job(data(), batch_size=BATCH, **options)
        job = await ended(network)
        return str(job["detail"] or job["state"])
    try:
        await network.train(data(), batch_size=BATCH, on_notice=lambda text: None, **options)
    except P2PNetError as error:
        return str(error)
    return DONE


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
    lent_bytes = sum(map(graph.memory_bytes, graph.vnodes())) * 4 // 5
    async with FedSwarm(tmp_path, "") as swarm:
        for name in "ab":
            swarm.add(name, lent_bytes=lent_bytes, says_bytes=lent_bytes)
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
        await swarm.until(lambda: len(swarm.emitted("recovering")) > 2 * TRIES or training.done())
        assert not training.done()
        swarm["b"].host.faults.make_runner = None
        assert await training == DONE


@pytest.mark.more
async def test_faulty_host_does_not_end_rounds_while_others_pause(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        break_hosts(swarm, "b")
        network = await network_for(swarm, "rounds")
        await network.digest()
        swarm["a"].host.compute.paused = True
        training = asyncio.ensure_future(outcome(network, "rounds"))
        await asyncio.sleep(100)
        assert "no kernel for this" in (await network.status()).detail
        assert not training.done()
        swarm["a"].host.compute.paused = False
        assert await training == DONE


async def test_diverged_rounds_end_and_a_lower_rate_trains(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await network_for(swarm, "rounds", optimizer={"type": "SGD", "lr": 0.1})
        assert "NaN or infinity" in await outcome(network, "rounds", lr=1e30)
        async with asyncio.timeout(20):  # no peer is still sitting out its failure
            assert await outcome(network, "rounds", lr=0.1) == DONE


async def test_validation_that_keeps_failing_ends_the_job(tmp_path: Path) -> None:
    x, y = data()
    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await network_for(swarm, "detached")
        error = await outcome(network, "detached", validation=(x * 0 + 3e38, y))
        assert "every retry of the validation fails" in error
        assert "NaN or infinity" in error
