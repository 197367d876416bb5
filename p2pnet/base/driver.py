"""Runs a sans-I/O core on the asyncio loop: `Driver`, and the tasks and timer that shells need.

A shell creates a `Driver` from its core and a function that executes one effect. It feeds the
driver events, including the results of effects. The driver sends the core a `Tick` at each of its
deadlines.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Generic, TypeVar

from p2pnet.base.core import Core, Tick
from p2pnet.base.tasks import cancel_all

logger = logging.getLogger(__name__)


class TaskSet:
    """Keeps references to running tasks, and cancels the rest on `close`.

    A task's error goes to `on_error`; by default it is logged, under the name `what`.
    """

    def __init__(
        self, what: str = "", *, on_error: Callable[[BaseException], None] | None = None
    ) -> None:
        self._on_error = on_error or partial(_log_failure, what)
        # ordered, so that closing is deterministic
        self._tasks: dict[asyncio.Task[None], None] = {}

    @property
    def running(self) -> int:
        """The number of tasks that have not ended."""
        return len(self._tasks)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Starts a coroutine as a task."""
        task = asyncio.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    async def close(self) -> None:
        """Cancels running tasks, and waits for them to end."""
        await cancel_all(self._tasks)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_error(error)


def _log_failure(what: str, error: BaseException) -> None:
    logger.error("%s: a task failed", what, exc_info=error)


class Alarm:
    """One timer for many deadlines, since a timer per deadline would cost more than the work.

    Calls `ring` at the earliest deadline; `ring` returns the next one, or infinity. Deadlines need
    not be cancelled, at the price of spurious calls. Use it only on its event loop.
    """

    def __init__(self, ring: Callable[[], float]) -> None:
        self._ring = ring
        self._at = math.inf
        self._timer: asyncio.TimerHandle | None = None

    def by(self, when: float) -> None:
        """Adds a deadline, in the loop's time."""
        if when < self._at:
            self.stop()
            self._at = when
            self._timer = asyncio.get_running_loop().call_at(when, self._on_timer)

    def stop(self) -> None:
        """Cancels the timer until another deadline is added."""
        if self._timer is not None:
            self._timer.cancel()
        self._at, self._timer = math.inf, None

    def _on_timer(self) -> None:
        self._at, self._timer = math.inf, None
        self.by(self._ring())


def loop_time() -> float:
    """The running loop's clock."""
    return asyncio.get_running_loop().time()


EventT = TypeVar("EventT")
EffectT = TypeVar("EffectT")
AnswerT = TypeVar("AnswerT")

TICK_MIN_S = 0.001  # keeps a core with a past deadline from spinning the loop


class Driver(Generic[EventT, EffectT, AnswerT]):
    """Feeds events to a core, executes its effects, and sends it ticks at its deadlines.

    Args:
        carry_out: executes one effect without blocking, spawning a task for slow work. It may
            feed further events.
        now: the core's clock, in seconds; by default the running loop's.
        handled: called after the effects of each event have been executed.
    """

    def __init__(
        self,
        core: Core[EventT | Tick, EffectT],
        carry_out: Callable[[EffectT], None],
        now: Callable[[], float] = loop_time,
        handled: Callable[[], None] = lambda: None,
    ) -> None:
        self._core = core
        self._carry_out = carry_out
        self._now = now
        self._handled = handled
        self._alarm = Alarm(self._ring)
        self._numbers = itertools.count(1)
        self._answers: dict[int, asyncio.Future[AnswerT]] = {}
        self._closed = False

    def feed(self, event: EventT | Tick) -> None:
        """Passes an event to the core and executes the effects. Does nothing after `close`."""
        if self._closed:
            return
        try:
            for effect in self._core.handle(event, self._now()):
                self._carry_out(effect)
            self._handled()
        finally:
            self._alarm.by(self._next())

    async def ask(self, make: Callable[[int], EventT]) -> AnswerT:
        """Feeds the event that `make` builds from a new request id, and awaits that id's `answer`.

        Raises the exception passed to `answer`, or CancelledError if the driver is closed.
        """
        number = next(self._numbers)
        answer: asyncio.Future[AnswerT] = asyncio.get_running_loop().create_future()
        self._answers[number] = answer
        if self._closed:
            answer.cancel()
        try:
            self.feed(make(number))
            return await answer
        finally:
            del self._answers[number]

    def answer(self, number: int, result: AnswerT | Exception) -> None:
        """Completes an `ask`. Does nothing if its caller was cancelled."""
        answer = self._answers.get(number)
        if answer is None or answer.done():
            return
        if isinstance(result, Exception):
            answer.set_exception(result)
        else:
            answer.set_result(result)

    @property
    def asking(self) -> int:
        """The number of pending `ask` calls."""
        return len(self._answers)

    def close(self) -> None:
        """Stops the timer and cancels the pending `ask` calls."""
        self._closed = True
        self._alarm.stop()
        for answer in self._answers.values():
            answer.cancel()

    def _ring(self) -> float:
        deadline = self._core.deadline()
        if deadline is not None and deadline <= self._now():
            self.feed(Tick())
        return self._next()

    def _next(self) -> float:
        """The core's next deadline, in the loop's time."""
        deadline = self._core.deadline()
        if deadline is None or self._closed:
            return math.inf
        return loop_time() + max(TICK_MIN_S, deadline - self._now())
