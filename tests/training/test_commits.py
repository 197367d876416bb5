"""Listing a network's retained commits and their feeders, and reverting to them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from job_swarm import FedSwarm, User, data, ended
from memory_client import InMemory, MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import SMALL, SNAPSHOT_EVERY, plain, submit, train

from p2pnet import AsyncNetwork
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.log.jobs import STOPPED
from p2pnet.training import commits

pytestmark = pytest.mark.runs_on("virtual asyncio")

ROOM_BYTES = 20_000  # for a few commits of the small network
OWNER, FRIEND = keypair_of("owner"), keypair_of("friend")


def snapshot_step(number: int) -> int:
    return number * SNAPSHOT_EVERY


async def steps(session: Any, network: Any) -> list[int]:
    return [row["step"] for row in await commits.kept(session, network)]


@pytest.mark.medium
async def test_owner_reverts_to_an_earlier_commit(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        owner, friend = MemorySession(swarm, "owner"), MemorySession(swarm, "friend")
        network = await submit(owner, swarm["a"].peer_id, keep=8)
        with pytest.raises(UsageError, match="small has no earlier commit"):
            await commits.revert(owner, network, OWNER)
        await train(owner, network, snapshot_step(3))
        await train(friend, network, snapshot_step(6), first=snapshot_step(3) + 1, samples=3)
        rows = await commits.kept(owner, network)
        assert [row["step"] for row in rows] == [snapshot_step(index) for index in range(1, 7)]
        assert [row["feeder"] for row in rows] == [OWNER.peer_id] * 3 + [FRIEND.peer_id] * 3
        with pytest.raises(UsageError, match="only its owner can undo its commits"):
            await commits.revert(friend, network, FRIEND, snapshot_step(3))
        swarm.kill(network.orchestrator)  # the new orchestrator learns the revert from the log
        assert await commits.revert(owner, network, OWNER, snapshot_step(3)) == snapshot_step(3)
        done = await train(owner, network, snapshot_step(5), first=snapshot_step(3) + 1)
        assert done.digest == plain(snapshot_step(5))[0]
        # Revert again, further back.
        assert await steps(owner, network) == [snapshot_step(index) for index in range(1, 6)]
        assert await commits.revert(owner, network, OWNER, snapshot_step(1)) == snapshot_step(1)
        assert (
            await train(owner, network, snapshot_step(2), first=snapshot_step(1) + 1)
        ).digest == plain(snapshot_step(2))[0]


@pytest.mark.medium
async def test_revert_to_a_missing_commit_names_the_nearest_ones(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        owner = MemorySession(swarm, "owner")
        network = await submit(owner, swarm["a"].peer_id, keep=4)
        await train(owner, network, snapshot_step(8))
        _, first, second, third, last = await steps(owner, network)
        for asked, why in (
            (first - 1, f"step {first - 1} of small is kept: the nearest are 0 and {first}"),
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


@pytest.mark.medium
async def test_earlier_commits_are_evicted_from_full_disks(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        owner = MemorySession(swarm, "owner")
        network = await submit(owner, swarm["a"].peer_id, keep=16)
        for node in swarm.nodes.values():
            node.store.bytes_max = ROOM_BYTES
        await train(owner, network, snapshot_step(9))
        assert not swarm.emitted("uncommitted")
        _, *kept = await steps(owner, network)
        assert kept == [snapshot_step(index) for index in range(1, 10)]
        with pytest.raises(NotFoundError, match=f"after step {kept[0]}: choose another step"):
            await commits.revert(owner, network, OWNER, kept[0])
        assert await commits.revert(owner, network, OWNER) == kept[-2]


@pytest.mark.medium
@pytest.mark.parametrize("kills", [False, True])
async def test_a_whole_run_can_be_undone(tmp_path: Path, kills: bool) -> None:
    """Only a run that trains replaces the retained start, and a new orchestrator keeps it."""
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        user, good = User(swarm), snapshot_step(2)
        info = await submit(user.session, swarm["a"].peer_id)
        await train(user.session, info, good)
        network = AsyncNetwork(user, info)  # type: ignore[arg-type]
        x, y = data()
        for number in range(snapshot_step(4)):
            await network.train_step(x[:8], y[:8])
            if kills and number == 1:
                swarm.kill(info.orchestrator)
            if number == snapshot_step(1):
                await network.weights()
        await network.finish()
        await train(user.session, info, 0)
        rows = await network.commits()
        assert [row["run_start"] for row in rows] == [True, False, False]
        assert await network.revert(rows[0]["step"]) == good
        done = await train(user.session, info, snapshot_step(3), first=good + 1)
        assert done.digest == plain(snapshot_step(3))[0]


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["seeded", "submitted", "committed", "rounds"])
async def test_the_first_run_can_be_undone(tmp_path: Path, kind: str) -> None:
    spec = SMALL | ({"rounds": {"steps": 3}, "cut_every": 3} if kind == "rounds" else {})
    nodes = "a" if kind == "rounds" else "ab"  # several trainers share the samples by their speed
    model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.ReLU(), torch.nn.Linear(8, 3))
    async with FedSwarm(tmp_path, nodes) as swarm, InMemory(swarm, tmp_path) as client:
        networks = [
            await client.submit(spec, name=name)
            if kind in ("seeded", "rounds")
            else await client.submit(model, input_shape=[6], cut_every=3, name=name)
            for name in ("twin", "small")
        ]
        twin, network = networks
        if kind == "committed":
            await network.digest()
        await network.train(data(), epochs=3, batch_size=8)
        assert [row["step"] for row in await network.commits() if row["run_start"]] == [0]
        assert await network.revert(0) == 0
        assert await network.digest() == await twin.digest()
        for each in networks:
            await each.train(data(), batch_size=8)
        assert await network.digest() == await twin.digest()


@pytest.mark.medium
async def test_a_whole_job_can_be_undone(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path) as swarm:
        user, good = User(swarm), snapshot_step(2)
        info = await submit(user.session, swarm["a"].peer_id)
        await train(user.session, info, good)
        network = AsyncNetwork(user, info)  # type: ignore[arg-type]
        assert await network.begin_job(data(), epochs=4, batch_size=8) > snapshot_step(3)
        await ended(network)
        await network.revert(good)
        done = await train(user.session, info, snapshot_step(3), first=good + 1)
        assert done.digest == plain(snapshot_step(3))[0]


async def test_revert_stops_a_job_that_began_later(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        user = User(swarm)
        info = await submit(user.session, swarm["a"].peer_id, keep=4)
        await train(user.session, info, snapshot_step(3))
        network = AsyncNetwork(user, info)  # type: ignore[arg-type]
        await network.begin_job(data())
        assert await network.revert(snapshot_step(2)) == snapshot_step(2)
        job = await network.job()
        assert job is not None
        assert job["state"] == STOPPED
