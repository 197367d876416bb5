"""A community's datasets are on all of its trusted nodes and on no others, within limits."""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np
import pytest
from communities import amended
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import sha256
from p2pnet.client import datasets
from p2pnet.client.connection import raise_refusal
from p2pnet.data.arrays import Samples
from p2pnet.errors import LocalError, RefusedError, UnreachableError, UsageError
from p2pnet.inspection.dataset_listing import list_rows
from p2pnet.records.community import Community
from p2pnet.records.datasets import OpenDataset, sign_dataset, sign_drop
from p2pnet.storage import community_datasets, contributions
from p2pnet.storage.dataset_service import UPKEEP_S
from p2pnet.v1 import data_pb2, records_pb2
from p2pnet.v1.vnode_pb2 import BlobChunk, BlobPutReply

pytestmark = pytest.mark.runs_on("virtual asyncio")

LIMIT = 2500  # two datasets of `samples`
SETTLED_S = 3 * UPKEEP_S
SHARD = b"x" * 2000


def samples(seed: int = 0) -> Samples:
    x = np.random.default_rng(seed).standard_normal((30, 8)).astype(np.float32)
    return Samples(x, np.arange(30) % 3)


async def register(swarm: MemorySwarm, user: str, name: str, seed: int = 0) -> OpenDataset:
    x, y, _ = samples(seed)
    return await datasets.register(MemorySession(swarm, user), keypair_of(user), name, x, y, "")


async def drop(swarm: MemorySwarm, user: str, name: str) -> None:
    await datasets.drop(MemorySession(swarm, user), keypair_of(user), name)


def decide(swarm: MemorySwarm, **changes: object) -> None:
    swarm.adopt(amended(swarm.community, keypair_of("owner"), **changes))


def disks_with(swarm: MemorySwarm, dataset: OpenDataset) -> str:
    nodes = [node for node in swarm.nodes.values() if node.store.has(dataset.about.shards[0].hex())]
    return "".join(sorted(node.name for node in nodes))


def described(user: str, shard: bytes, size_bytes: int, **more: int) -> OpenDataset:
    about = records_pb2.Dataset(
        samples=1, shard_samples=1, shards=[sha256(shard)], size_bytes=size_bytes, **more
    )
    about.columns.extend([records_pb2.Column(dtype="uint8")] * 2)
    return sign_dataset(keypair_of(user), about)


