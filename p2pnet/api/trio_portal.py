"""Lets trio programs use `AsyncClient` and `AsyncNetwork`, whose code needs asyncio."""

from __future__ import annotations

import asyncio
import inspect
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import aclosing, suppress
from functools import partial, wraps
from typing import Any, TypeVar

import trio

from p2pnet.api.portal import CANCEL_S, CLIENT_CLOSED, EXHAUSTED, BasePortal, fail_call
from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.client.callbacks import run_callbacks
from p2pnet.errors import CancelledByUs, LocalError

T = TypeVar("T")
Class = TypeVar("Class", bound=type)

# The options whose functions the client calls without awaiting them, and those that it awaits.
_PLAIN_FUNCTIONS = ("compare", "downloaded", "on_finish", "on_notice", "progress", "stored")
_TRAINING_CALLBACKS = ("callbacks", "on_epoch", "on_step")


def in_asyncio() -> bool:
    """Whether this code runs in an asyncio task, as opposed to a trio task."""
    try:
        return asyncio.current_task() is not None
    except RuntimeError:
        return False


class TrioPortal(BasePortal):
    """For a trio program. Its callbacks run in the task that made the call."""

    def __init__(self, thread: AsyncioThread) -> None:
        super().__init__(thread)
        self._token = trio.lowlevel.current_trio_token()
        self._sender, self._work = trio.open_memory_channel[Any](math.inf)  # one call at a time

    async def run(self, coro_fn: Callable[[], Awaitable[T]]) -> T:
        """Runs `coro_fn()` and serves its callbacks until it ends.

        If the trio task is cancelled, so is the coroutine, and this returns when it has cleaned up.

        Raises:
            CancelledByUs: the client was closed in the meantime.
        """
        await trio.lowlevel.checkpoint()
        ended = trio.Event()
        future = self._start(coro_fn, partial(self._in_trio, ended.set))
        future.add_done_callback(lambda _: self._in_trio(self._sender.send_nowait, None))
        try:
            while (work := await self._work.receive()) is not None:
                await _serve(*work)
            return future.result()
        except CancelledError:
            raise CancelledByUs(CLIENT_CLOSED) from None
        except BaseException:
            if self._cancel(future):
                with trio.CancelScope(deadline=trio.current_time() + CANCEL_S, shield=True):
                    await ended.wait()
            raise

    def _post(self, function: Callable[[], Any], result: Future[Any]) -> None:
        self._in_trio(self._sender.send_nowait, (function, result))

    def _in_trio(self, function: Callable[..., object], *args: Any) -> None:
        with suppress(trio.RunFinishedError):  # nobody is waiting any more
            self._token.run_sync_soon(function, *args)

    def forward_functions(self, options: dict[str, Any]) -> None:
        """Makes the plain functions among a method's options run in trio's thread."""
        for name in _PLAIN_FUNCTIONS:
            if callable(function := options.get(name)):
                options[name] = partial(trio.from_thread.run_sync, function, trio_token=self._token)


async def _serve(function: Callable[[], Any], result: Future[Any]) -> None:
    try:
        value = function()
        result.set_result(await value if isinstance(value, Awaitable) else value)
    except Exception as error:
        fail_call(result, error)


async def stop_after(thread: AsyncioThread, close: Callable[[], Awaitable[None]]) -> None:
    """Runs `close` on a thread and then ends that, even if the trio task has been cancelled."""
    with trio.CancelScope(shield=True):  # both have their own deadlines
        try:
            await TrioPortal(thread).run(close)
        finally:
            await trio.to_thread.run_sync(thread.stop)


def _portal_of(owner: Any) -> TrioPortal:
    if owner._thread is None:
        raise LocalError("this client is not open in this event loop: use `async with` there")
    return TrioPortal(owner._thread)


def _coroutine_for_trio(method: Callable[..., Coroutine[Any, Any, T]]) -> Callable[..., Any]:
    @wraps(method)
    async def call(self: Any, /, *args: Any, **options: Any) -> T:
        if in_asyncio():
            return await method(self, *args, **options)
        portal = _portal_of(self)
        portal.forward_functions(options)
        is_training = any(name in options for name in _TRAINING_CALLBACKS)
        callbacks = portal.forward_callbacks(options) if is_training else []
        try:
            return await portal.run(partial(method, self, *args, **options))
        finally:
            with trio.CancelScope(deadline=trio.current_time() + CANCEL_S, shield=True):
                await run_callbacks(callback.on_end() for callback in callbacks)

    return call


def _generator_for_trio(method: Callable[..., AsyncGenerator[T, None]]) -> Callable[..., Any]:
    @wraps(method)
    async def call(self: Any, /, *args: Any, **options: Any) -> AsyncGenerator[T, None]:
        if in_asyncio():
            async with aclosing(method(self, *args, **options)) as items:
                async for item in items:
                    yield item
            return
        _portal_of(self).forward_functions(options)
        thread, items = self._thread, method(self, *args, **options)
        try:
            while (
                item := await TrioPortal(thread).run(partial(anext, items, EXHAUSTED))
            ) is not EXHAUSTED:
                yield item
        finally:
            with (
                trio.CancelScope(deadline=trio.current_time() + CANCEL_S, shield=True),
                suppress(CancelledByUs),  # a client that was closed first has closed `items` too
            ):
                await TrioPortal(thread).run(items.aclose)

    return call


def also_for_trio(*, without: tuple[str, ...] = ()) -> Callable[[Class], Class]:
    """Makes a class's public async methods, also inherited ones, work in a trio task.

    They then run on the `AsyncioThread` in the object's `_thread`.
    """

    def decorate(cls: Class) -> Class:
        for name, method in inspect.getmembers(cls, inspect.isfunction):
            if name in without or (name.startswith("_") and name != "__call__"):
                continue
            if inspect.iscoroutinefunction(method):
                setattr(cls, name, _coroutine_for_trio(method))
            elif inspect.isasyncgenfunction(method):
                setattr(cls, name, _generator_for_trio(method))
        return cls

    return decorate
