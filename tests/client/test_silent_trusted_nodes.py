"""Only a trusted node's answer shows that a community has no network of some name."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest
from job_swarm import FedSwarm, User, submitted
from memory_swarm import NOTICE_S
from memory_wire import keypair_of
from round_jobs import ROUNDS

from p2pnet.client import datasets, releases
from p2pnet.client.replicated_logs import SURVEY_TIMEOUT_S
from p2pnet.client.withdrawals import withdrawals
from p2pnet.errors import NotFoundError, UnreachableError

pytestmark = pytest.mark.runs_on("virtual asyncio")


@asynccontextmanager
async def community(tmp_path):
    """Has a network whose records are not in the DHT, as after its trusted node's restart."""
    async with FedSwarm(tmp_path, "ax") as swarm:
        swarm.found("a")
        await submitted(swarm, **ROUNDS, name="tuned", hosts_min=1)
        swarm.records.clear()
        yield swarm, User(swarm).session, swarm["a"].peer_id


async def test_silence_is_not_taken_for_a_wrong_name(tmp_path):
    async with community(tmp_path) as (swarm, session, trusted):
        with pytest.raises(NotFoundError, match="there is no network 'other'"):
            await releases.find(session, "other")

        swarm.freeze(trusted)
        with pytest.raises(UnreachableError, match="the trusted nodes of club do not answer"):
            await releases.find(session, "tuned")


async def test_a_name_is_not_taken_for_free_while_the_trusted_node_is_slow(tmp_path):
    async with community(tmp_path) as (swarm, session, trusted):
        swarm.freeze(trusted)
        asyncio.get_running_loop().call_later(SURVEY_TIMEOUT_S, swarm.thaw, trusted)
        assert (await session.look_up("tuned")).name == "tuned"


async def test_no_lookup_takes_offline_trusted_nodes_for_absence(tmp_path):
    async with community(tmp_path) as (swarm, session, trusted):
        swarm.freeze(trusted, noticed=True)
        await asyncio.sleep(2 * NOTICE_S)  # virtual time
        for look_up in (
            lambda: session.look_up("tuned"),
            lambda: releases.find(session, "tuned"),
            lambda: datasets.find(session, "facts"),
            lambda: datasets.find(session, "d" * 32),
            lambda: datasets.check_name_free(session, keypair_of("owner"), "facts"),
            lambda: datasets.held_by_trusted(session, swarm.community),
            lambda: withdrawals(session),
        ):
            with pytest.raises(UnreachableError, match=r"club are offline: .* is back \(.+\)"):
                await look_up()

        swarm.thaw(trusted)
        await asyncio.sleep(2 * NOTICE_S)
        assert (await releases.find(session, "tuned")).name == "tuned"
