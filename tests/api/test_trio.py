"""Calls from trio to code that needs asyncio: callbacks, streams and cancellation."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from typing import Any

import pytest
import trio

import p2pnet
from p2pnet.api.trio_portal import also_for_trio
from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.client.callbacks import Callback, run_callbacks
from p2pnet.errors import CancelledByUs, LocalError, UsageError
from p2pnet.training.program import PROGRAM

pytestmark = pytest.mark.runs_on("trio")


@also_for_trio()
class Worker:
    """Stands for a client."""

    def __init__(self, thread: AsyncioThread) -> None:
        self._thread, self.cleaned_up = thread, False

    async def hang(self, progress: Any) -> None:
        try:
            progress()
            await asyncio.Event().wait()
        finally:
            await asyncio.to_thread(setattr, self, "cleaned_up", True)

    async def count(self, progress: Any = None) -> AsyncGenerator[int, None]:
        try:
            yield 1
            await self.hang(progress)
        finally:
            self.cleaned_up = True

    async def train(self, batches: Any, callbacks: Any) -> None:
        async for batch in PROGRAM.get().iterate(lambda: batches):
            await run_callbacks(each.on_step(batch, 0.0) for each in callbacks)


@pytest.fixture
def worker() -> Iterator[Worker]:
    with AsyncioThread() as thread:
        yield Worker(thread)


async def test_a_cancelled_call_has_cleaned_up_when_its_scope_ends(worker: Worker) -> None:
    with trio.CancelScope() as scope:
        await worker.hang(progress=scope.cancel)
    assert scope.cancelled_caught
    assert worker.cleaned_up


@pytest.mark.runs_on("virtual trio")
async def test_a_call_that_has_not_started_is_cancelled_at_once(worker: Worker) -> None:
    may_continue = threading.Event()

    async def block_the_loop() -> None:
        may_continue.wait()

    worker._thread.start_soon(block_the_loop)
    began = trio.current_time()
    with trio.move_on_after(1):
        await worker.hang(progress=pytest.fail)
    may_continue.set()
    assert trio.current_time() == began + 1


@pytest.mark.parametrize("by", ["break", "cancellation"])
async def test_a_stream_is_closed(worker: Worker, by: str) -> None:
    with trio.CancelScope() as scope:
        async with aclosing(worker.count(progress=scope.cancel)) as numbers:
            async for _ in numbers:
                if by == "break":
                    break
    assert scope.cancelled_caught == (by == "cancellation")
    assert worker.cleaned_up


async def test_batches_and_callbacks_may_await_trio_and_raise(worker: Worker) -> None:
    seen: list[object] = []

    class Noting(Callback):
        async def on_step(self, step: int, loss: float) -> None:
            await trio.lowlevel.checkpoint()
            seen.append((step, threading.current_thread()))
            if step == 2:
                raise ZeroDivisionError

        async def on_end(self) -> None:
            await trio.lowlevel.checkpoint()
            seen.append("end")

    sender, batches = trio.open_memory_channel[int](2)
    sender.send_nowait(1)
    sender.send_nowait(2)
    with pytest.raises(ZeroDivisionError):
        await worker.train(batches, callbacks=[Noting()])
    assert seen == [(1, threading.current_thread()), (2, threading.current_thread()), "end"]


async def test_closing_the_client_ends_its_calls(worker: Worker) -> None:
    started = trio.Event()

    async def close() -> None:
        await started.wait()
        await trio.to_thread.run_sync(worker._thread.stop)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(close)
        with pytest.raises(CancelledByUs):
            await worker.hang(progress=started.set)


async def test_a_client_that_cannot_open_leaves_no_thread(tmp_path: Any) -> None:
    client, before = p2pnet.AsyncClient(data_dir=tmp_path), set(threading.enumerate())
    with pytest.raises(UsageError, match="p2pnet join"):
        await client.open()
    assert not [each for each in set(threading.enumerate()) - before if "p2pnet" in each.name]
    with pytest.raises(LocalError, match="not open"):
        await client.members()
