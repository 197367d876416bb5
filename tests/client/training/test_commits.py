"""Owners return to any commit that is kept, and see who has fed each one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from job_swarm import User, data
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import SNAPSHOT_EVERY, plain, submit, train

from p2pnet.client.network import AsyncNetwork
from p2pnet.client.training import commits
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.log.jobs import STOPPED

pytestmark = pytest.mark.runs_on("virtual asyncio")

ROOM_BYTES = 20_000  # for a few commits of the small network
OWNER, FRIEND = keypair_of("owner"), keypair_of("friend")


def cut(number: int) -> int:
    return number * SNAPSHOT_EVERY


async def steps(session: Any, network: Any) -> list[int]:
    return [row["step"] for row in await commits.kept(session, network)]


async def test_an_owner_returns_to_what_was_there_before_the_damage(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        owner, friend = MemorySession(swarm, "owner"), MemorySession(swarm, "friend")
        network = await submit(owner, swarm["a"].peer_id, keep=8)
        with pytest.raises(UsageError, match="small has no earlier commit"):
            await commits.revert(owner, network, OWNER)
        await train(owner, network, cut(3))
        await train(friend, network, cut(6), first=cut(3) + 1, samples=3)
        rows = await commits.kept(owner, network)
        assert [row["step"] for row in rows] == [cut(it) for it in range(1, 7)]
        assert [row["feeder"] for row in rows] == [OWNER.peer_id] * 3 + [FRIEND.peer_id] * 3
        with pytest.raises(UsageError, match="only its owner can undo its commits"):
            await commits.revert(friend, network, FRIEND, cut(3))
        swarm.kill(network.orchestrator)  # whoever takes over knows it all from the log
        assert await commits.revert(owner, network, OWNER, cut(3)) == cut(3)
        done = await train(owner, network, cut(5), first=cut(3) + 1)
        assert done.digest == plain(cut(5))[0]
        # And again, even further.
        assert await steps(owner, network) == [cut(it) for it in range(1, 6)]
        assert await commits.revert(owner, network, OWNER, cut(1)) == cut(1)
        assert (await train(owner, network, cut(2), first=cut(1) + 1)).digest == plain(cut(2))[0]


async def test_who_asks_for_a_commit_that_is_not_kept_hears_of_the_nearest(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        owner = MemorySession(swarm, "owner")
        network = await submit(owner, swarm["a"].peer_id, keep=4)
        await train(owner, network, cut(8))
        first, second, third, last = await steps(owner, network)
        for asked, why in (
            (first - 1, f"step {first - 1} of small is kept: the nearest is {first}"),
            (first + 1, f"the nearest are {first} and {second}"),
            (last, f"the last commit of small is of step {last}: choose an earlier one"),
        ):
            with pytest.raises((NotFoundError, UsageError), match=why):
                await commits.revert(owner, network, OWNER, asked)
        states = (await swarm.log_of(network.network_id)).restorable[third].states
        for node in swarm.nodes.values():
            node.store.drop(states["fc1"].digest.hex())
        with pytest.raises(NotFoundError, match=f"has the state of fc1 after step {third}"):
            await commits.revert(owner, network, OWNER)


async def test_earlier_commits_give_way_where_disks_are_full(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        owner = MemorySession(swarm, "owner")
        network = await submit(owner, swarm["a"].peer_id, keep=16)
        for node in swarm.nodes.values():
            node.store.bytes_max = ROOM_BYTES
        await train(owner, network, cut(9))
        assert not swarm.emitted("uncommitted")
        kept = await steps(owner, network)
        assert kept == [cut(it) for it in range(1, 10)]
        with pytest.raises(NotFoundError, match=f"after step {kept[0]}: choose another step"):
            await commits.revert(owner, network, OWNER, kept[0])
        assert await commits.revert(owner, network, OWNER) == kept[-2]


async def test_a_job_that_began_later_is_undone_with_the_rest(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        user = User(swarm)
        info = await submit(user.session, swarm["a"].peer_id, keep=4)
        await train(user.session, info, cut(3))
        network = AsyncNetwork(user, info)  # type: ignore[arg-type]
        await network.begin_job(data())
        assert await network.revert(cut(2)) == cut(2)
        job = await network.job()
        assert job is not None
        assert job["state"] == STOPPED
