"""A community's overview and credits cover all of its networks, whoever answers."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from job_swarm import FedSwarm, User, ended, submitted
from round_jobs import BATCH, EPOCHS, ROUNDS, data

from p2pnet.community.membership.credits import community_credits, credits
from p2pnet.community.membership.trusted_overview import ask_overview
from p2pnet.errors import UnreachableError
from p2pnet.training.jobs import all_jobs
from p2pnet.v1.orchestrator_pb2 import OverviewRequest

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.more]


async def test_generations_add_up_even_if_one_is_cancelled(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "abxy") as swarm:
        trusted, session = swarm.found("ab").trusted, User(swarm).session
        volunteer, expected = swarm["x"].peer_id, dict[str, int]()
        for name in ("first", "second"):
            network = await submitted(swarm, **ROUNDS, name=name, hosts_min=1)
            await network.begin_job(data(), epochs=EPOCHS, batch_size=BATCH)
            for node in trusted:
                (job,) = (await ask_overview(session, [node], OverviewRequest())).jobs
                assert (job.name, job.state in ("running", "waiting")) == (name, True)
            await ended(network)
            for row in await credits(session, tmp_path, network.info):
                expected[row["peer_id"]] = expected.get(row["peer_id"], 0) + row["samples"]
            if name == "first":
                await network.cancel()

        await asyncio.sleep(5)
        reply = await ask_overview(session, trusted, OverviewRequest(peer_id=volunteer))
        assert [(job.name, job.state) for job in reply.jobs] == [("second", "done")]
        assert 0 < reply.own.samples == expected[volunteer]
        assert reply.total.samples == sum(expected.values())
        assert reply.cost.memory_bytes > reply.cost.download_bytes > 0
        assert reply.ByteSize() < 400

        rows = await community_credits(session)
        assert {row["peer_id"]: row["samples"] for row in rows} == expected

        for node in trusted:
            swarm.kill(node)
        with pytest.raises(UnreachableError, match="trusted nodes of club do not answer"):
            await all_jobs(session)
        await swarm.until(lambda: not any(map(swarm.is_seen, trusted)))
        with pytest.raises(UnreachableError, match="trusted nodes of club are offline"):
            await all_jobs(session)
