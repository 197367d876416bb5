"""The asyncio loop of one process on a simulated machine, in the world's time.

A process's tasks run whenever something happens to it, and no longer than its machine
does: what a paused one has to do waits, and what a killed one had to do is forgotten.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, TypeVar

from p2pnet.features.sim.environment.machine import Machine, Phase

T = TypeVar("T")

_ROUNDS_MAX = 20
# Between the machine's clock and the world's a nanosecond may be lost, and who then finds its
# deadline not yet over would wait for it again and again, while no time passes.
_LATE_S = 1e-6


class ProcessLoop:
    """What tasks need of a loop, and no threads, sockets or signals.

    Attributes:
        machine: whose process it is.
        errors: what nobody caught.
    """

    def __init__(self, machine: Machine, errors: list[str]) -> None:
        self.machine = machine
        self.errors = errors
        self._loop: Any = self  # as asyncio's types want it
        self._ready: deque[asyncio.Handle] = deque()
        self._turning = False
        self._awaited = False  # a turn is on the world's list
        self._over = False
        machine.on_end.append(self.end)

    @property
    def alive(self) -> bool:
        """Whether the process is."""
        return not self._over

    def enter(self, action: Callable[..., object], *arguments: Any) -> None:
        """Does something in this process, and at once all that follows from it."""
        if self._turning:
            action(*arguments)
            return
        if not self.alive:
            return
        outer = asyncio._get_running_loop()
        self._turning = True
        asyncio._set_running_loop(self._loop)
        try:
            action(*arguments)
            ready, machine = self._ready, self.machine
            while ready and machine.phase is Phase.UP and not self._over:
                handle = ready.popleft()
                if not handle.cancelled():
                    handle._run()
        finally:
            asyncio._set_running_loop(outer)
            self._turning = False
        if self._over:
            self._bury()
        elif self._ready:
            self._wake()  # it was paused

    def end(self) -> None:
        """The process is no more.

        Its tasks are cancelled, so that none is left to be ended whenever memory is tidied.
        They can reach nobody any more, and nobody hears of it.
        """
        if not self._over:
            self._over = True
            self.machine.on_end.remove(self.end)
            if not self._turning:
                self._bury()

    def _bury(self) -> None:
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self._loop)
        self._turning = True
        try:
            for _ in range(_ROUNDS_MAX):
                tasks = asyncio.all_tasks(self._loop)
                if not tasks:
                    break
                for task in tasks:
                    task.cancel()
                while self._ready:
                    handle = self._ready.popleft()
                    if not handle.cancelled():
                        handle._run()
        finally:
            self._turning = False
            asyncio._set_running_loop(outer)

    def _wake(self) -> None:
        if not self._awaited:
            self._awaited = True
            self.machine.after(0.0, self._turn)

    def _turn(self) -> None:
        self._awaited = False
        self.enter(_nothing)

    # What asyncio asks for

    def time(self) -> float:
        """The machine's clock."""
        return self.machine.now

    def get_debug(self) -> bool:
        """No."""
        return False

    def is_running(self) -> bool:
        """Within a turn."""
        return self._turning

    def is_closed(self) -> bool:
        """No: a process that is over does nothing any more, and raises nothing."""
        return False

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """See `asyncio`."""
        handle = asyncio.Handle(callback, args, self._loop, context)
        if self.alive or self._turning:
            self._ready.append(handle)
            if not self._turning:
                self._wake()
        return handle

    call_soon_threadsafe = call_soon  # there is one thread

    def call_later(
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """See `asyncio`."""
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        """See `asyncio`."""
        handle = asyncio.TimerHandle(when, callback, args, self._loop, context)
        if self.alive:
            self.machine.after(max(0.0, when - self.time()) + _LATE_S, self._ring, handle)
        return handle

    def _ring(self, handle: asyncio.TimerHandle) -> None:
        if not handle.cancelled():
            self.enter(handle._run)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def create_future(self) -> asyncio.Future[Any]:
        """See `asyncio`."""
        return asyncio.Future(loop=self._loop)

    def create_task(
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> asyncio.Task[T]:
        """See `asyncio`."""
        task: asyncio.Task[T] = asyncio.Task(
            coro, loop=self._loop, name=name or "", context=context
        )
        return task

    def run_in_executor(
        self, executor: object, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """At once: there is no thread."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """An error that nobody caught; a killed process has none."""
        if self.alive:
            error = context.get("exception")
            self.errors.append(f"{context['message']}: {type(error).__name__}: {error}")


def current() -> ProcessLoop | None:
    """That of the process that does something now, if one does."""
    loop: Any = asyncio._get_running_loop()
    return loop if isinstance(loop, ProcessLoop) else None


def running() -> ProcessLoop:
    """The same, where there must be one."""
    loop = current()
    assert loop is not None, "no simulated process runs"
    return loop


def _nothing() -> None: ...
