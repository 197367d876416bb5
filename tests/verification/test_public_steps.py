"""With default settings, a public swarm commits no unverified step of a stranger."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from corruptions import faulty_runner
from node_users import public_swarm, user_of
from small_network import SMALL, SNAPSHOT_EVERY, batch, plain, train

from p2pnet.errors import UsageError
from p2pnet.training.feeder.feeder_shell import TrainingRun

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.medium]

STEPS = 3 * SNAPSHOT_EVERY


async def test_lone_node_trains_its_owners_network(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "a") as swarm:
        ann = user_of(swarm, "a")
        network = await ann.submit(SMALL)
        assert (await network.graph()).check_mode == "all"
        assert (await train(ann.session, network.info, STEPS)).digest == plain(STEPS)[0]
        assert not (await ann.session.status(network.info)).detail


@pytest.mark.parametrize(("nodes", "orchestrator"), [("ae", "a"), ("ae", "e"), ("abe", "a")])
@pytest.mark.parametrize("corruption", ["gradients", "state"])
async def test_wrong_results_of_a_stranger_are_not_committed(
    tmp_path: Path, nodes: str, orchestrator: str, corruption: str
) -> None:
    async with public_swarm(tmp_path, nodes) as swarm:
        ann = user_of(swarm, "a")
        swarm["e"].host.faults.make_runner = faulty_runner(lambda: (corruption, 2))
        first = swarm[orchestrator].peer_id
        network = await ann.submit(SMALL, orchestrator=first, hosts_min=len(nodes))
        assert (await train(ann.session, network.info, STEPS)).digest == plain(STEPS)[0]
        assert swarm.emitted("disputed")
        quarantined = swarm.names([event["peer"] for event in swarm.emitted("condemned")])
        # If a third host is a suspect too, the owner's node finishes before either is back.
        assert quarantined == ["e"] or (nodes == "abe" and not quarantined)


async def test_lone_stranger_does_not_go_on_without_the_owners_node(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "ae") as swarm:
        ann = user_of(swarm, "a")
        network = await ann.submit(SMALL, orchestrator=swarm["e"].peer_id)
        await train(ann.session, network.info, STEPS)
        swarm.kill(swarm["a"].peer_id)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(60):
                await train(ann.session, network.info, 2 * STEPS, first=STEPS + 1)
        status = await ann.session.status(network.info)
        assert (status.state, status.step) == ("waiting", STEPS)
        assert "needs two replicas" in status.detail


async def test_state_of_the_last_replica_is_not_committed_uncompared(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "ae") as swarm:
        ann = user_of(swarm, "a")
        network = await ann.submit(SMALL, orchestrator=swarm["e"].peer_id)
        run = TrainingRun(ann.session, network.info)
        for step in range(1, SNAPSHOT_EVERY + 2):
            x, y = batch(step)
            await run.step({"x": x}, y)
        await asyncio.sleep(1)
        swarm.kill(swarm["a"].peer_id)
        await run.close()  # which asks for a snapshot of the last step
        await asyncio.sleep(60)
        assert (await ann.session.status(network.info)).committed_step == SNAPSHOT_EVERY


async def test_network_that_only_a_stranger_fits_needs_check_off(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "ae") as swarm:
        ann, swarm["a"].advertised_bytes = user_of(swarm, "a"), 0
        with pytest.raises(UsageError, match="accept unverified results with check: off"):
            await ann.submit(SMALL)
        network = await ann.submit(SMALL, check="off")
        assert (await train(ann.session, network.info, STEPS)).digest == plain(STEPS)[0]
        assert not swarm.emitted("repeated")
