"""A community's finished adapters give their memory to the next job, and are loaded on demand."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from community_club import Club, hosted
from job_swarm import FedSwarm, ended
from released_models import TOKENS, model  # noqa: F401

from p2pnet.log.entries import access_in
from p2pnet.orchestrator.stored_networks import FINISHED_S, USED_S

pytestmark = [pytest.mark.runs_on("virtual asyncio", limit_s=7200), pytest.mark.more]

SAMPLES = TOKENS[:4], TOKENS[:4]


@pytest.mark.parametrize("weeks", [2, pytest.param(52, marks=pytest.mark.release)])
async def test_a_node_with_room_for_one_trains_one_a_week(
    model: Path,  # noqa: F811
    tmp_path: Path,
    weeks: int,
) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        club, node = Club(swarm, "a"), swarm["a"]
        base = await club.founder.import_model(model, name="lm")
        without = node.host.usage.memory_bytes
        first = await base.adapter(2, rounds=2, name="week0")
        with_one = node.host.usage.memory_bytes
        await first.begin_job(SAMPLES, batch_size=4)
        await ended(first)
        loss = (await first.evaluate(SAMPLES))["loss"]

        await club.kill("a")
        node.advertised_bytes = node._memory_bytes = with_one + (with_one - without) // 2
        swarm.restart(node.peer_id)
        node.loop.enter(swarm._feed, node)
        await asyncio.sleep(60)
        assert await hosted(club) == {"lm"}
        for week in range(1, weeks + 1):
            adapter = await base.adapter(2, rounds=2, name=f"week{week}")
            await adapter.begin_job(SAMPLES, batch_size=4)
            assert (await asyncio.wait_for(ended(adapter), 300))["state"] == "done"
        assert await hosted(club) == {"lm", f"week{weeks}"}

        assert (await (await club.bob.network("week0")).evaluate(SAMPLES))["loss"] == loss
        await asyncio.sleep(USED_S + FINISHED_S + 10)
        offered = await club.bob.register_data("facts", SAMPLES, model="week0")
        await club.founder.propose(add_data="facts")
        assert await hosted(club) == {"lm"}
        await adapter.begin_job("facts", batch_size=4)
        assert (await asyncio.wait_for(ended(adapter), 300))["state"] == "done"
        assert offered["dataset_id"] in access_in((await adapter.status()).access).datasets
        await first.cancel()

        swarm.add("x", memory_limit_bytes=node.advertised_bytes)
        assert len(await club.replace(add="x", remove="a")) == 1 + weeks
