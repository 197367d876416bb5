"""A volunteer deletes the weights that nobody needs, and never a copy that a log relies on."""

import asyncio
from contextlib import asynccontextmanager
from unittest import mock

import pytest
from claims import Log
from communities import amended
from hosting import replicate_log
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import small_graph

from p2pnet.log.new_entries import new_commit
from p2pnet.records.community import Community
from p2pnet.storage.volunteer_cache import WEIGHTS_KEPT_S, VolunteerCache
from p2pnet.v1.records_pb2 import Release

pytestmark = pytest.mark.runs_on("virtual asyncio", limit_s=10 * WEIGHTS_KEPT_S)


@asynccontextmanager
async def running(tmp_path):
    async with MemorySwarm(tmp_path, "av") as swarm:
        for node in swarm.nodes.values():  # the logs are built by hand
            await node.run(node.orchestrator.close())
        swarm.found("a")
        yield swarm


async def trained(swarm, name, *, holder="a"):
    """A network whose log is on "a", and that "v" has trained with its own weights and a base."""
    community, node = swarm.community.community_id, swarm["v"]
    trusted = sorted({"a", holder}, key=lambda each: swarm[each].peer_id)  # at that time
    log = Log(small_graph(name=name), trusted, log_replicas=trusted, community=community)
    log.claim("a", dict.fromkeys(log.graph.vnodes(), "a"))
    for data in (b"base", name.encode()):
        ref = await node.run(node.blobs.store(data, log.network_id, (), ""))
    ref.holders[:] = [swarm[holder].peer_id]
    log.add(new_commit(log.history, keypair_of("a"), 1, dict.fromkeys(log.graph.vnodes(), ref)))
    await replicate_log(swarm, log, by="a")
    await node.run(node.blobs.pin(log.network_id, ()))
    await asyncio.sleep(1)
    return log.network_id


async def left(swarm, after_s=WEIGHTS_KEPT_S):
    """The blobs on the volunteer's disk after an eviction."""
    await asyncio.sleep(after_s)
    node = swarm["v"]
    await node.run(VolunteerCache(node, node.blobs).evict())
    return {node.store.get(digest).decode() for digest in node.store.written_at()}


async def test_the_release_and_the_last_job_stay(tmp_path):
    async with running(tmp_path) as swarm:
        ids = {
            name: await trained(swarm, name) for name in ("old", "source", "release", "own", "last")
        }
        swarm["v"].blobs.local.retention.own_release = ids["own"]
        release = Release(network_id=ids["release"], of=ids["source"])
        with mock.patch.object(Community, "release", release):
            assert await left(swarm, WEIGHTS_KEPT_S / 2) == {"base", *ids}
            assert await left(swarm) == {"base", "source", "release", "own", "last"}


async def test_after_a_restart_the_newest_network_stays(tmp_path):
    async with running(tmp_path) as swarm:
        for name in ("old", "last"):
            await trained(swarm, name)
        swarm["v"].blobs.last_trained = ""
        assert await left(swarm) == {"base", "last"}


async def test_nothing_goes_that_the_trusted_nodes_may_lack(tmp_path):
    async with running(tmp_path) as swarm:
        await trained(swarm, "held", holder="v")
        await swarm["v"].run(swarm["v"].blobs.store(b"unknown", "0" * 32, (), ""))
        for name in ("old", "last"):
            await trained(swarm, name)
        everything = {"base", "held", "unknown", "old", "last"}
        club, swarm["v"].joined = swarm.community, None
        assert await left(swarm) == everything, "outside a community"
        swarm.adopt(amended(club, keypair_of("owner"), trust=(swarm["v"].peer_id,)))
        assert await left(swarm) == everything, "on a trusted node"
        swarm.adopt(club)
        swarm.kill(swarm["a"].peer_id)
        assert await left(swarm) == everything, "while the trusted nodes are off"
        swarm.restart(swarm["a"].peer_id)
        assert await left(swarm, 1) == everything - {"old"}
