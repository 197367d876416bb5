"""With default settings, strangers train in a public swarm's rounds, and are verified."""

from __future__ import annotations

from pathlib import Path

import pytest
from corruptions import faulty_runner
from job_swarm import FedSwarm
from node_users import public_swarm, user_of
from round_jobs import BATCH, EPOCHS, ROUNDS, assert_job_succeeds, data
from small_network import SMALL

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


async def counted_in_job(swarm: FedSwarm, orchestrator: str = "a") -> set[str]:
    """Trains the network of "a"; returns the peers whose updates were committed."""
    first = swarm[orchestrator].peer_id
    network = await user_of(swarm, "a").submit(SMALL | ROUNDS, orchestrator=first)
    log = await swarm.log_of(network.info.network_id)
    assert set(log.placement.values()) == {swarm["a"].peer_id}  # which makes the first commit
    await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH)
    await assert_job_succeeds(swarm, network)
    return {name for event in swarm.emitted("round_over") for name in swarm.names(event["counted"])}


@pytest.mark.parametrize("nodes", ["a", "abc"])
async def test_all_honest_nodes_take_part_although_only_the_owner_exports(
    tmp_path: Path, nodes: str
) -> None:
    async with public_swarm(tmp_path, nodes) as swarm:
        assert await counted_in_job(swarm) == set(nodes)


@pytest.mark.parametrize("orchestrator", ["a", "e"])
async def test_false_update_of_the_only_stranger_is_not_committed(
    tmp_path: Path, orchestrator: str
) -> None:
    async with public_swarm(tmp_path, "ae") as swarm:
        swarm["e"].host.faults.make_runner = faulty_runner(lambda: ("state", 1))
        assert await counted_in_job(swarm, orchestrator) == {"a"}
        assert swarm.names([event["peer"] for event in swarm.emitted("condemned")]) == ["e"]
