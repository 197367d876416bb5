"""A community's job needs a trusted node that can train it, and names those who are left out."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from community_rounds import community, start_job, trainers
from job_swarm import FedSwarm, ended, submitted
from memory_client import MemorySession
from round_jobs import ROUNDS, data

from p2pnet.client.participation import participation
from p2pnet.errors import UsageError

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_a_job_that_no_trusted_node_can_train_is_refused(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "x") as swarm:
        network = await submitted(swarm, **ROUNDS, hosts_min=1)
        swarm["a"].advertised_bytes = 1024
        with pytest.raises(UsageError, match=r"a trusted node must train .* --add-trusted"):
            await network.begin_job(data())


@pytest.mark.more
async def test_a_trusted_node_without_memory_is_never_asked_to_train(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "axy") as swarm:
        server = swarm.add("s", advertised_bytes=0, hosting=False)
        swarm.found("as")
        await ended(await start_job(swarm))
        assert trainers(swarm) == "axy"
        assert "PNode/Round" not in {c.method for c in swarm.sent_calls if c.to == server.peer_id}


async def test_small_volunteers_are_counted_but_routers_are_not(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "xyz") as swarm:
        swarm["x"].advertised_bytes, swarm["y"].advertised_bytes = 1024, 0
        found = await participation(MemorySession(swarm, "a"), 2048)
        assert found["left_out"] == {"memory": 1}
        assert "join --memory" in found["warnings"][0]


async def test_two_commands_at_once_create_one_network(tmp_path: Path) -> None:
    async with community(tmp_path, "a", "") as swarm:
        both = (submitted(swarm, hosts_min=1) for _ in range(2))
        results = await asyncio.gather(*both, return_exceptions=True)
        (error,) = (each for each in results if isinstance(each, UsageError))
        assert "another command has just created it" in str(error)
