"""A dataset reaches only its readers, whichever call asks for it and whichever node has a copy."""

from __future__ import annotations

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from communities import amended
from job_swarm import FedSwarm, User, data, ended
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from node_users import public_swarm
from small_network import small_graph

from p2pnet import AsyncNetwork
from p2pnet.base.clock import wall_ms
from p2pnet.client import datasets, names, submission
from p2pnet.data.labels import Names
from p2pnet.errors import RefusedError, UsageError
from p2pnet.hops.refusals import NO_ACCESS
from p2pnet.log.jobs import DONE, sign_job
from p2pnet.records.datasets import OpenDataset, sign_dataset
from p2pnet.storage.dataset_service import UPKEEP_S
from p2pnet.training import jobs
from p2pnet.v1 import common_pb2, data_pb2, log_pb2, records_pb2
from p2pnet.v1.vnode_pb2 import BlobChunk, ChunksRequest, TrackRequest

pytestmark = pytest.mark.runs_on("virtual asyncio")

ROUNDS: dict[str, Any] = {"rounds": {"steps": 2}, "cut_every": 2}


async def register(swarm: MemorySwarm, user: str, name: str, seed: int = 0) -> OpenDataset:
    x, y = data()
    return await datasets.register(
        MemorySession(swarm, user), keypair_of(user), name, x + seed, y, "staff.csv"
    )


async def gets(swarm: MemorySwarm, user: str, node: str, digest: bytes, **asked: str) -> bool:
    """Whether a node sends a blob. Without a dataset, Get, Chunks and Track must agree."""
    session, peer_id = MemorySession(swarm, user), swarm[node].peer_id
    try:
        return bool(await session.get_blob(peer_id, digest, timeout_s=30, **asked))
    except RefusedError:
        pass
    async with session.stream(peer_id, "Blob/Chunks", BlobChunk, timeout_s=30) as stream:
        await stream.write(ChunksRequest(digest=digest, chunks=b"\1"))
        assert (await stream.read()).HasField("refusal")
    tracked = await swarm.ask(node, TrackRequest(digest=digest, wants_digests=True), by=user)
    assert tracked.HasField("refusal")
    return False


async def senders(swarm: MemorySwarm, user: str, dataset: OpenDataset, network_id: str = "") -> str:
    """The other nodes from which a user gets a dataset's shard, by any request."""
    digest, found = dataset.about.shards[0], ""
    for name in sorted(node.name for node in swarm.nodes.values() if not node.dead):
        for asked in ({}, {"dataset_id": dataset.dataset_id}) if name != user else ():
            if await gets(swarm, user, name, digest, network_id=network_id, **asked):
                found += name
    return found


def disks_with(swarm: MemorySwarm, dataset: OpenDataset) -> str:
    nodes = [node for node in swarm.nodes.values() if node.store.has(dataset.about.shards[0].hex())]
    return "".join(sorted(node.name for node in nodes))


async def restart_as_upgraded(swarm: MemorySwarm) -> None:
    """Restarts all nodes without the files that 0.6.0 did not write for shards."""
    await asyncio.sleep(1)  # the replicas learn the last entries
    for node in swarm.nodes.values():
        shutil.rmtree(node.directory / "guards", ignore_errors=True)
        node.machine.restart()
    await asyncio.sleep(1)


async def submitted(
    swarm: MemorySwarm, node: str, user: str = "owner", **spec: Any
) -> AsyncNetwork:
    client, graph = User(swarm, user), small_graph(**spec)
    info = await submission.submit(client.session, graph, client.owner(), {}, swarm[node].peer_id)
    return AsyncNetwork(client, info)


async def held_job(swarm: FedSwarm, network: AsyncNetwork) -> tuple[asyncio.Event, OpenDataset]:
    """Starts a job whose steps are not committed before the event is set; returns its data."""
    may_end = asyncio.Event()

    async def hold(call: Any) -> None:
        if call.method == "Blob/Retain" or getattr(call.request, "over", False):
            await may_end.wait()

    swarm.before.append(hold)
    x, y = data()
    await network.begin_job((x, y), epochs=2, batch_size=8, validation=(x + 1, y))
    return may_end, await job_data(swarm, network, "dataset")


async def job_data(swarm: MemorySwarm, network: AsyncNetwork, field: str) -> OpenDataset:
    job = (await swarm.log_of(network.info.network_id)).job
    return (await datasets.existing(MemorySession(swarm), getattr(job.begin, field)))[0]


