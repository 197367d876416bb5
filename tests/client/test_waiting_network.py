"""In a swarm of two, a network whose log replica is offline waits for it, and keeps its name."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from job_swarm import FedSwarm
from memory_swarm import NOTICE_S
from node_users import user_of
from small_network import SMALL

from p2pnet.errors import UsageError

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.medium]


async def test_the_survivor_names_the_machine_that_has_the_log(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        await user_of(swarm, "b").submit(SMALL, hosts_min=2)
        await asyncio.sleep(1)
        swarm.kill(gone := swarm["b"].peer_id)
        await asyncio.sleep(2 * NOTICE_S)
        swarm.records.clear()  # they expire

        ann = user_of(swarm, "a")
        status = await (await ann.network("small")).status()
        assert (status.state, list(status.waits_for)) == ("waiting", [gone])
        assert [row["waits_for"] for row in await ann.networks()] == [[gone]]
        with pytest.raises(UsageError, match="exists already"):
            await ann.submit(SMALL)
