"""Dropping a dataset also deletes what jobs have made from it, wherever that is stored."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from communities import amended
from job_swarm import User, data, submitted
from memory_swarm import MemorySwarm
from memory_wire import keypair_of

from p2pnet.client import datasets
from p2pnet.community import dataset_withdrawal
from p2pnet.records.datasets import OpenDataset
from p2pnet.storage.dataset_service import UPKEEP_S
from p2pnet.storage.volunteer_cache import EVICT_EVERY_S, VolunteerCache

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def register(swarm: MemorySwarm, user: str, name: str, source: str = "") -> OpenDataset:
    who, (x, y) = User(swarm, user), data()
    distinct = x + len(name + source)  # equal samples would share their shards
    return await datasets.register(who.session, who.owner(), name, distinct, y, source)


async def drop(swarm: MemorySwarm, user: str, name: str) -> dict[str, bool]:
    """Returns whether each copy was dropped too."""
    session, data_dir = User(swarm, user).session, swarm.directory / "users" / user
    row = await dataset_withdrawal.drop(session, keypair_of(user), data_dir, name)
    return {copy["dataset_id"]: copy["dropped"] for copy in row["copies"]}


async def stored(swarm: MemorySwarm) -> set[str]:
    return {*await datasets.kept(User(swarm).session)}


def set_mix(swarm: MemorySwarm, *mix: OpenDataset) -> None:
    listed = tuple(each.dataset_id for each in mix)
    swarm.adopt(amended(swarm.community, keypair_of("owner"), datasets=listed))


@pytest.mark.parametrize("given", [["bobs[:16]"], ["bobs#weight=2", "anns"]])
async def test_a_jobs_copy_goes_with_its_source(tmp_path: Path, given: list[str]) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("ab")
        anns = await register(swarm, "ann", "anns")
        set_mix(swarm, anns, await register(swarm, "bob", "bobs"))
        network = await submitted(swarm, hosts_min=1)
        await network.begin_job(given, epochs=10**6)
        assert len(await stored(swarm)) == 3
        assert [*(await drop(swarm, "bob", "bobs")).values()] == [True]
        assert await stored(swarm) == {anns.dataset_id}
        assert (await network.job())["state"] == "failed"


@pytest.mark.parametrize("is_in_mix", [False, True])
async def test_volunteers_and_absent_trusted_nodes_delete_copies(
    tmp_path: Path, is_in_mix: bool
) -> None:
    async with MemorySwarm(tmp_path, "abv") as swarm:
        swarm.found("ab")
        bobs = await register(swarm, "bob", "bobs")
        copy = await register(swarm, "owner", "", f"mem://{bobs.dataset_id}#weight=2")
        second_copy = await register(swarm, "owner", "", copy.dataset_id)
        other = await register(swarm, "owner", "", "other.csv")
        volunteer = swarm["v"]
        if is_in_mix:
            set_mix(swarm, bobs)

        async def cache_all() -> None:
            for each in (bobs, copy, second_copy, other):
                shard = swarm["a"].store.get(each.about.shards[0].hex())  # as if from a job
                await volunteer.blobs.store(shard, each.dataset_id, (), "")
            VolunteerCache(volunteer, volunteer.blobs).start()

        await volunteer.run(cache_all())
        assert len(volunteer.store.written_at()) == 4
        swarm.kill(swarm["b"].peer_id)
        await asyncio.sleep(UPKEEP_S)
        await drop(swarm, "bob", "bobs")
        swarm.restart(swarm["b"].peer_id)
        await asyncio.sleep(EVICT_EVERY_S)
        for node in swarm.nodes.values():
            assert [*node.store.written_at()] == [other.about.shards[0].hex()], node.name


async def test_a_mix_that_is_too_long_for_its_descriptor(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        bobs, source = await register(swarm, "bob", "bobs"), f"mem://{'0' * 32} + " * 20
        set_mix(swarm, bobs)
        with_bobs = await register(swarm, "owner", "", source + bobs.dataset_id)
        set_mix(swarm)
        without = await register(swarm, "owner", "", source)
        assert await drop(swarm, "bob", "bobs") == {with_bobs.dataset_id: True}
        assert await stored(swarm) == {without.dataset_id}


async def test_a_member_deletes_neither_named_copies_nor_namesakes(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        bobs = await register(swarm, "bob", "facts.csv")
        of_file = await register(swarm, "owner", "", "facts.csv")
        named = await register(swarm, "owner", "mine", bobs.dataset_id)
        expected = {of_file.dataset_id: False, named.dataset_id: False}
        assert await drop(swarm, "bob", "facts.csv") == expected


async def test_outside_a_community_only_ones_own_copies_go(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        await register(swarm, "bob", "bobs")
        own = await register(swarm, "bob", "", "bobs")
        anns = await register(swarm, "ann", "", "bobs")
        assert await drop(swarm, "bob", "bobs") == {own.dataset_id: True, anns.dataset_id: False}
