"""States as blobs: storing, replication, verified fetching, and deletion."""

from __future__ import annotations

import asyncio
import errno
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from dht_samples import manifest
from memory_swarm import NOTICE_S, MemorySwarm
from memory_wire import PendingCall
from s3_server import S3Server, serving

from p2pnet.base.keys import sha256
from p2pnet.errors import (
    ForgedError,
    NotFoundError,
    RefusedError,
    ResourceError,
    UnreachableError,
)
from p2pnet.hops.refusals import NO_ACCESS
from p2pnet.net import object_store
from p2pnet.net.rpc.dialer import PeerContact
from p2pnet.net.rpc.methods import Caller
from p2pnet.platforms import files
from p2pnet.records.manifest import network_id_of
from p2pnet.storage import blob_service, blob_store, transfers
from p2pnet.storage import blob_service as keeping
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.blob_store import BlobStore
from p2pnet.storage.retention import SETTLING_S, UNKNOWN_KEPT_S, UNNAMED_KEPT_S
from p2pnet.storage.transfers import chunks_of
from p2pnet.testing.environment.event_loop import ProcessLoop
from p2pnet.v1 import common_pb2, vnode_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

NET = "0" * 32
DATA = bytes(range(256)) * 6000  # three chunks


def ids(swarm: MemorySwarm, names: str) -> list[str]:
    return [swarm[name].peer_id for name in names]


def has(swarm: MemorySwarm, name: str, data: bytes = DATA) -> bool:
    return swarm[name].store.has(sha256(data).hex())


def ref_to(swarm: MemorySwarm, names: str, data: bytes = DATA) -> common_pb2.BlobRef:
    return common_pb2.BlobRef(digest=sha256(data), size_bytes=len(data), holders=ids(swarm, names))


async def test_state_is_stored_locally_and_on_its_copies(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        ref = await swarm["a"].blobs.store(DATA, NET, ids(swarm, "bc"), "")
        assert ref == ref_to(swarm, "abc")
        fetched = [call for call in swarm.sent_calls if call.method == "Blob/Get"]
        assert [(call.source, call.to) for call in fetched] == [(*ids(swarm, "cb"),)]
        assert [has(swarm, name) for name in "abcd"] == [True, True, True, False]
        assert await swarm["d"].blobs.fetch(ref, NET, "") == DATA
        assert has(swarm, "d")  # and is cached there
        before = len(swarm.sent_calls)
        assert await swarm["d"].blobs.fetch(ref, NET, "") == DATA
        assert len(swarm.sent_calls) == before


@pytest.mark.parametrize("data", [DATA, b"small"])
async def test_store_does_not_wait_long_for_a_suspended_peer(tmp_path: Path, data: bytes) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        swarm.freeze(swarm["c"].peer_id)
        now = asyncio.get_running_loop().time
        began = now()
        ref = await swarm["a"].blobs.store(data, NET, ids(swarm, "bc"), "")
        assert ref == ref_to(swarm, "ab", data)
        assert now() - began < 2.0


async def test_peer_that_cannot_reach_the_first_copy_gets_an_upload(tmp_path: Path) -> None:
    def cut(call: PendingCall) -> None:
        if call.method == "Blob/Get":
            raise UnreachableError("both are behind routers")

    async with MemorySwarm(tmp_path, "abc") as swarm:
        swarm.before.append(cut)
        assert await swarm["a"].blobs.store(DATA, NET, ids(swarm, "bc"), "") == ref_to(swarm, "abc")
        assert has(swarm, "c")


@pytest.mark.parametrize(("dead", "held"), [("b", "ac"), ("bc", None), ("", "abc")])
async def test_reference_lists_the_peers_that_stored_a_copy(
    tmp_path: Path, dead: str, held: str | None
) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        for name in dead:
            swarm.kill(swarm[name].peer_id)
        storing = swarm["a"].blobs.store(DATA, NET, ids(swarm, "bc"), "")
        if held is None:
            with pytest.raises(ResourceError, match="no other peer"):
                await storing
        else:
            assert list((await storing).holders) == ids(swarm, held)


@pytest.mark.parametrize("copies", ["bc", ""])
async def test_full_local_disk_is_tolerated_if_peers_have_space(
    tmp_path: Path, copies: str
) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        full = BlobService(BlobStore(tmp_path / "full", 1000), swarm["a"])
        storing = full.store(DATA, NET, ids(swarm, copies), "")
        if copies:
            assert list((await storing).holders) == ids(swarm, copies)
        else:
            with pytest.raises(ResourceError):
                await storing
        # a state that cannot be cached is still returned
        await swarm["b"].blobs.store(DATA, NET, [], "")
        assert await full.fetch(ref_to(swarm, "ab"), NET, "") == DATA


async def test_large_states_pass_between_disks_without_being_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blob_store, "LARGE_BYTES", len(DATA) - 1)
    async with MemorySwarm(tmp_path, "abc") as swarm:
        swarm["a"].store.put(DATA)
        monkeypatch.delattr(BlobStore, "put")
        monkeypatch.delattr(BlobStore, "get")
        await swarm["a"].put_blob(swarm["b"].peer_id, DATA, network_id=NET, timeout_s=5)
        await swarm["c"].blobs.hold(ref_to(swarm, "b"), NET)
        with pytest.raises(RefusedError, match="do not match the digest"):
            await swarm["a"].put_blob(
                swarm["b"].peer_id, DATA, network_id=NET, timeout_s=5, digest=bytes(32)
            )
        for name in "bc":
            files = {file.name: file.read_bytes() for file in swarm[name].store.path.iterdir()}
            assert files == {sha256(DATA).hex(): DATA}


