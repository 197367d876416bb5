"""Calls between the node's two event loops: trio for libp2p, asyncio for gRPC.

grpc.aio needs asyncio and py-libp2p needs trio, so gRPC has a thread with its own loop. Clients
without a trio side use only that thread.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from typing import Any, Self, TypeVar, TypeVarTuple, Unpack

import trio

from p2pnet.errors import CancelledByUs, LocalError, ResourceError
from p2pnet.platforms.processes import result_of

logger = logging.getLogger(__name__)

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

CROSSINGS_MAX = 4096  # concurrent calls into trio; more are refused
BRIDGE_READY_S = 10.0

_STOPPING = "this node is shutting down"


class AsyncioThread:
    """One thread with its own asyncio loop.

    `start` and `stop` it, or use it in a `with`. Exceptions of tasks that nobody awaits
    are logged.
    """

    def __init__(self, name: str = "p2pnet-grpc") -> None:
        self._thread = threading.Thread(target=self._main, name=name, daemon=True)
        self._lock = threading.Lock()  # orders `submit` before or after `stop`
        self._ready: Future[None] = Future()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop = asyncio.Event()

    def start(self) -> None:
        """Starts the loop, and waits until it runs."""
        self._thread.start()
        self._ready.result(BRIDGE_READY_S)

    def stop(self, timeout_s: float = BRIDGE_READY_S) -> None:
        """Cancels all tasks, waits for them, and ends the thread.

        Their callers get CancelledByUs. A second call does nothing.

        Raises:
            LocalError: a task did not end within `timeout_s`.
        """
        with self._lock:
            loop, self._loop = self._loop, None
        if loop is None:
            return
        loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(timeout_s)
        if self._thread.is_alive():
            raise LocalError(f"a task did not end within {timeout_s:.0f} s of its cancellation")

    def submit(
        self, coro_fn: Callable[[Unpack[Ts]], Coroutine[Any, Any, T]], *args: *Ts
    ) -> Future[T]:
        """Starts `coro_fn(*args)` on the loop. Thread-safe.

        Cancelling the future cancels the task.

        Raises:
            CancelledByUs: the thread is stopped, or was never started.
        """
        return self._spawn(coro_fn(*args))

    def start_soon(
        self, coro_fn: Callable[[Unpack[Ts]], Coroutine[Any, Any, object]], *args: *Ts
    ) -> None:
        """Like `submit`, but fire-and-forget: a failure is logged."""
        self.submit(coro_fn, *args).add_done_callback(_log_failure)

    def run(self, coro: Coroutine[Any, Any, T], timeout_s: float | None) -> T:
        """Runs a coroutine and blocks until it is done. Not for the loop's own thread.

        Raises:
            TimeoutError: not done within `timeout_s`; it is cancelled.
            CancelledByUs: the thread is stopped, or stops meanwhile.
        """
        future = self._spawn(coro)
        try:
            return result_of(future, timeout_s)
        except concurrent.futures.CancelledError:
            raise CancelledByUs(_STOPPING) from None
        finally:
            future.cancel()  # no effect if it is done

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()

    def _spawn(self, coro: Coroutine[Any, Any, T]) -> Future[T]:
        with self._lock:
            if self._loop is not None:
                return asyncio.run_coroutine_threadsafe(coro, self._loop)
        coro.close()
        raise CancelledByUs(_STOPPING)

    def _main(self) -> None:
        asyncio.run(self._until_stopped())  # also cancels remaining tasks

    async def _until_stopped(self) -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(_log)
        self._loop = loop
        self._ready.set_result(None)
        await self._stop.wait()


def _log_failure(future: Future[object]) -> None:
    if not future.cancelled() and (error := future.exception()) is not None:
        logger.error("a background task failed", exc_info=error)


def _log(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    logger.error("in gRPC's thread: %s", context["message"], exc_info=context.get("exception"))


class Bridge:
    """Calls from either loop into the other. Created by `open_bridge`."""

    def __init__(self, thread: AsyncioThread, nursery: trio.Nursery) -> None:
        self.thread = thread
        self._nursery = nursery
        self._token = trio.lowlevel.current_trio_token()
        self._calls = 0  # used only on the trio thread, like `_closed`
        self._closed = False

    async def to_trio(
        self,
        async_fn: Callable[[Unpack[Ts]], Awaitable[T]],
        *args: *Ts,
        timeout_s: float,
    ) -> T:
        """From asyncio: awaits `async_fn(*args)` on the trio side.

        Cancelling the caller cancels the trio task.

        Raises:
            TimeoutError: not done within `timeout_s`, even if the trio side hangs.
            ResourceError: too many such calls at once.
            CancelledByUs: the bridge is closed, or closes meanwhile.
        """
        future = Future[T]()
        scope = trio.CancelScope()
        try:
            self._token.run_sync_soon(self._start, lambda: async_fn(*args), future, scope)
        except trio.RunFinishedError:
            raise CancelledByUs(_STOPPING) from None
        try:
            async with asyncio.timeout(timeout_s):
                return await asyncio.wrap_future(future)
        except (TimeoutError, asyncio.CancelledError):
            with suppress(trio.RunFinishedError):  # the task ended with trio's loop
                self._token.run_sync_soon(scope.cancel)
            raise

    async def to_asyncio(
        self,
        coro_fn: Callable[[Unpack[Ts]], Coroutine[Any, Any, T]],
        *args: *Ts,
        timeout_s: float,
    ) -> T:
        """From trio: awaits `coro_fn(*args)` on the asyncio side.

        Cancelling the caller cancels the asyncio task.

        Raises:
            TimeoutError: not done within `timeout_s`.
            CancelledByUs: the bridge is closed, or closes meanwhile.
        """
        done = trio.Event()

        def wake(_: Future[T]) -> None:
            with suppress(trio.RunFinishedError):  # nobody is waiting any more
                self._token.run_sync_soon(done.set)

        future = self.thread.submit(coro_fn, *args)
        try:
            future.add_done_callback(wake)
            with trio.move_on_after(timeout_s):
                await done.wait()
            if not future.done():
                raise TimeoutError(f"not done within {timeout_s:g} s")
            return future.result()
        except concurrent.futures.CancelledError:
            raise CancelledByUs(_STOPPING) from None
        finally:
            future.cancel()  # no effect if it is done

    def _start(
        self, call: Callable[[], Awaitable[T]], future: Future[T], scope: trio.CancelScope
    ) -> None:
        # Runs in trio's main loop, where an exception would end the whole program.
        if not future.set_running_or_notify_cancel():
            return  # the caller has given up
        if self._closed:
            future.set_exception(CancelledByUs(_STOPPING))
        elif self._calls >= CROSSINGS_MAX:
            future.set_exception(
                ResourceError(f"busy: {self._calls} calls are already in progress")
            )
        else:
            self._calls += 1
            self._nursery.start_soon(self._run, call, future, scope)

    async def _run(
        self, call: Callable[[], Awaitable[T]], future: Future[T], scope: trio.CancelScope
    ) -> None:
        try:
            with scope:
                future.set_result(await call())
        except Exception as error:
            future.set_exception(error)
        finally:
            self._calls -= 1
            if not future.done():
                future.set_exception(CancelledByUs(_STOPPING))

    def _close(self) -> None:
        self._closed = True
        self._nursery.cancel_scope.cancel()


@asynccontextmanager
async def open_bridge() -> AsyncIterator[Bridge]:
    """On trio: starts the asyncio thread and connects the two loops.

    At the end, calls in progress in either direction are cancelled, and their callers get
    CancelledByUs.
    """
    thread = AsyncioThread()
    thread.start()
    try:
        async with trio.open_nursery() as nursery:
            bridge = Bridge(thread, nursery)
            try:
                yield bridge
            finally:
                bridge._close()
    finally:
        with trio.CancelScope(shield=True):  # `stop` has its own deadline
            await trio.to_thread.run_sync(thread.stop)
