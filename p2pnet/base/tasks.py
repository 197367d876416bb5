"""Helpers that run or cancel several coroutines at once, or run long work in a thread."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Protocol, TypeVar

from p2pnet.errors import RemoteError
from p2pnet.v1 import Asks, ReplyT

T = TypeVar("T")

ASKED_AT_ONCE = 16

_CANCELLED: ContextVar[threading.Event | None] = ContextVar("cancelled", default=None)


async def all_of(work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Runs coroutines concurrently. If one fails, cancels the others and raises its error."""
    if len(each := list(work)) == 1:  # the usual case, without another task
        return [await each[0]]
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one) for one in each]
        return [task.result() for task in tasks]
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def for_each(items: Iterable[T], work: Callable[[T], Awaitable[None]], at_once: int) -> None:
    """Calls `work` for the items in order, `at_once` at a time. Fails like `all_of`."""
    waiting = iter(items)

    async def worker() -> None:
        for item in waiting:
            await work(item)

    await all_of(worker() for _ in range(at_once))


async def in_order(work: Iterable[Coroutine[Any, Any, T]], at_once: int) -> AsyncGenerator[T, None]:
    """Yields the results of coroutines in order, and runs up to `at_once` of the next ones."""
    pending = deque[asyncio.Task[T]]()
    try:
        for one in work:
            pending.append(asyncio.create_task(one))
            if len(pending) == at_once:
                yield await pending.popleft()
        while pending:
            yield await pending.popleft()
    finally:
        await cancel_all(pending)


async def ask_each(keys: Iterable[str], ask: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    """Calls `ask` for each key with bounded concurrency; omits keys that raise RemoteError."""
    slots = asyncio.Semaphore(ASKED_AT_ONCE)
    found: dict[str, T] = {}

    async def ask_one(key: str) -> None:
        async with slots:
            with suppress(RemoteError):
                found[key] = await ask(key)

    asked = list(keys)
    await asyncio.gather(*map(ask_one, asked))
    return {key: found[key] for key in asked if key in found}


class Calls(Protocol):
    """A node or a client."""

    async def call(self, peer_id: str, request: Asks[ReplyT], *, timeout_s: float) -> ReplyT:
        """Calls a peer; raises RemoteError."""


async def call_each(
    caller: Calls, peers: Iterable[str], request: Asks[ReplyT], timeout_s: float
) -> dict[str, ReplyT]:
    """Sends a request to several peers concurrently; returns the replies of those that answer."""
    return await ask_each(peers, lambda peer: caller.call(peer, request, timeout_s=timeout_s))


async def cancel_all(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancels tasks and waits for them to end, ignoring their errors."""
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def wait_until_set(event: asyncio.Event, timeout_s: float) -> bool:
    """Waits for an event; returns False if the time ran out first."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    return False


def fail(future: asyncio.Future[Any], error: Exception) -> None:
    """Fails a future unless it is done. asyncio does not log the error if nobody awaits it."""
    if not future.done():
        future.set_exception(error)
        future.exception()


async def cancellable(work: Callable[..., T], *args: Any) -> T:
    """Like `asyncio.to_thread`, but if the call is cancelled, so is `work` at `check_cancelled`.

    Otherwise Ctrl-C would wait for the work to end.
    """
    cancelled = threading.Event()

    def run() -> T:
        _CANCELLED.set(cancelled)  # in the thread's copy of the context
        return work(*args)

    try:
        return await asyncio.to_thread(run)
    finally:
        cancelled.set()


def check_cancelled() -> None:
    """Raises CancelledError if this code runs for a `cancellable` call that has been cancelled."""
    if (cancelled := _CANCELLED.get()) is not None and cancelled.is_set():
        raise asyncio.CancelledError
