"""Runs the client's coroutines on its own thread for a blocking or trio program, and calls back.

gRPC needs asyncio, so such a program's client has an event loop in a background thread.
"""

from __future__ import annotations

import asyncio
import queue
import threading
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Mapping,
)
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import Any, TypeVar, TypeVarTuple, Unpack

from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.client.callbacks import Callback, FunctionCallback
from p2pnet.errors import CancelledByUs, UsageError
from p2pnet.platforms.processes import next_of
from p2pnet.training.program import PROGRAM, Program

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

CANCEL_S = 10.0  # for a cancelled coroutine to clean up
CLIENT_CLOSED = "the client was closed"

EXHAUSTED: Any = object()  # what `next` returns at the end


class BasePortal(Program, ABC):
    """One call of a program to the client, during which the client can call the program."""

    def __init__(self, thread: AsyncioThread) -> None:
        self._thread = thread
        self._started: Future[None] = Future()

    def _start(
        self, coro_fn: Callable[[], Awaitable[T]], on_end: Callable[[], object]
    ) -> Future[T]:
        """Starts the call on the client's thread. `on_end` runs there, after it has cleaned up."""

        async def run() -> T:
            if not self._started.set_running_or_notify_cancel():
                raise asyncio.CancelledError
            PROGRAM.set(self)
            try:
                return await coro_fn()
            finally:
                on_end()

        return self._thread.submit(run)

    def _cancel(self, future: Future[T]) -> bool:
        """Cancels the call. Returns whether it was running, so that `on_end` will follow."""
        has_started = not self._started.cancel()
        return future.cancel() and has_started

    @abstractmethod
    def _post(self, function: Callable[[], Any], result: Future[Any]) -> None:
        """Has the program call `function`, and set `result`."""

    async def call(self, function: Callable[[Unpack[Ts]], T], *args: *Ts) -> T:
        """From the event loop, runs `function(*args)` in the program's thread."""
        result: Future[T] = Future()
        result.set_running_or_notify_cancel()  # so that it accepts a result that nobody awaits
        self._post(partial(function, *args), result)
        return await asyncio.wrap_future(result)

    async def iterate(
        self, items: Callable[[], Iterable[T] | AsyncIterable[T]]
    ) -> AsyncIterator[T]:
        """Iterates over `items()` in the program's thread."""

        def start() -> Callable[[], Any]:
            if isinstance(found := items(), AsyncIterable):
                return self._async_next(aiter(found))
            return partial(next, iter(found), EXHAUSTED)

        next_item = await self.call(start)
        while (item := await self.call(next_item)) is not EXHAUSTED:
            yield item

    def _async_next(self, items: AsyncIterator[T]) -> Callable[[], Any]:
        return partial(anext, items, EXHAUSTED)

    def forward_callbacks(self, options: dict[str, Any]) -> list[Callback]:
        """Makes the callbacks in `train`'s options run in the program's thread.

        Returns those whose `on_end` the program must call, since a cancelled call forwards nothing.
        """
        callbacks = list(options.pop("callbacks", ()))
        functions = FunctionCallback(options.pop("on_step", None), options.pop("on_epoch", None))
        options["callbacks"] = [PortalCallback(self, each) for each in (functions, *callbacks)]
        return callbacks


def fail_call(result: Future[Any], error: Exception) -> None:
    """Passes on the error of a program's function."""
    if isinstance(error, StopIteration):  # which asyncio refuses; wrapped as in PEP 479
        problem = RuntimeError("a callback raised StopIteration")
        problem.__cause__, error = error, problem
    result.set_exception(error)


class Portal(BasePortal):
    """For a blocking program."""

    def __init__(self, thread: AsyncioThread) -> None:
        super().__init__(thread)
        self._work: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None]
        self._work = queue.SimpleQueue()

    def run(self, coro_fn: Callable[[Unpack[Ts]], Coroutine[Any, Any, T]], *args: *Ts) -> T:
        """Runs `coro_fn(*args)` and serves its callbacks until it ends. Ctrl-C cancels it.

        Raises:
            CancelledByUs: the client was closed in the meantime.
        """
        ended = threading.Event()
        future = self._start(partial(coro_fn, *args), ended.set)
        future.add_done_callback(lambda _: self._work.put(None))
        try:
            while (work := next_of(self._work)) is not None:
                function, result = work
                try:
                    result.set_result(function())
                except Exception as error:
                    fail_call(result, error)
            return future.result()
        except CancelledError:
            raise CancelledByUs(CLIENT_CLOSED) from None
        except BaseException:
            if self._cancel(future):
                ended.wait(CANCEL_S)
            raise

    def _post(self, function: Callable[[], Any], result: Future[Any]) -> None:
        self._work.put((function, result))

    def _async_next(self, items: AsyncIterator[T]) -> Callable[[], Any]:
        raise UsageError("these batches are async: use p2pnet.AsyncClient")

    async def run_blocking(self, work: Callable[[], T]) -> T:
        return await self.call(work)


class PortalCallback(Callback):
    """Forwards events to a program's callback, in the program's thread."""

    def __init__(self, portal: BasePortal, callback: Callback) -> None:
        self._portal, self._callback = portal, callback

    def on_begin(self, steps: int | None, done: int) -> object:
        return self._portal.call(self._callback.on_begin, steps, done)

    def on_step(self, step: int, loss: float) -> object:
        self._callback.steps_done = self.steps_done
        return self._portal.call(self._callback.on_step, step, loss)

    def on_progress(self, done: float, tokens: float) -> object:
        return self._portal.call(self._callback.on_progress, done, tokens)

    def on_estimate(self, seconds_left: float | None) -> object:
        return self._portal.call(self._callback.on_estimate, seconds_left)

    def on_rollouts(self, row: Mapping[str, Any]) -> object:
        return self._portal.call(self._callback.on_rollouts, row)

    def on_validation(self, score: Mapping[str, Any]) -> object:
        return self._portal.call(self._callback.on_validation, score)

    def on_epoch(self, row: dict[str, Any]) -> object:
        return self._portal.call(self._callback.on_epoch, row)
