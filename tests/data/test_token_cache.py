"""The cache of tokenized data."""

import asyncio
import itertools
import os
import threading

import pytest

from p2pnet.base.owned_files import find_owned_files
from p2pnet.data import token_cache
from p2pnet.data.token_cache import cached
from p2pnet.errors import ResourceError, UsageError


def fill(writer):
    writer.add([1, 2, 3])
    return ["note"]


def never(writer):
    raise AssertionError("it was tokenized twice")


def entry(folder, key, how=fill):
    return asyncio.run(cached(folder, key, 10, how, "data"))


def test_data_is_tokenized_once_unless_its_entry_is_damaged(tmp_path):
    first, again = entry(tmp_path, "a"), entry(tmp_path, "a", never)
    assert (again.notes, again.digest, again.y[0].tolist()) == (["note"], first.digest, [2, 3])
    (path,) = tmp_path.iterdir()
    path.write_bytes(path.read_bytes()[:-3])
    assert entry(tmp_path, "a").digest == first.digest
    assert entry(None, "a").digest == first.digest


def test_second_run_waits_for_the_first(tmp_path, monkeypatch):
    is_writing, is_waiting = threading.Event(), threading.Event()
    lock = token_cache.open_locked

    def watched_lock(path):
        if (file := lock(path)) is None and is_writing.is_set():
            is_waiting.set()
        return file

    def slow(writer):
        is_writing.set()
        assert is_waiting.wait(30)
        return fill(writer)

    async def both():
        first = asyncio.create_task(cached(tmp_path, "a", 10, slow, "data"))
        await asyncio.to_thread(is_writing.wait, 30)
        return await asyncio.gather(first, cached(tmp_path, "a", 10, never, "data"))

    monkeypatch.setattr(token_cache, "open_locked", watched_lock)
    assert [len(found) for found in asyncio.run(both())] == [1, 1]


def test_cancelled_and_failed_runs_leave_nothing(tmp_path):
    is_writing = threading.Event()

    def endless(writer):
        while writer.add([1, 2]):
            is_writing.set()

    def full(writer):
        raise OSError(28, "No space left on device")

    async def cancel():
        task = asyncio.create_task(cached(tmp_path, "a", 10, endless, "data"))
        await asyncio.to_thread(is_writing.wait, 30)
        task.cancel()

    asyncio.run(cancel())  # waits for the thread
    with pytest.raises(ResourceError, match="No space left"):
        entry(tmp_path, "a", full)
    assert not list(tmp_path.iterdir())


def test_leftovers_and_old_entries_are_deleted_while_in_use(tmp_path, monkeypatch):
    monkeypatch.setattr(token_cache, "CACHED_ENTRIES_MAX", 2)
    (tmp_path / "owner").write_bytes(bytes(32))
    folder = tmp_path / "tokens"
    oldest = entry(folder, "a")
    (path,) = folder.iterdir()
    os.utime(path, (1, 1))
    path.with_name(f".{'0' * 64}").write_bytes(b"of a killed run")
    assert len(find_owned_files(tmp_path)) == 3
    entry(folder, "b")
    entry(folder, "c")
    assert len(list(folder.iterdir())) == 2
    assert not path.exists()
    assert oldest.x[0].tolist() == [1, 2]


def test_too_large_a_corpus_is_refused_at_its_start(tmp_path, monkeypatch):
    monkeypatch.setattr(token_cache, "FORECAST_BYTES", 1000)

    def huge(writer):
        for row in itertools.count():
            assert row < 1000
            writer.progress(row * 1e-10)
            writer.add([1, 2])

    with pytest.raises(UsageError, match=r"will take about 37\S* GiB, but a dataset has up to 15"):
        entry(tmp_path, "a", huge)


def test_another_build_of_p2pnet_tokenizes_again(tmp_path, monkeypatch):
    entry(tmp_path, "a")
    monkeypatch.setattr(token_cache, "_build", lambda: "upgraded")
    assert entry(tmp_path, "a", lambda writer: "new").notes == "new"
