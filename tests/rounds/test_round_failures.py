"""Training in rounds when hosts keep failing, diverge or pause."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock

import pytest
from failing_hosts import break_hosts, network_for, outcome
from job_swarm import FedSwarm, ended, submitted
from round_jobs import BATCH, ROUNDS, data

from p2pnet.base.waits import REPORT_AFTER_S
from p2pnet.errors import NotFoundError, ResourceError
from p2pnet.log.jobs import DONE
from p2pnet.rounds.host.round_trainer import RoundTrainer

pytestmark = pytest.mark.runs_on("virtual asyncio")


@pytest.mark.parametrize("nodes", ["a", "abc"])
async def test_error_on_every_host_ends_the_rounds(tmp_path: Path, nodes: str) -> None:
    async with FedSwarm(tmp_path, nodes) as swarm:
        break_hosts(swarm, nodes)
        network = await network_for(swarm, "rounds")
        async with asyncio.timeout(60):
            error = await outcome(network, "rounds")
        assert "every retry fails" in error
        assert "RuntimeError: no kernel for this" in error


@pytest.mark.parametrize("error", [MemoryError("no room"), NotFoundError("no holder")])
async def test_rounds_wait_for_what_their_only_trainer_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    async def fail(*given: object) -> None:
        raise error

    async with FedSwarm(tmp_path, "a") as swarm:
        network = await network_for(swarm, "rounds")
        with monkeypatch.context() as patch:
            patch.setattr(RoundTrainer, "with_states", fail)
            await network.begin_job(data(), batch_size=BATCH)
            await asyncio.sleep(100)
            assert str(error) in (await network.job())["detail"]
        assert (await ended(network))["state"] == DONE


async def test_a_job_begins_once_a_full_disk_has_room(tmp_path: Path) -> None:
    full = ResourceError("it cannot be written: No space left on device")
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await network_for(swarm, "rounds")
        await network.begin_job(data(), batch_size=BATCH)
        with mock.patch.object(swarm["a"].store, "put", side_effect=full):
            await asyncio.sleep(100)
            assert "No space left" in (await network.job())["detail"]
        async with asyncio.timeout(100):
            assert (await ended(network))["state"] == DONE


@pytest.mark.parametrize("faulty", ["a", "b"])  # a is the orchestrator
async def test_one_faulty_host_does_not_end_the_rounds(tmp_path: Path, faulty: str) -> None:
    async with FedSwarm(tmp_path, "abc") as swarm:
        break_hosts(swarm, faulty)
        assert await outcome(await network_for(swarm, "rounds"), "rounds") == DONE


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
        error = await outcome(network, "rounds", lr=1e30)
        assert "NaN or infinity" in error
        assert f"`p2pnet revert {network.name}`, then train with a lower --lr" in error
        async with asyncio.timeout(20):  # no peer is still sitting out its failure
            assert await outcome(network, "rounds", lr=0.1) == DONE


async def test_rounds_report_why_no_peer_trains(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        network = await submitted(swarm, **ROUNDS)
        for node in swarm.nodes.values():
            node.host.compute.paused = True
        messages: list[str] = []
        run = asyncio.ensure_future(
            network.train(data(), batch_size=BATCH, on_notice=messages.append)
        )
        await asyncio.sleep(4 * REPORT_AFTER_S)
        why = "no peer is training it yet: this peer has paused"
        assert messages == [f"waiting for the training of small: {why}"]
        for node in swarm.nodes.values():
            node.host.compute.paused = False
        assert await run
