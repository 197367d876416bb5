"""Which logs stay open between reads."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from p2pnet.errors import UnreachableError
from p2pnet.log import cache
from p2pnet.log.cache import LogCache
from p2pnet.log.history import History
from p2pnet.log.network_log import Log
from p2pnet.v1 import common_pb2
from p2pnet.vnode.hosting.tenancy_events import ReadLog
from p2pnet.vnode.hosting.tenancy_shell import READ_LOG_S, Logs

pytestmark = pytest.mark.runs_on("virtual asyncio")

MANIFEST = common_pb2.Signed()
IDS = [digit * 32 for digit in "0123456789"]


class FakeLog(Log):
    """A log in which each read finds `step` more entries of 10 bytes."""

    def __init__(self, network_id: str, hints: Sequence[str]) -> None:
        super().__init__(network_id)
        self.network_id, self.hints = network_id, hints
        self.step, self.fails, self.takes_s = 1, False, 0.0

    async def _sync(self, *, at_least: int = 0) -> None:
        self._known._last += self.step
        self._known.size_bytes += 10 * self.step
        await asyncio.sleep(self.takes_s)
        if self.fails:
            raise UnreachableError("no majority")

    async def append(self, history: History, entry: common_pb2.Signed) -> common_pb2.Signed:
        return entry

    async def close(self) -> None:
        pass


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[FakeLog]:
    logs: list[FakeLog] = []

    def open_log(swarm: Any, network_id: str, manifest: Any, *, log_replicas: Any) -> FakeLog:
        logs.append(FakeLog(network_id, log_replicas))
        return logs[-1]

    monkeypatch.setattr(cache, "open_log", open_log)
    return logs


def new_cache(logs_max: int = cache.CACHED_LOGS_MAX) -> LogCache:
    return LogCache(None, logs_max)  # type: ignore[arg-type]


def cached(logs: LogCache) -> list[str]:
    return [network_id for network_id in IDS if network_id in logs]


async def test_least_recently_used_log_is_evicted(opened: list[FakeLog]) -> None:
    logs = new_cache(3)

    for network_id in (*IDS[:3], IDS[0], IDS[3]):
        await logs.open(network_id, MANIFEST).history()
    assert [log.network_id for log in opened] == IDS[:4], "each is opened once"
    assert cached(logs) == [IDS[0], IDS[2], IDS[3]]
    logs.evict(lambda network_id: network_id != IDS[2])
    assert cached(logs) == [IDS[0], IDS[3]]


async def test_total_size_is_bounded(
    opened: list[FakeLog], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "LOG_CACHE_BYTES_MAX", 25)
    logs = new_cache()

    for network_id in IDS[:3]:
        await logs.open(network_id, MANIFEST).history()
        logs.evict()
    assert cached(logs) == IDS[1:3]
    await logs.open(IDS[2], MANIFEST).history()
    logs.evict()
    assert cached(logs) == [IDS[2]]


async def test_failed_read_resumes_only_if_it_made_progress(opened: list[FakeLog]) -> None:
    logs = new_cache()

    await logs.open(IDS[0], MANIFEST).history()
    opened[0].fails = True
    with pytest.raises(UnreachableError, match="no majority"):
        await logs.open(IDS[0], MANIFEST).history()
    assert cached(logs) == [IDS[0]]
    opened[0].step = 0
    with pytest.raises(UnreachableError, match="no majority"):
        await logs.open(IDS[0], MANIFEST).history()
    assert cached(logs) == []
    await logs.open(IDS[0], MANIFEST, ["new replica"]).history()
    assert [log.hints for log in opened] == [(), ["new replica"]]


async def test_cancelled_read_keeps_the_verified_entries(opened: list[FakeLog]) -> None:
    logs = new_cache()
    log = logs.open(IDS[0], MANIFEST)
    await log.history()
    opened[0].step, opened[0].takes_s = 0, 5.0

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(log.history(), 1.0)
    assert logs.open(IDS[0], MANIFEST, ["a stranger's hint"]) is log


async def test_log_is_not_evicted_during_a_read(opened: list[FakeLog]) -> None:
    logs = new_cache(1)
    slow = logs.open(IDS[0], MANIFEST)
    opened[0].takes_s = 5.0
    reading = asyncio.ensure_future(slow.history())
    await asyncio.sleep(1.0)

    assert logs.has_room_for(IDS[0])
    assert not logs.has_room_for(IDS[1])
    logs.evict(lambda network_id: False)
    assert cached(logs) == [IDS[0]]
    await reading
    assert logs.has_room_for(IDS[1])


async def test_taken_log_leaves_the_cache(opened: list[FakeLog]) -> None:
    logs = new_cache()

    assert logs.open(IDS[0], MANIFEST) is logs.take(IDS[0], MANIFEST)
    assert cached(logs) == []


async def test_read_by_a_host_times_out_and_resumes(opened: list[FakeLog]) -> None:
    logs, wanted = Logs(None), ReadLog(IDS[0], MANIFEST, 1, ())  # type: ignore[arg-type]

    await logs.read(wanted)
    opened[0].takes_s = 2 * READ_LOG_S
    began = asyncio.get_running_loop().time()
    with pytest.raises(UnreachableError, match="and continues"):
        await logs.read(wanted)
    assert asyncio.get_running_loop().time() - began == pytest.approx(READ_LOG_S)
    opened[0].takes_s = 0.0
    await logs.read(wanted)
    assert len(opened) == 1