async def test_disk_that_fills_up_during_a_transfer_keeps_nothing_and_stops_no_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(file: Any, data: bytes) -> None:
        if file.tell():
            raise OSError(errno.ENOSPC, "No space left on device")
        file.write(data)

    monkeypatch.setattr(blob_store, "LARGE_BYTES", len(DATA) - 1)
    monkeypatch.setattr(transfers, "_write", write)
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm["a"].store.put(DATA)
        with pytest.raises(RefusedError, match="No space left"):
            await swarm["a"].put_blob(swarm["b"].peer_id, DATA, network_id=NET, timeout_s=5)
        await swarm["b"].blobs.hold(ref_to(swarm, "a"), NET)
        assert not list(swarm["b"].store.path.iterdir())
        assert await swarm["b"].blobs.fetch(ref_to(swarm, "a"), NET, "") == DATA


async def test_fetch_falls_back_to_the_next_holder(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        await swarm["e"].blobs.store(DATA, NET, [], "")
        swarm.kill(swarm["b"].peer_id)
        send_instead(swarm, "c", [b"other bytes"])
        with pytest.raises(ForgedError):
            await swarm["a"].get_blob(swarm["c"].peer_id, sha256(DATA), timeout_s=5)
        with pytest.raises(RefusedError) as refused:  # "d" never had it
            await swarm["a"].get_blob(swarm["d"].peer_id, sha256(DATA), timeout_s=5)
        assert refused.value.code == common_pb2.REFUSAL_CODE_STATE_LOST
        assert await swarm["a"].blobs.fetch(ref_to(swarm, "abcde"), NET, "") == DATA


@pytest.mark.parametrize(
    ("holders", "lost"),
    [
        ("", True),
        ("d", True),
        ("ad", True),
        ("c", True),
        ("cd", True),
        ("b", False),
        ("bcd", False),
    ],
)
async def test_state_is_lost_only_when_no_possible_holder_is_unreachable(
    tmp_path: Path, holders: str, lost: bool
) -> None:
    """Peer "b" is down but not yet detected, "c" has wrong bytes, and "d" never had it."""

    async with MemorySwarm(tmp_path, "abcd") as swarm:
        swarm.kill(swarm["b"].peer_id)
        (swarm["c"].store.path / sha256(DATA).hex()).write_bytes(DATA[:-1])

        async def fetch() -> None:
            await swarm["a"].blobs.fetch(ref_to(swarm, holders), NET, "")

        if not lost:
            with pytest.raises(UnreachableError, match="1 of the peers that may have it do"):
                await fetch()
            await asyncio.sleep(NOTICE_S + 1)  # until the failure detector notices
        with pytest.raises(RefusedError, match=f"none of the {len(holders)} peers") as refused:
            await fetch()
        assert refused.value.code == common_pb2.REFUSAL_CODE_STATE_LOST


async def test_a_holder_that_cannot_read_its_disk_has_not_lost_a_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unread(path: Path, *args: object, **options: object) -> bytes:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    async with MemorySwarm(tmp_path, "ab") as swarm:
        ref = await swarm["b"].blobs.store(DATA, NET, [], "")
        with monkeypatch.context() as patched:
            patched.setattr(files, "open_shared", unread)
            with pytest.raises(UnreachableError):
                await swarm["a"].blobs.fetch(ref, NET, "")
        assert await swarm["a"].blobs.fetch(ref, NET, "") == DATA


def send_instead(swarm: MemorySwarm, name: str, parts: Sequence[bytes]) -> None:
    """Makes the node send these bytes for every request."""
    real = swarm[name].methods["Blob/Get"]

    async def run(requests: object, caller: object, write: object) -> None:
        for part in parts:
            await write(vnode_pb2.BlobChunk(data=part).SerializeToString())  # type: ignore[operator]

    swarm[name].methods["Blob/Get"] = type(real)(run, False, real.timeout_s)


async def test_endless_download_is_cut_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfers, "BLOB_BYTES_MAX", 1 << 20)

    async with MemorySwarm(tmp_path, "ab") as swarm:
        send_instead(swarm, "b", [bytes(1 << 19)] * 4)
        with pytest.raises(ForgedError, match="a state of over"):
            await swarm["a"].get_blob(swarm["b"].peer_id, sha256(DATA), timeout_s=5)