async def test_all_trusted_nodes_get_datasets_and_tombstones(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        swarm.found("abc")
        old = await register(swarm, "ann", "old", 1)
        swarm.kill(swarm["c"].peer_id)
        await asyncio.sleep(5)
        new = await register(swarm, "ann", "new")
        await drop(swarm, "ann", "old")
        assert (disks_with(swarm, new), disks_with(swarm, old)) == ("ab", "c")
        swarm["c"].machine.restart()
        decide(swarm, trust=(swarm["d"].peer_id,))
        await asyncio.sleep(SETTLED_S)
        assert (disks_with(swarm, new), disks_with(swarm, old)) == ("abcd", "")
        request = data_pb2.StoreDatasetRequest(dataset=new.signed, holders=[swarm["a"].peer_id])
        with pytest.raises(RefusedError):
            raise_refusal(await MemorySession(swarm).call(swarm["e"].peer_id, request, timeout_s=9))
        assert disks_with(swarm, new) == "abcd"


async def test_a_replaced_trusted_node_hands_its_datasets_over(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("a")
        listed, own = await register(swarm, "ann", "facts"), await register(swarm, "owner", "x", 1)
        decide(swarm, datasets=(listed.dataset_id,))
        await asyncio.sleep(SETTLED_S)
        decide(swarm, trust=(swarm["b"].peer_id,), distrust=(swarm["a"].peer_id,))
        await asyncio.sleep(SETTLED_S)
        assert disks_with(swarm, listed) == disks_with(swarm, own) == "b"


async def test_limit_counts_by_key_and_address_across_nodes_and_restarts(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("ab", member_data_bytes=LIMIT)
        for user, ip in (("ann", "9.9.9.1"), ("alias", "9.9.9.2"), ("owner", "9.9.9.3")):
            swarm.machine(user, ip)
        first = await register(swarm, "ann", "one", 1)
        await register(swarm, "ann", "two", 2)
        for name in "ab":
            swarm[name].machine.restart()
        await asyncio.sleep(SETTLED_S)
        with pytest.raises(UsageError, match=r"may store 2\.4 KiB .* you have 2\.\d KiB in 2"):
            await register(swarm, "ann", "three", 3)
        with pytest.raises(UsageError, match="members at your address have"):
            await register(swarm, "alias", "three", 3)
        await register(swarm, "bob", "three", 3)
        for seed in range(4, 7):
            await register(swarm, "owner", f"big{seed}", seed)
        decide(swarm, datasets=(first.dataset_id,))
        await register(swarm, "ann", "four", 8)
        await drop(swarm, "ann", "two")
        await register(swarm, "alias", "five", 9)
        decide(swarm, member_data_bytes=0)
        with pytest.raises(UsageError, match="takes no data from members"):
            await register(swarm, "cleo", "six", 10)
        reply = await MemorySession(swarm).call(
            swarm["a"].peer_id, data_pb2.ListDatasetsRequest(), timeout_s=9
        )
        assert {status.ip_group for status in reply.statuses} == {""}


async def test_pending_datasets_have_a_total_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        monkeypatch.setattr(contributions, "PENDING_SHARE", swarm["a"].store.bytes_max // LIMIT)
        await register(swarm, "ann", "one", 1)
        await register(swarm, "bob", "two", 2)
        with pytest.raises(UnreachableError, match="is full: ask a governor"):
            await register(swarm, "cleo", "three", 3)
        await register(swarm, "owner", "own", 4)
        await drop(swarm, "owner", "one")
        await register(swarm, "cleo", "three", 3)


async def test_pending_dataset_evicts_no_state(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        node = swarm["a"]
        node.store.bytes_max = 20_000
        state = await node.run(node.blobs.store(b"s" * 19_500, "0" * 32, (), ""))
        await asyncio.sleep(100)  # no commit references it, so it may be evicted
        with pytest.raises(UnreachableError, match="no space"):
            await register(swarm, "ann", "facts")
        assert node.store.has(state.digest.hex())


async def test_only_pending_datasets_expire(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contributions, "PENDING_MS", 100_000)
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("ab")
        decide(swarm, add=(keypair_of("former").public_key,))
        users = ("ann", "bob", "cleo", "former")
        pending, listed, proposed, own = [
            await register(swarm, user, user, seed) for seed, user in enumerate(users)
        ]
        until_ms = wall_ms() + 300_000
        for user, dataset in (("ann", pending), ("owner", proposed)):  # only a governor's counts
            session = MemorySession(swarm, user)
            await datasets.keep_for_proposal(session, swarm.community, dataset, until_ms)
        decide(swarm, datasets=(listed.dataset_id,), remove=(keypair_of("former").public_key,))
        for user, why in (
            ("bob", "propose --remove-data"), ("cleo", "has proposed it"), ("former", "only a gov"),
        ):  # fmt: skip
            with pytest.raises(UsageError, match=why):
                await drop(swarm, user, user)
        with pytest.raises(UsageError, match="only a governor, or the member who"):
            await drop(swarm, "bob", "ann")
        await asyncio.sleep(200)
        everything = pending, listed, proposed, own
        assert [disks_with(swarm, each) for each in everything] == ["", "ab", "ab", "ab"]
        await asyncio.sleep(200)
        decide(swarm, datasets=())
        await asyncio.sleep(SETTLED_S)
        assert [disks_with(swarm, each) for each in everything] == ["", "ab", "", "ab"]
        await asyncio.sleep(100)
        assert disks_with(swarm, listed) == ""


async def test_an_upload_must_match_its_description(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("a", member_data_bytes=LIMIT)
        ann, node, shard = MemorySession(swarm, "ann"), swarm["a"], b"x" * 2000
        honest = described("ann", shard, len(shard))
        for dataset, data, to, why in (
            (described("ann", shard, 10), shard, "a", "does not match"),
            (honest, b"other", "a", "does not match"),
            (described("bob", shard, len(shard)), shard, "a", "only its owner"),
            (honest, shard, "b", "trusted nodes|does not"),
        ):
            with pytest.raises(RefusedError, match=why):
                await ann.put_shard(swarm[to].peer_id, dataset.signed, data, sha256(data))
        assert node.store.used_bytes() == swarm["b"].store.used_bytes() == 0
        # Naming a blob that is there does not make it one's own.
        await node.run(node.blobs.store(shard, "0" * 32, (), ""))
        request = data_pb2.StoreDatasetRequest(dataset=honest.signed)
        with pytest.raises(RefusedError, match="not uploaded"):
            raise_refusal(await ann.call(node.peer_id, request, timeout_s=9))


@pytest.mark.parametrize("then", ["waits", "restarts", "retries"])
async def test_an_interrupted_upload_is_deleted(tmp_path: Path, then: str) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a", member_data_bytes=LIMIT)
        dataset = described("ann", shard := b"x" * 2000, len(shard))
        ann = MemorySession(swarm, "ann")
        await ann.put_shard(swarm["a"].peer_id, dataset.signed, shard, sha256(shard))
        await asyncio.sleep(SETTLED_S)
        assert disks_with(swarm, dataset) == "a"
        assert not await list_rows(ann)
        if then == "retries":
            await register(swarm, "ann", "facts")
        elif then == "restarts":
            await swarm["a"].run(swarm["a"].blobs.reclaimer.close())  # saves the owners of blobs
            swarm["a"].machine.restart()
        await asyncio.sleep(community_datasets.UPLOAD_IDLE_S if then == "waits" else SETTLED_S)
        assert disks_with(swarm, dataset) == ""


async def test_tombstones_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(community_datasets, "TOMBSTONES_MAX", 2)
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        for seed in range(4):
            dataset = await register(swarm, "ann", "facts", seed)
            request = data_pb2.DropDatasetRequest(
                drop=sign_drop(keypair_of("ann"), dataset.dataset_id)
            )
            await MemorySession(swarm).call(swarm["a"].peer_id, request, timeout_s=9)
        assert len(list((tmp_path / "a" / "datasets").iterdir())) == 2
        assert not swarm["a"].store.used_bytes()


async def test_strangers_share_names_but_shadow_none(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("a")
        session = MemorySession(swarm)
        anns, bobs = await register(swarm, "ann", "facts"), await register(swarm, "bob", "facts", 1)
        with pytest.raises(UsageError, match="several datasets") as refused:
            await datasets.find(session, "facts")
        assert anns.dataset_id in str(refused.value)
        assert bobs.dataset_id in str(refused.value)
        assert await datasets.find_own(session, keypair_of("bob"), "facts") == bobs
        with pytest.raises(UsageError, match="exists already"):
            await register(swarm, "ann", "facts", 2)
        governors = await register(swarm, "owner", "facts", 3)
        assert await datasets.find(session, "facts") == governors
        await drop(swarm, "ann", "facts")  # her own
        await drop(swarm, "owner", "facts")
        await register(swarm, "cleo", "facts", 4)
        decide(swarm, datasets=(bobs.dataset_id,), weights={bobs.dataset_id: 2.0})
        assert await datasets.find(session, "facts") == bobs
        await register(swarm, "cleo", "f" * 32, 5)
        assert await datasets.find(session, "f" * 32) is None
        rows = {row["owner"]: row for row in await list_rows(session)}
        bob, cleo = rows[keypair_of("bob").peer_id], rows[keypair_of("cleo").peer_id]
        assert (bob["in_mix"], bob["weight"], bob["expires_at_ms"]) == (True, 2.0, None)
        assert (cleo["in_mix"], cleo["by_governor"]) == (False, False)
        assert cleo["expires_at_ms"] > wall_ms()
        swarm.kill(swarm["a"].peer_id)
        with pytest.raises(UnreachableError, match="trusted nodes of club"):
            await datasets.find(session, "facts")


async def test_stored_or_deleted_dataset_takes_no_upload(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        dataset, ann, node = (
            await register(swarm, "ann", "facts"),
            MemorySession(swarm, "ann"),
            swarm["a"],
        )
        shard = node.peer_id, dataset.signed, b"shard", dataset.about.shards[0]
        with pytest.raises(RefusedError, match="has the dataset already"):
            await ann.put_shard(*shard)
        await drop(swarm, "ann", "facts")
        with pytest.raises(RefusedError, match="this dataset was deleted"):
            await ann.put_shard(*shard)
        assert disks_with(swarm, dataset) == ""


async def test_error_names_a_damaged_file_of_statuses(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        node, file = swarm["a"], tmp_path / "statuses"
        file.write_bytes(b"damaged")
        with pytest.raises(LocalError, match=r"statuses: .* other trusted nodes restore it"):
            community_datasets.CommunityDatasets(node, node.blobs, tmp_path / "datasets", file)


async def upload(
    swarm: MemorySwarm, to: str, *chunks: data_pb2.ShardChunk, hold_s: float = 0
) -> str:
    """Sends these messages as "ann", and ends the stream later. Returns why it is refused."""
    session, peer_id = MemorySession(swarm, "ann"), swarm[to].peer_id
    async with session.stream(peer_id, "Data/PutShard", BlobPutReply, timeout_s=60) as stream:
        for chunk in chunks:
            await stream.write(chunk)
        await asyncio.sleep(hold_s)
        await stream.done_writing()
        return (await stream.read()).refusal.detail


def only_chunk(dataset: OpenDataset, data: bytes = SHARD) -> data_pb2.ShardChunk:
    chunk = BlobChunk(digest=sha256(SHARD), size_bytes=len(SHARD), data=data)
    return data_pb2.ShardChunk(dataset=dataset.signed, chunk=chunk)


async def keep(swarm: MemorySwarm, user: str, to: str, dataset: OpenDataset, holders: str) -> str:
    """Asks a node to store a dataset. Returns why it is refused."""
    ids = [swarm[name].peer_id for name in holders]
    request = data_pb2.StoreDatasetRequest(dataset=dataset.signed, holders=ids)
    return (await swarm.ask(to, request, by=user)).refusal.detail


async def test_empty_or_concurrent_upload_is_refused(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        dataset = described("ann", SHARD, len(SHARD))
        assert await upload(swarm, "a") == "an upload has no shard"
        assert await upload(swarm, "a", only_chunk(dataset, b"")) == "a shard has no data"
        slow = asyncio.ensure_future(upload(swarm, "a", only_chunk(dataset), hold_s=5))
        await asyncio.sleep(1)
        assert "another shard" in await upload(swarm, "a", only_chunk(dataset))
        assert await slow == await keep(swarm, "ann", "a", dataset, "") == ""


async def test_trusted_node_without_storage_takes_no_upload(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        swarm["a"].datasets._enabled = False
        chunk = only_chunk(described("ann", SHARD, len(SHARD)))
        assert await upload(swarm, "a", chunk) == "this peer contributes no storage"


async def test_accepted_datasets_are_limited_in_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contributions, "ACCEPTED_MAX", 1)
    async with MemorySwarm(tmp_path, "a") as swarm:
        swarm.found("a")
        await register(swarm, "ann", "pending", 1)
        await register(swarm, "owner", "first", 2)
        with pytest.raises(UnreachableError, match="up to 1 datasets: drop some"):
            await register(swarm, "owner", "second", 3)


async def test_expired_dataset_is_neither_uploaded_nor_fetched(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("a")
        swarm["b"].store.put(SHARD)
        dataset = described("owner", SHARD, len(SHARD), expires_at_ms=wall_ms() - 1)
        owner = MemorySession(swarm, "owner")
        with pytest.raises(RefusedError, match="has expired: check the clock"):
            await owner.put_shard(swarm["a"].peer_id, dataset.signed, SHARD, sha256(SHARD))
        assert "has expired" in await keep(swarm, "owner", "a", dataset, "b")
        assert disks_with(swarm, dataset) == "b"


async def test_governor_recovers_a_dataset_from_an_untrusted_node(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        swarm.found("a")
        swarm["b"].store.put(SHARD)
        dataset, store = described("ann", SHARD, len(SHARD)), swarm["a"].store
        assert "missing on all its holders" in await keep(swarm, "owner", "a", dataset, "c")
        store.bytes_max = 1000
        assert "no space" in await keep(swarm, "owner", "a", dataset, "b")
        store.bytes_max = 1 << 20
        assert await keep(swarm, "owner", "a", dataset, "b") == ""
        (status,) = (await swarm.ask("a", data_pb2.ListDatasetsRequest())).statuses
        assert (status.by_governor, disks_with(swarm, dataset)) == (True, "ab")


async def test_dataset_that_is_being_fetched_takes_no_upload(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("a")
        swarm["b"].store.put(SHARD)
        swarm.freeze(swarm["b"].peer_id)
        dataset = described("ann", SHARD, len(SHARD))
        fetching = asyncio.ensure_future(keep(swarm, "owner", "a", dataset, "b"))
        await asyncio.sleep(1)
        assert await upload(swarm, "a", only_chunk(dataset)) == "this peer is fetching the dataset"
        swarm.thaw(swarm["b"].peer_id)
        assert await fetching == ""


async def test_full_trusted_node_warns_once_and_catches_up(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("a")
        dataset = await register(swarm, "owner", "facts")
        swarm["b"].store.bytes_max = 100
        decide(swarm, trust=(swarm["b"].peer_id,))
        await asyncio.sleep(SETTLED_S)
        assert sum("this trusted node lacks the dataset" in line for line in caplog.messages) == 1
        swarm["b"].store.bytes_max = 1 << 20
        await asyncio.sleep(SETTLED_S)
        assert disks_with(swarm, dataset) == "ab"


async def test_maintenance_goes_on_after_a_failed_write(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("a")
        dataset, file = await register(swarm, "owner", "facts"), tmp_path / "b" / "dataset_statuses"
        file.mkdir()
        decide(swarm, trust=(swarm["b"].peer_id,))
        await asyncio.sleep(SETTLED_S)
        assert "cannot maintain the community's datasets" in caplog.text
        file.rmdir()
        await asyncio.sleep(SETTLED_S)
        assert disks_with(swarm, dataset) == "ab"


async def test_nothing_is_deleted_before_the_charter_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contributions, "PENDING_MS", 10_000)
    async with MemorySwarm(tmp_path, "a") as swarm:
        community = swarm.found("a")
        dataset = await register(swarm, "ann", "facts")
        swarm.adopt(Community(community.community_id))
        request = data_pb2.DropDatasetRequest(drop=sign_drop(keypair_of("ann"), dataset.dataset_id))
        reply = await swarm.ask("a", request, by="a")  # the gate refuses all but its own user
        assert "has not found its community's charter" in reply.refusal.detail
        await asyncio.sleep(SETTLED_S)
        assert disks_with(swarm, dataset) == "a"
        swarm.adopt(community)
        await asyncio.sleep(SETTLED_S)
        assert disks_with(swarm, dataset) == ""


async def test_tombstone_of_a_trusted_node_does_not_delete_a_listed_dataset(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("ab")
        dataset = await register(swarm, "ann", "facts")
        request = data_pb2.DropDatasetRequest(drop=sign_drop(keypair_of("ann"), dataset.dataset_id))
        await swarm.ask("a", request)
        assert disks_with(swarm, dataset) == "b"
        decide(swarm, datasets=(dataset.dataset_id,))
        await asyncio.sleep(SETTLED_S)
        assert disks_with(swarm, dataset) == "ab"


async def test_untrusted_node_stores_no_dataset_even_for_its_own_user(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm.found("a")
        dataset = await register(swarm, "owner", "facts")
        assert "only a community's trusted nodes" in await keep(swarm, "b", "b", dataset, "a")


async def test_dataset_from_before_the_community_stays_its_owners(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        anns, own = await register(swarm, "ann", "facts"), await register(swarm, "owner", "x", 1)
        swarm.found("a")
        reply = await swarm.ask("a", data_pb2.ListDatasetsRequest())
        assert [status.dataset_id for status in reply.statuses] == [own.dataset_id]
        for user, is_kept in (("owner", True), ("ann", False)):
            signed = sign_drop(keypair_of(user), anns.dataset_id)
            await swarm.ask("a", data_pb2.DropDatasetRequest(drop=signed), by=user)
            reply = await swarm.ask("a", data_pb2.ListDatasetsRequest())
            assert (anns.signed in reply.datasets) == is_kept
