"""The asyncio event loop of one process on a simulated machine, in virtual time.

Tasks run whenever an event reaches the process. Callbacks of a paused process are deferred, and
those of a killed process are dropped.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, TypeVar
from weakref import WeakSet

from p2pnet.testing.environment.machine import Phase
from p2pnet.testing.environment.world import Machine

T = TypeVar("T")

_ROUNDS_MAX = 20
# Converting between the machine's clock and virtual time can lose a nanosecond. Timers fire
# slightly late, or a task could wait for the same deadline forever without time advancing.
_LATE_S = 1e-6


class ProcessLoop:
    """The subset of an event loop that tasks need: no threads, sockets or signals.

    Attributes:
        machine: the machine that the process runs on.
        errors: collects uncaught exceptions.
    """

    def __init__(self, machine: Machine, errors: list[str]) -> None:
        self.machine = machine
        self.errors = errors
        self._loop: Any = self  # untyped, to pass for an AbstractEventLoop
        self._ready: deque[asyncio.Handle] = deque()
        self._tasks = WeakSet[asyncio.Task[Any]]()  # `all_tasks` would scan every process's
        self._iterating = False
        self._scheduled = False  # an iteration is already scheduled
        self._ended = False
        machine.on_end.append(self.end)

    @property
    def alive(self) -> bool:
        """Whether the process is still running or paused."""
        return not self._ended

    def enter(self, action: Callable[..., object], *arguments: Any) -> None:
        """Runs an action in this process, then all callbacks that it makes ready."""
        if self._iterating:
            action(*arguments)
            return
        if not self.alive:
            return
        outer = asyncio._get_running_loop()
        self._iterating = True
        asyncio._set_running_loop(self._loop)
        try:
            action(*arguments)
            ready, machine = self._ready, self.machine
            while ready and machine.phase is Phase.UP and not self._ended:
                handle = ready.popleft()
                if not handle.cancelled():
                    handle._run()
        finally:
            asyncio._set_running_loop(outer)
            self._iterating = False
        if self._ended:
            self._cancel_tasks()
        elif self._ready:
            self._wake()  # it was paused

    def end(self) -> None:
        """Ends the process.

        Its tasks are cancelled now, so that the garbage collector does not finalize them at a
        nondeterministic time. They can no longer send messages.
        """
        if not self._ended:
            self._ended = True
            self.machine.on_end.remove(self.end)
            if not self._iterating:
                self._cancel_tasks()

    def _cancel_tasks(self) -> None:
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self._loop)
        self._iterating = True
        try:
            for _ in range(_ROUNDS_MAX):
                tasks = [task for task in self._tasks if not task.done()]
                if not tasks:
                    break
                for task in tasks:
                    task.cancel()
                while self._ready:
                    handle = self._ready.popleft()
                    if not handle.cancelled():
                        handle._run()
        finally:
            self._iterating = False
            asyncio._set_running_loop(outer)

    def _wake(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self.machine.after(0.0, self._iterate)

    def _iterate(self) -> None:
        self._scheduled = False
        self.enter(lambda: None)  # runs the ready callbacks

    # The asyncio event loop interface

    def time(self) -> float:
        """The machine's monotonic clock."""
        return self.machine.now

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        """Whether callbacks are being run right now."""
        return self._iterating

    def is_closed(self) -> bool:
        """Always False: an ended process ignores calls instead of raising."""
        return False

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self._loop, context)
        if self.alive or self._iterating:
            self._ready.append(handle)
            if not self._iterating:
                self._wake()
        return handle

    call_soon_threadsafe = call_soon  # the simulator is single-threaded

    def call_later(
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self._loop, context)
        if self.alive:
            self.machine.after(max(0.0, when - self.time()) + _LATE_S, self._fire_timer, handle)
        return handle

    def _fire_timer(self, handle: asyncio.TimerHandle) -> None:
        if not handle.cancelled():
            self.enter(handle._run)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._loop)

    def create_task(
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        task = asyncio.Task(coro, loop=self._loop, name=name or "", context=context)
        self._tasks.add(task)
        return task

    def run_in_executor(
        self, executor: object, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Runs the function inline."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Records an uncaught exception, unless the process has ended."""
        if self.alive:
            error = context.get("exception")
            self.errors.append(f"{context['message']}: {type(error).__name__}: {error}")


def current() -> ProcessLoop | None:
    """The loop of the simulated process that is running now, or None."""
    loop: Any = asyncio._get_running_loop()
    return loop if isinstance(loop, ProcessLoop) else None


def running() -> ProcessLoop:
    """Like `current`, but asserts that a process is running."""
    loop = current()
    assert loop is not None, "no simulated process runs"
    return loop