async def test_in_a_private_swarm_all_members_read(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        assert await senders(swarm, "eve", await register(swarm, "ann", "staff")) == "ab"


async def test_members_read_only_the_mix_and_their_own(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abx") as swarm:
        swarm.found("ab")
        offered, private = (
            await register(swarm, "bob", "bobs"),
            await register(swarm, "owner", "x", 1),
        )
        for reader in ("bob", "owner"):
            assert await senders(swarm, reader, offered) == "ab"
        assert await senders(swarm, "a", offered) == "b"
        assert await senders(swarm, "cleo", offered) == await senders(swarm, "bob", private) == ""
        with pytest.raises(RefusedError, match="only its author, the governors, the trusted") as no:
            await datasets.fetch_rows(MemorySession(swarm, "cleo"), "bobs", slice(1))
        assert no.value.code == NO_ACCESS

        owner = keypair_of("owner")
        swarm.adopt(amended(swarm.community, owner, datasets=(offered.dataset_id,)))
        assert await senders(swarm, "cleo", offered) == "ab"
        assert not await gets(
            swarm, "cleo", "a", private.about.shards[0], dataset_id=offered.dataset_id
        )
        swarm.adopt(amended(swarm.community, owner, datasets=(private.dataset_id,)))
        assert await senders(swarm, "cleo", offered) == ""


@pytest.mark.parametrize("is_upgraded", [False, True], ids=["running", "upgraded"])
async def test_what_a_founder_stored_before_stays_hers(tmp_path: Path, is_upgraded: bool) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        staff, earlier = await register(swarm, "owner", "staff"), await submitted(swarm, "a")
        session, network_id = MemorySession(swarm, "owner"), earlier.info.network_id
        await names.keep(session, network_id, keypair_of("owner"), Names(("ill", "well")))
        labels = await datasets.find(session, f"names-of-{network_id}")
        state = next(iter((await session.snapshot(earlier.info)).values()))
        swarm.found("a")
        if is_upgraded:
            await restart_as_upgraded(swarm)

        read = log_pb2.ReadLogRequest(network_id=network_id)
        for node in "ab":  # the log's replica, and its learner
            with pytest.raises(RefusedError, match="only its owner, the governors and the trusted"):
                await swarm.ask(node, read, by="cleo")
            assert (await swarm.ask(node, read, by="owner")).entries
            assert not (await swarm.ask(node, log_pb2.ListLogsRequest(), by="cleo")).logs
            assert not await gets(swarm, "cleo", node, state.digest)
            assert await gets(swarm, "owner", node, state.digest)
        for dataset in (staff, labels):
            assert await senders(swarm, "cleo", dataset) == ""
            assert await senders(swarm, "owner", dataset) == "ab"


async def test_members_get_the_files_and_weights_of_the_communitys_models(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ax") as swarm:
        swarm.found("a")
        session, owner = MemorySession(swarm, "owner"), keypair_of("owner")
        facts = records_pb2.Dataset(is_tokenizer=True)
        used, unused = [
            await datasets.register(session, owner, f"tokenizer-{n:016}", *data(n), facts)
            for n in (1, 2)
        ]
        graph = replace(small_graph(), tokenizer=used.dataset_id)
        network = await submission.submit(session, graph, owner, {}, swarm["a"].peer_id)
        await names.keep(session, network.network_id, owner, Names(("ill", "well")))
        labels = await datasets.find(session, f"names-of-{network.network_id}")
        state = next(iter((await session.snapshot(network)).values()))
        await swarm["x"].run(swarm["x"].blobs.hold(state, network.network_id))
        assert await gets(swarm, "cleo", "x", state.digest)
        await restart_as_upgraded(swarm)  # which also forgets the blobs' owners
        assert await gets(swarm, "cleo", "a", state.digest)
        assert [await senders(swarm, "cleo", each) for each in (used, labels, unused)] == [
            *"aa",
            "",
        ]


@pytest.mark.medium
async def test_a_volunteer_reads_a_jobs_data_only_while_it_takes_part(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ax") as swarm:
        swarm.add("r", advertised_bytes=0)  # it offers nothing
        swarm.found("a")
        network, other = (
            await submitted(swarm, "a", **ROUNDS),
            await submitted(swarm, "a", name="b"),
        )
        network_id = network.info.network_id
        may_end, trained = await held_job(swarm, network)
        await swarm.until(lambda: disks_with(swarm, trained) == "ax")
        assert await senders(swarm, "x", trained, network_id) == "a"
        assert await senders(swarm, "x", trained, other.info.network_id) == ""
        assert (
            await senders(swarm, "x", await job_data(swarm, network, "validation"), network_id)
            == ""
        )
        for member in ("r", "cleo"):
            assert await senders(swarm, member, trained, network_id) == ""
        may_end.set()
        assert (await ended(network))["state"] == DONE
        assert await senders(swarm, "x", trained, network_id) == ""
        await restart_as_upgraded(swarm)
        assert disks_with(swarm, trained) == "ax"
        assert await senders(swarm, "cleo", trained, network_id) == ""


@pytest.mark.medium
async def test_in_a_public_swarm_only_the_owner_reads_and_holders_are_replaced(
    tmp_path: Path,
) -> None:
    async with public_swarm(tmp_path, "abcd") as swarm:
        staff = await register(swarm, "ann", "staff")
        holders = disks_with(swarm, staff)
        (spare,) = set("abcd") - set(holders)
        assert await senders(swarm, "ann", staff) == holders
        assert await senders(swarm, "eve", staff) == await senders(swarm, spare, staff) == ""
        with pytest.raises(RefusedError, match="only the owner of the dataset staff"):
            await datasets.fetch_rows(MemorySession(swarm, "eve"), "staff", slice(1))
        invited = data_pb2.StoreDatasetRequest(
            dataset=staff.signed, new_holder=swarm[spare].peer_id
        )
        await swarm.ask(holders[0], invited, by="eve")
        await restart_as_upgraded(swarm)
        assert await senders(swarm, "eve", staff) == await senders(swarm, spare, staff) == ""

        swarm.kill(swarm[holders[0]].peer_id)
        await asyncio.sleep(3 * UPKEEP_S)
        assert await senders(swarm, "ann", staff) == "".join(sorted(holders[1:] + spare))


@pytest.mark.medium
async def test_a_stranger_cannot_have_holders_read_for_him(tmp_path: Path) -> None:
    async with public_swarm(tmp_path, "ab") as swarm:
        staff, eve = await register(swarm, "ann", "staff"), keypair_of("eve")
        digest, peers = staff.about.shards[0], sorted(swarm.nodes)
        forged = sign_dataset(eve, records_pb2.Dataset.FromString(staff.signed.payload))
        ref = common_pb2.BlobRef(digest=digest, size_bytes=staff.about.size_bytes, holders=peers)
        user = User(swarm, "eve")
        info = (await submitted(swarm, "a", "eve")).info
        for node in swarm.nodes.values():
            kept = data_pb2.StoreDatasetRequest(dataset=forged.signed, holders=peers)
            assert (await swarm.ask(node.name, kept, by="eve")).HasField("refusal")
            assert not await user.session.has_blob(node.peer_id, ref, network_id=info.network_id)
        assert await senders(swarm, "eve", forged) == ""

        terms = log_pb2.JobBegin(dataset=staff.dataset_id, epochs=1, batch_size=8)
        with pytest.raises(UsageError, match="only the owner of the dataset staff"):
            await jobs.begin(user.session, info, eve, terms, int(staff.about.samples))
        terms.steps = 1
        swarm.add("e")
        info = (await submitted(swarm, "e", "eve", name="own")).info
        await jobs.write(user.session, info, sign_job(eve, info.network_id, wall_ms(), begin=terms))
        assert await senders(swarm, "e", staff, info.network_id) == ""


@pytest.mark.parametrize("spec", [{}, ROUNDS], ids=["fed", "rounds"])
@pytest.mark.medium
async def test_a_job_in_a_public_swarm_gets_its_owners_data(tmp_path: Path, spec: Any) -> None:
    async with public_swarm(tmp_path, "abcde") as swarm:
        stored = await register(swarm, "owner", "staff")
        spare = min(set("abcde") - set(disks_with(swarm, stored)))
        network = await submitted(swarm, spare, **spec)
        await network.begin_job("staff", epochs=1, batch_size=8)
        assert (await ended(network))["state"] == DONE
        assert spare in disks_with(swarm, stored)
        for stranger in ("eve", spare):
            assert await senders(swarm, stranger, stored, network.info.network_id) == ""
