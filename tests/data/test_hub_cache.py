"""Downloads from the hub resume, stop at once, and share the cache with other downloads."""

from __future__ import annotations

import asyncio
import hashlib
import queue
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from mock_hub import MockHub
from mock_hub import mock_hub as mock_hub

from p2pnet.base import waits
from p2pnet.base.tasks import cancellable
from p2pnet.data import hub, hub_cache, retries
from p2pnet.errors import UsageError

REPO = hub_cache.Repository("model", "ann/model")
DATA = random.Random(0).randbytes(8192)
HALF = len(DATA) // 2
ETAG = hashlib.sha256(DATA).hexdigest()


@pytest.fixture(autouse=True)
def pushed(mock_hub: MockHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "DOWNLOAD_RETRY_S", 0.001)
    mock_hub.push(REPO.name, {"weights": DATA})


@pytest.fixture
def stalled(mock_hub: MockHub):
    """The link, on which the first download hangs half way."""
    mock_hub.link.breaks = [HALF]
    mock_hub.link.flowing.clear()
    return mock_hub.link


class HalfWay(threading.Event):
    """A progress callback that is set once half of the file has arrived."""

    def __call__(self, done: int, total: int) -> None:
        if (done, total) == (HALF, len(DATA)):
            self.set()


def download(on_progress: hub_cache.OnProgress | None = None) -> bytes:
    listing = hub.list_files(REPO)
    return hub.download(REPO, listing, list(listing.sizes), on_progress)[0].read_bytes()


@pytest.mark.parametrize(
    ("left", "has_ranges", "starts"),
    [
        pytest.param(DATA[:HALF], True, [HALF], id="half"),
        pytest.param(DATA[:HALF], False, [0], id="no ranges"),
        pytest.param(DATA, True, [], id="complete"),
        pytest.param(bytes(HALF), True, [HALF, 0], id="damaged"),
        pytest.param(DATA * 2, True, [0], id="too long"),
    ],
)
def test_what_a_crash_left_is_used_if_it_is_intact(
    mock_hub: MockHub, left: bytes, has_ranges: bool, starts: list[int]
) -> None:
    blobs = REPO.folder / "blobs"
    blobs.mkdir(parents=True)
    (blobs / f"{ETAG}.incomplete").write_bytes(left)
    (blobs / f"{ETAG}.0a1b2c3d.incomplete").write_bytes(b"the library's")
    mock_hub.link.has_ranges = has_ranges
    assert download() == DATA
    assert mock_hub.link.starts == starts
    assert not REPO.partial_bytes()


def test_a_breaking_link_is_tried_as_long_as_there_is_progress(mock_hub: MockHub) -> None:
    mock_hub.link.breaks = [100] * 6 + [0] * 4
    with pytest.raises(UsageError, match="could not be downloaded"):
        download()
    assert download() == DATA
    assert mock_hub.link.starts == [0, 100, 200, 300, 400, 500, *[600] * 5]


def test_cancelling_ends_the_wait_that_a_rate_limit_asks_for(
    mock_hub: MockHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    mock_hub.refusals, is_waiting = [(429, {"Retry-After": "300"}, b"")], threading.Event()
    monkeypatch.setattr(hub, "_warn", lambda *_: is_waiting.set())

    async def interrupt() -> None:
        task = asyncio.create_task(cancellable(download))
        assert await asyncio.to_thread(is_waiting.wait, 30)
        task.cancel()

    asyncio.run(interrupt())  # which waits for its threads
    assert not mock_hub.downloads


def test_a_cancelled_download_stops_on_a_silent_link_and_resumes(stalled) -> None:
    async def interrupt() -> None:
        task = asyncio.create_task(cancellable(download, half_way := HalfWay()))
        assert await asyncio.to_thread(half_way.wait, 30)
        task.cancel()

    asyncio.run(interrupt())  # which waits for its threads, as after Ctrl-C
    assert REPO.partial_bytes() == HALF
    stalled.flowing.set()
    assert download() == DATA
    assert stalled.starts == [0, HALF]


def test_two_downloads_at_once_fetch_each_byte_once(stalled) -> None:
    progress = HalfWay(), HalfWay()
    with ThreadPoolExecutor() as pool:
        results = pool.map(download, progress)
        assert all(half_way.wait(30) for half_way in progress)
        stalled.flowing.set()
        assert list(results) == [DATA, DATA]
    assert stalled.starts == [0, HALF]


def test_a_hanging_download_is_reported_and_not_awaited_for_ever(
    stalled, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: queue.Queue[str] = queue.Queue()
    monkeypatch.setattr(hub, "working", partial(waits.working, say=said.put))
    monkeypatch.setattr(waits, "REPORT_AFTER_S", 0.01)
    monkeypatch.setattr(waits, "REPEAT_AFTER_S", 0.0)
    with ThreadPoolExecutor() as pool:
        first = pool.submit(download)
        while said.get(timeout=30) != "downloading ann/model: 4.0 KiB of 8.0 KiB":
            pass
        monkeypatch.setattr(hub_cache, "LOCK_TIMEOUT_S", 0.0)
        with pytest.raises(UsageError, match="another program is downloading weights"):
            download()
        stalled.flowing.set()
        assert first.result() == DATA


def test_without_symbolic_links_a_file_is_stored_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    monkeypatch.setattr(Path, "symlink_to", refuse)
    assert download() == DATA
    assert not list((REPO.folder / "blobs").iterdir())


def test_a_name_cannot_leave_the_cache(mock_hub: MockHub) -> None:
    mock_hub.push(REPO.name, {"../weights": DATA})
    with pytest.raises(UsageError, match="not a valid name"):
        download()
