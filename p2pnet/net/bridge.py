"""Calls between the node's two event loops: trio for libp2p, asyncio for gRPC.

grpc.aio needs asyncio and py-libp2p needs trio, so gRPC has a thread with its own loop.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar, TypeVarTuple, Unpack

import trio

from p2pnet.base.asyncio_thread import STOPPING, AsyncioThread
from p2pnet.errors import CancelledByUs, ResourceError

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

CROSSINGS_MAX = 4096  # concurrent calls into trio; more are refused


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
            raise CancelledByUs(STOPPING) from None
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
            raise CancelledByUs(STOPPING) from None
        finally:
            future.cancel()  # no effect if it is done

    def _start(
        self, call: Callable[[], Awaitable[T]], future: Future[T], scope: trio.CancelScope
    ) -> None:
        # Runs in trio's main loop, where an exception would end the whole program.
        if not future.set_running_or_notify_cancel():
            return  # the caller has given up
        if self._closed:
            future.set_exception(CancelledByUs(STOPPING))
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
                future.set_exception(CancelledByUs(STOPPING))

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
