"""An asyncio loop in its own thread, for gRPC in a node or in a blocking or trio program."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Self, TypeVar, TypeVarTuple, Unpack

from p2pnet.errors import CancelledByUs, LocalError
from p2pnet.platforms.processes import result_of

logger = logging.getLogger(__name__)

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

LOOP_READY_S = 10.0

STOPPING = "this node is shutting down"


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
        self._ready.result(LOOP_READY_S)

    def stop(self, timeout_s: float = LOOP_READY_S) -> None:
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
            raise CancelledByUs(STOPPING) from None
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
        raise CancelledByUs(STOPPING)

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