async def test_corrupted_local_copy_is_fetched_again(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        ref = await swarm["a"].blobs.store(DATA, NET, ids(swarm, "b"), "")
        (swarm["a"].store.path / ref.digest.hex()).write_bytes(b"spoiled")
        assert await swarm["a"].blobs.fetch(ref, NET, "") == DATA
        assert swarm["a"].store.get(ref.digest.hex()) == DATA


async def test_stalled_holder_times_out(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        await swarm["c"].blobs.store(DATA, NET, [], "")
        swarm.before.append(lambda call: hang(swarm) if call.to == swarm["b"].peer_id else None)
        began = swarm.loop.time()
        assert await swarm["a"].blobs.fetch(ref_to(swarm, "bc"), NET, "") == DATA
        assert swarm.loop.time() - began < 2 * transfers.transfer_s(len(DATA))


async def hang(swarm: MemorySwarm) -> None:
    await swarm.loop.create_future()


BAD: dict[str, list[vnode_pb2.BlobChunk]] = {
    "nothing": [],
    "other bytes than the digest": [
        vnode_pb2.BlobChunk(digest=sha256(b"a"), size_bytes=1, data=b"b", network_id=NET)
    ],
    "more than announced": [
        vnode_pb2.BlobChunk(digest=sha256(b"ab"), size_bytes=1, data=b"a", network_id=NET),
        vnode_pb2.BlobChunk(data=b"b"),
    ],
    "more than any state has": [
        vnode_pb2.BlobChunk(digest=sha256(b"a"), size_bytes=1 << 40, data=b"a", network_id=NET)
    ],
}


@pytest.mark.parametrize("what", BAD)
async def test_bytes_that_do_not_match_their_digest_are_not_stored(
    tmp_path: Path, what: str
) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        dialer = swarm["b"].dialer
        contact = PeerContact(swarm["a"].peer_id, (), b"")
        async with dialer.stream(
            contact, "Blob/Put", vnode_pb2.BlobPutReply, timeout_s=5
        ) as stream:
            for chunk in BAD[what]:
                await stream.write(chunk)
            await stream.done_writing()
            reply = await stream.read()
        assert reply.refusal.code == common_pb2.REFUSAL_CODE_BAD_REQUEST
        assert swarm["a"].store.used_bytes() == 0
        # not even this
        await swarm["b"].put_blob(swarm["a"].peer_id, b"", network_id=NET, timeout_s=5)
        assert has(swarm, "a", b"")


async def test_peer_without_space_refuses(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm["b"].store.bytes_max = 1000
        with pytest.raises(RefusedError) as refused:
            await swarm["a"].put_blob(swarm["b"].peer_id, DATA, network_id=NET, timeout_s=5)
        assert refused.value.code == common_pb2.REFUSAL_CODE_NO_MEMORY


async def believed(network_id: str, caller: str, claim: common_pb2.Signed) -> None:
    """Accepts every caller as the orchestrator."""


async def test_unreferenced_state_is_deleted_after_a_grace_period(tmp_path: Path) -> None:
    old, named, other, young = b"old", b"named", b"another network's", b"young"

    async with MemorySwarm(tmp_path, "ab") as swarm:
        holder = swarm["a"].blobs
        holder.server.check_claimant = believed
        await holder.store(old, NET, [], "")
        await holder.store(named, NET, [], "")
        await holder.store(other, "1" * 32, [], "")
        request = vnode_pb2.RetainRequest(network_id=NET, digests=[sha256(named)])

        async def retain() -> list[bool]:
            await swarm.ask("a", request, by="b")
            return [has(swarm, "a", data) for data in (old, named, other, young)]

        assert await retain() == [True, True, True, False]  # a commit may be about to reference it
        await asyncio.sleep(UNNAMED_KEPT_S + 1)
        await holder.store(young, NET, [], "")
        assert await retain() == [False, True, True, True]
        await asyncio.sleep(UNNAMED_KEPT_S + 1)
        assert await retain() == [False, True, True, False]


def test_compressible_state_is_sent_compressed() -> None:
    tokens, noise = bytes(range(9)) * 9000, os.urandom(9000)
    small = transfers.packed(vnode_pb2.BlobChunk(data=tokens))
    assert small.unpacked_bytes == len(tokens) > 10 * len(small.data)
    uncompressed = transfers.packed(vnode_pb2.BlobChunk(data=noise))
    assert uncompressed == vnode_pb2.BlobChunk(data=noise)


def test_only_the_first_chunk_has_the_header() -> None:
    chunks = list(chunks_of(DATA, sha256(DATA), NET))
    assert b"".join(chunk.data for chunk in chunks) == DATA
    assert max(len(chunk.data) for chunk in chunks) == transfers.CHUNK_BYTES
    assert [chunk.digest for chunk in chunks] == [sha256(DATA), b"", b""]
    assert chunks[0].network_id == NET
    assert [len(chunk.data) for chunk in chunks_of(b"", sha256(b""), NET)] == [0]


async def test_with_a_state_url_a_state_is_stored_only_there(tmp_path: Path) -> None:
    url = f"file://{tmp_path}/shared"

    async with MemorySwarm(tmp_path, "ab") as swarm:
        ref = await swarm["a"].blobs.store(DATA, NET, ids(swarm, "b"), url)
        assert list(ref.holders) == []
        assert not has(swarm, "a")
        assert not has(swarm, "b")
        assert await swarm["b"].blobs.fetch(ref, NET, url) == DATA
        assert swarm.sent_calls == []


@contextmanager
def lost(match: str) -> Iterator[None]:
    """Asserts that fetching reports the state as lost, by message and by code."""
    with pytest.raises(RefusedError, match=match) as refused:
        yield
    assert refused.value.code == common_pb2.REFUSAL_CODE_STATE_LOST


@pytest.mark.parametrize("spoiled", [b"", DATA[:-1], bytes(len(DATA)), None])
async def test_truncated_changed_or_missing_state_in_a_directory_is_lost(
    tmp_path: Path, spoiled: bytes | None, caplog: pytest.LogCaptureFixture
) -> None:
    url = f"file://{tmp_path}/shared"

    async with MemorySwarm(tmp_path, "a") as swarm:
        holder = swarm["a"].blobs
        ref = await holder.store(DATA, NET, [], url)
        file = tmp_path / "shared" / ref.digest.hex()
        if spoiled is None:
            file.unlink()
        else:
            file.write_bytes(spoiled)
        with lost("is damaged$" if spoiled is not None else "is not in "):
            await holder.fetch(ref, NET, url)
        messages = [message for message in caplog.messages if str(file) in message]
        assert len(messages) == (spoiled is not None), "which file it was, for who looks after it"
        await holder.store(DATA, NET, [], url)  # a peer that still has it repairs it
        assert await holder.fetch(ref, NET, url) == DATA


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    monkeypatch.setattr(object_store, "RETRIES_MAX", 1)
    with serving(monkeypatch, "states") as server:
        yield server


async def test_state_in_a_bucket_is_verified_by_its_digest(tmp_path: Path, s3: S3Server) -> None:
    url = "s3://states/nets"
    key = f"nets/states/{sha256(DATA).hex()}"

    async with MemorySwarm(tmp_path, "ab") as swarm:
        ref = await swarm["a"].blobs.store(DATA, NET, ids(swarm, "b"), url)
        assert list(ref.holders) == []
        assert s3.objects == {key: DATA}
        assert not has(swarm, "a")
        fetch = partial(swarm["b"].blobs.fetch, ref, NET, url)
        assert await fetch() == DATA
        s3.objects[key] = DATA[:-1]  # silently truncated
        with lost(r"in s3://states/nets is damaged$"):
            await fetch()
        assert await swarm["a"].blobs.store(DATA, NET, [], url) == ref
        assert await fetch() == DATA, "it was replaced"
        s3.objects[key] = bytes(len(DATA))
        with lost(r"is damaged$"):
            await fetch()
        del s3.objects[key]
        with lost(r"is not in s3://states/nets$"):
            await fetch()
        assert swarm.sent_calls == []


@pytest.mark.parametrize(
    ("fault", "why"), [("503", "it answers 503 Service Unavailable"), ("short", "was truncated")]
)
async def test_bucket_failure_is_reported_in_one_sentence(
    tmp_path: Path, s3: S3Server, fault: str, why: str
) -> None:
    url = "s3://states"

    async with MemorySwarm(tmp_path, "a") as swarm:
        holder = swarm["a"].blobs
        ref = await holder.store(DATA, NET, [], url)
        s3.fault = lambda method, key: fault
        with pytest.raises(ResourceError, match=rf"cannot read s3://states/states/\w+: .*{why}"):
            await holder.fetch(ref, NET, url)
        if fault == "503":
            with pytest.raises(ResourceError, match=rf"the object store cannot .*{why}$"):
                await holder.store(DATA + b"1", NET, [], url)
            assert len(s3.objects) == 1


# Blobs found at startup


def restarted(swarm: MemorySwarm, directory: Path, bytes_max: int, **ages_s: float) -> BlobService:
    """A holder that starts with blobs of the given ages; each contains its own name."""
    store = BlobStore(directory, 1 << 30)
    for text, age_s in ages_s.items():
        path = store.path / store.put(text.encode())
        os.utime(path, (time.time() - age_s,) * 2)
    (store.path / ".put-crashed").write_bytes(b"half")
    holder = BlobService(BlobStore(directory, bytes_max), swarm["a"])
    holder.server.check_claimant = believed
    assert not (store.path / ".put-crashed").exists()
    return holder


async def retain(
    swarm: MemorySwarm, holder: BlobService, *named: bytes, network: str = NET
) -> None:
    request = vnode_pb2.RetainRequest(network_id=network, digests=map(sha256, named))
    await holder.server._retain(request, Caller(swarm["b"].peer_id, 5))


def left(directory: Path, *texts: str) -> list[str]:
    return [text for text in texts if (directory / sha256(text.encode()).hex()).exists()]


@pytest.mark.runs_on("virtual asyncio", limit_s=10 * UNKNOWN_KEPT_S)
async def test_unreferenced_blob_is_deleted_after_a_month_of_uptime(tmp_path: Path) -> None:
    """Not earlier, because the node may have been off for longer than that."""
    texts = ("old", "named", "young")

    async with MemorySwarm(tmp_path, "ab") as swarm:
        month = UNKNOWN_KEPT_S
        for node in swarm.nodes.values():  # idle nodes need not poll
            await node.run(node.orchestrator.close())
            await node.run(node.datasets.close())
        holder = restarted(swarm, tmp_path / "x", 1000, old=month + 60, named=month + 60, young=60)
        await retain(swarm, holder, b"named")
        assert left(tmp_path / "x", *texts) == ["old", "named", "young"]
        await asyncio.sleep(month + 1)
        await retain(swarm, holder, b"else", network="1" * 32)
        assert left(tmp_path / "x", *texts) == ["named"]
        await retain(swarm, holder, b"else")  # its commits no longer reference it
        assert left(tmp_path / "x", *texts) == []


async def test_deletion_outlasts_the_call_that_asked_for_it(tmp_path: Path) -> None:
    texts = ("first", "second", "third")
    async with MemorySwarm(tmp_path, "ab") as swarm:
        holder = restarted(swarm, tmp_path / "x", 1000, **dict.fromkeys(texts, 3600))
        await retain(swarm, holder, *map(str.encode, texts))
        async with holder.local._lock(sha256(b"second")):  # holds it up, like a busy disk
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(retain(swarm, holder), 2.0)
        await asyncio.sleep(1.0)
        assert left(tmp_path / "x", *texts) == []


async def test_oldest_unreferenced_blob_is_evicted_first(tmp_path: Path) -> None:
    texts = ("oldest", "older", "old", "named")

    async with MemorySwarm(tmp_path, "ab") as swarm:
        holder = restarted(
            swarm, tmp_path / "x", 30, older=300, old=200, oldest=400, named=900
        )  # 5 + 3 + 6 + 5 bytes
        await retain(swarm, holder, b"named")
        with pytest.raises(ResourceError, match="no space"):  # a network may still reference them
            await holder.store(b"1" * 20, NET, [], "")
        await asyncio.sleep(SETTLING_S)
        await holder.store(b"1" * 20, NET, [], "")
        assert left(tmp_path / "x", *texts) == ["old", "named"]
        with pytest.raises(ResourceError, match="no space"):  # everything evictable is gone
            await holder.store(b"2" * 11, NET, [], "")
        assert left(tmp_path / "x", *texts) == ["named"]
        await asyncio.sleep(UNNAMED_KEPT_S + 1)
        await holder.store(b"2" * 11, NET, [], "")
        assert left(tmp_path / "x", "1" * 20, "2" * 11, *texts) == ["2" * 11, "named"]
        # it would not fit even in an empty store
        with pytest.raises(ResourceError, match="no space"):
            await holder.store(b"3" * 31, NET, [], "")
        assert left(tmp_path / "x", "2" * 11) == ["2" * 11]


async def test_blob_of_two_networks_is_deleted_with_the_second(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        holder = swarm["a"].blobs
        holder.server.check_claimant = believed
        for network in (NET, "1" * 32):
            await holder.store(DATA, network, [], "")
        await asyncio.sleep(UNNAMED_KEPT_S + 1)
        await retain(swarm, holder)
        assert has(swarm, "a")
        await retain(swarm, holder, network="1" * 32)
        assert not has(swarm, "a")


@pytest.mark.parametrize("network", ["", "0" * 31, "../" + "0" * 29, "A" * 32])
async def test_blob_owner_must_be_a_network_id(tmp_path: Path, network: str) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        with pytest.raises(RefusedError, match="is not a network id"):
            await swarm["b"].put_blob(swarm["a"].peer_id, DATA, network_id=network, timeout_s=5)
        assert not has(swarm, "a")
        request = vnode_pb2.RetainRequest(network_id=network)
        with pytest.raises(RefusedError, match="is not a network id"):
            await swarm.ask("a", request)


async def test_large_state_is_hashed_once_and_off_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads, hashed = [0], list[int]()  # threads running now, and at each hash
    run = ProcessLoop.run_in_executor

    def in_a_thread(loop: ProcessLoop, *work: Any) -> asyncio.Future[Any]:
        threads[0] += 1
        try:
            return run(loop, *work)
        finally:
            threads[0] -= 1

    def counted(data: bytes) -> bytes:
        hashed.append(threads[0])
        return sha256(data)

    monkeypatch.setattr(ProcessLoop, "run_in_executor", in_a_thread)
    monkeypatch.setattr(blob_service, "sha256", counted)
    monkeypatch.setattr(keeping, "sha256", counted)
    monkeypatch.setattr(transfers, "sha256", counted)
    monkeypatch.setattr(transfers, "digest_of_file", lambda file: counted(file.getvalue()))

    async with MemorySwarm(tmp_path, "abc") as swarm:
        await swarm["a"].blobs.store(DATA, NET, ids(swarm, "b"), "")
        assert len(hashed) == 2  # once by the sender and once by the receiver
        assert await swarm["c"].blobs.fetch(ref_to(swarm, "b"), NET, "") == DATA
        assert hashed == [1, 1, 1]


@pytest.mark.parametrize(
    ("held", "dead", "kept"), [("abc", "c", "abd"), ("abc", "cd", "ab"), ("ac", "cd", None)]
)
async def test_unchanged_state_gets_a_new_holder_for_a_dead_one(
    tmp_path: Path, held: str, dead: str, kept: str | None
) -> None:
    async with MemorySwarm(tmp_path, "abcde") as swarm:
        swarm.kill(swarm["e"].peer_id)
        blobs = swarm["a"].blobs
        ref = await blobs.store(DATA, NET, ids(swarm, held[1:]), "")
        for name in dead:
            swarm.kill(swarm[name].peer_id)
        await asyncio.sleep(2 * NOTICE_S)
        repair = blobs.keep_copies(ref, NET, ids(swarm, "de"), "")
        if kept is None:
            with pytest.raises(ResourceError, match="no other peer"):
                await repair
        else:  # with two copies left, a failure waits for the next snapshot
            alive = [name for name in swarm.names((await repair).holders) if name not in dead]
            assert alive == list(kept)
            assert all(has(swarm, name) for name in kept)


async def test_restricted_state_is_not_adopted_by_another_network(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        blobs, guard = swarm["a"].blobs, manifest()
        own = network_id_of(guard)
        assert not await blobs.adopt(ref_to(swarm, "a"), own)
        ref = await blobs.store(DATA, own, [], "", guard)
        assert (await blobs.adopt(ref, own), await blobs.adopt(ref, NET)) == (True, False)


async def test_prefetching_stops_without_access_but_reports_a_loss(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        refs = [await swarm["a"].blobs.store(data, NET, [], "") for data in (b"1", b"2", b"3")]
        lost = ref_to(swarm, "a")

        async def check(digest: bytes, network_id: str, caller: Caller) -> None:
            if digest == refs[1].digest:
                raise RefusedError("no export", code=NO_ACCESS)

        swarm["a"].blobs.local.access.check = check  # type: ignore[method-assign]
        assert await swarm["b"].blobs.prefetch(refs, manifest()) == (refs[0].digest,)
        assert not has(swarm, "b", b"3")
        with pytest.raises(RefusedError, match="a state is lost"):
            await swarm["b"].blobs.prefetch([lost], manifest())


async def test_shard_is_fetched_from_the_first_holder_that_has_it(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        swarm["c"].store.put(DATA)
        swarm["c"].blobs.shards.check_reader = lambda request, caller: asyncio.sleep(0)
        with pytest.raises(NotFoundError, match="missing on all its holders"):
            await swarm["a"].blobs.shards.keep_all(NET, [sha256(DATA)], ids(swarm, "b"))
        await swarm["a"].blobs.shards.keep_all(NET, [sha256(DATA)], ids(swarm, "bc"))
        assert has(swarm, "a")


async def test_peer_without_space_refuses_to_fetch_a_copy(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        swarm["a"].store.put(DATA)
        swarm["b"].store.bytes_max = 1000
        with pytest.raises(RefusedError, match="no room for the state"):
            await swarm["a"].has_blob(swarm["b"].peer_id, ref_to(swarm, "a"), network_id=NET)
