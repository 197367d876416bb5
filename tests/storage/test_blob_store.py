"""Blobs on disk: atomic writes, a quota, and verification on read."""

from __future__ import annotations

import errno
import hashlib
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from p2pnet.errors import MalformedError, NotFoundError, ResourceError, UsageError
from p2pnet.storage.blob_store import BlobStore, NoRoomError, open_state


@pytest.fixture
def store(tmp_path: Path) -> BlobStore:
    return BlobStore(tmp_path / "a" / "blobs", bytes_max=1000)


def test_put_then_get(store: BlobStore) -> None:
    digest = store.put(b"state")
    assert digest == hashlib.sha256(b"state").hexdigest()
    assert store.get(digest) == b"state"
    assert store.has(digest)
    assert store.put(b"state") == digest
    assert os.listdir(store.path) == [digest]
    store.drop(digest)
    store.drop(digest)
    assert not store.has(digest)
    with pytest.raises(NotFoundError):
        store.get(digest)


def test_a_second_process_sees_it(store: BlobStore) -> None:
    digest = store.put(b"state")
    assert BlobStore(store.path, 1000).get(digest) == b"state"


@pytest.mark.parametrize("spoiled", [b"", b"stat", b"statE", b"state+"])
def test_corrupted_blob_is_deleted(store: BlobStore, spoiled: bytes) -> None:
    digest = store.put(b"state")
    (store.path / digest).write_bytes(spoiled)
    with pytest.raises(NotFoundError, match="damaged"):
        store.get(digest)
    assert not store.has(digest)
    (store.path / digest).write_bytes(spoiled)
    store.put(b"state")  # repairs it
    assert store.get(digest) == b"state"


def test_quota_is_enforced(store: BlobStore) -> None:
    first = store.put(b"a" * 600)
    with pytest.raises(ResourceError, match="no space for a state of 401 B"):
        store.put(b"b" * 401)
    store.put(b"a" * 600)  # already stored
    store.put(b"c" * 400)
    assert store.used_bytes() == 1000
    store.drop(first)
    store.put(b"b" * 401)


@pytest.mark.medium
def test_large_directory_is_not_recounted_for_each_put(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = BlobStore(tmp_path, 100_000)
    counts = []
    count = store.used_bytes
    monkeypatch.setattr(store, "used_bytes", lambda: counts.append(1) or count())
    for n in range(1000):
        store.put(n.to_bytes(2, "big") * 50)
    assert len(counts) < 100
    with pytest.raises(ResourceError, match="no space"):
        store.put(b"one more")


def test_concurrent_puts_do_not_exceed_the_quota(store: BlobStore) -> None:
    def put(number: int) -> bool:
        try:
            store.put(bytes([number]) * 300)
        except ResourceError:
            return False
        return True

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(put, range(16))) == 3
    assert store.used_bytes() == 900


def test_a_full_disk_leaves_nothing_behind(
    store: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(handle: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", full)
        with pytest.raises(ResourceError, match="No space left"):
            store.put(b"state")
    assert os.listdir(store.path) == []
    store.put(b"state")


def test_tidy_deletes_partial_files(store: BlobStore) -> None:
    keep = store.put(b"keep")
    (store.path / ".put-crashed").write_bytes(b"half")
    (store.path / "notes.txt").write_bytes(b"somebody's")
    store.tidy()
    assert sorted(os.listdir(store.path)) == sorted([keep, "notes.txt"])


def test_write_times_are_reported(store: BlobStore) -> None:
    one, other = store.put(b"one"), store.put(b"other")
    (store.path / "notes.txt").write_bytes(b"somebody's")
    os.utime(store.path / one, (1000.0, 1000.0))
    written = store.written_at()
    assert sorted(written) == sorted([one, other])
    assert written[one] == 1000.0
    assert written[other] > 1000.0


def test_given_digest_is_not_recomputed(store: BlobStore, monkeypatch: pytest.MonkeyPatch) -> None:
    digest = hashlib.sha256(b"state").hexdigest()
    with monkeypatch.context() as patched:
        patched.setattr(hashlib, "sha256", lambda data: pytest.fail("hashed"))
        assert store.put(b"state", digest) == digest
    assert store.get(digest) == b"state"


def test_no_room_error_is_raised_only_if_eviction_could_help(
    store: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.put(b"a" * 600)
    with pytest.raises(NoRoomError):
        store.put(b"b" * 600)
    with pytest.raises(ResourceError) as never:
        store.put(b"b" * 1001)
    assert not isinstance(never.value, NoRoomError)
    for number, mends in ((errno.ENOSPC, True), (errno.EDQUOT, True), (errno.EIO, False)):

        def fail(handle: int, number: int = number) -> None:
            raise OSError(number, os.strerror(number))

        with monkeypatch.context() as patched:
            patched.setattr(os, "fsync", fail)
            with pytest.raises(ResourceError) as failed:
                store.put(b"c")
        assert isinstance(failed.value, NoRoomError) == mends


@pytest.mark.parametrize(
    "digest", ["", "..", "../" + "a" * 61, "A" * 64, "a" * 63, "a" * 64 + "\n"]
)
def test_digest_cannot_be_a_path(store: BlobStore, digest: str) -> None:
    for use in (store.get, store.has, store.drop):
        with pytest.raises(MalformedError):
            use(digest)


def test_unusable_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ResourceError, match="cannot store states"):
        BlobStore(tmp_path / "file" / "blobs", 1)


def test_state_urls(tmp_path: Path) -> None:
    store = open_state(f"file://{tmp_path}/a%20b", 100)
    assert isinstance(store, BlobStore)
    assert store.path == tmp_path / "a b"
    for url in ("/srv", "file://", "file:///", "file://elsewhere/srv", ""):
        with pytest.raises(UsageError, match="file:///srv"):
            open_state(url, 100)
