"""Reports long waits to the user, with their reason.

Code that may wait for a peer, a store or a server does so inside `waiting`, or keeps a `Wait`.
Reports go to this module's logger at level INFO, which the command line shows on standard error.
A web page gets those of its own request with `reported_to`.
"""

from __future__ import annotations

import asyncio
import logging
import re
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from p2pnet.base import clock
from p2pnet.base.core import keep_latest

logger = logging.getLogger(__name__)

REPORT_AFTER_S = 5.0  # without progress
REPEAT_AFTER_S = 60.0  # for the same report, ignoring numbers in it
_REMEMBERED_MAX = 64
_NUMBER = re.compile(r"\b\d[\d.]*")


class Reporter:
    """Passes reports to `say`, suppressing recent duplicates. Thread-safe."""

    def __init__(self, say: Callable[[str], object]) -> None:
        self._say = say
        self._reported_at: dict[str, float] = {}
        self._lock = threading.Lock()

    def report(self, text: str) -> None:
        """Emits a report, unless it was emitted recently."""
        key, now = _NUMBER.sub("", text), clock.now()
        with self._lock:
            if key in self._reported_at and 0 <= now - self._reported_at[key] < REPEAT_AFTER_S:
                return
            keep_latest(self._reported_at, key, now, _REMEMBERED_MAX)
        self._say(text)


_LOGGED = Reporter(logger.info)
_LISTENER: ContextVar[Callable[[str], object] | None] = ContextVar("wait listener", default=None)


@contextmanager
def reported_to(listener: Callable[[str], object]) -> Iterator[None]:
    """Also gives `listener` every report from this block and its tasks, at any log level."""
    token = _LISTENER.set(listener)
    try:
        yield
    finally:
        _LISTENER.reset(token)


def tell_listener(text: str) -> None:
    """Passes a report to the listener of `reported_to`, if there is one."""
    if listener := _LISTENER.get():
        listener(text)


def announce(text: str) -> None:
    """Reports at once what some long work is doing."""
    logger.info("%s", text)
    tell_listener(text)


def report(what: str, why: str, since: float) -> None:
    """Reports a long wait that its caller times, such as one across several downloads."""
    if clock.now() >= since + REPORT_AFTER_S:
        text = f"waiting for {what}: {why}"
        tell_listener(text)
        if logger.isEnabledFor(logging.INFO):
            _LOGGED.report(text)


class WorkCount:
    """Reports now and then how many parts of some long work are done."""

    def __init__(self, what: str, total: int) -> None:
        self._what, self._total, self._done = what, total, 0
        self._reported_at = clock.now()

    def advance(self) -> None:
        """Counts a part as done."""
        self._done += 1
        if clock.now() >= self._reported_at + REPORT_AFTER_S:
            self._reported_at = clock.now()
            announce(f"{self._what}: {self._done} of {self._total}")


class Wait:
    """A wait that is reported while it makes no progress. Use it on one event loop or thread.

    Args:
        what: completes the phrase "waiting for".
        say: receives the reports instead of the logger.
        explain: computes `why` when a report is due; only on an event loop.

    Attributes:
        why: the current reason; may be empty.
    """

    def __init__(
        self,
        what: str,
        say: Callable[[str], object] | None = None,
        explain: Callable[[], Awaitable[str]] | None = None,
    ) -> None:
        self.why = ""
        self._what = what
        self._explain = explain
        self._reporter = _LOGGED if say is None else Reporter(say)
        self._listener = _LISTENER.get()  # the watching thread has another context
        self._is_enabled = bool(say or self._listener) or logger.isEnabledFor(logging.INFO)
        self._due = 0.0
        self._stop: Callable[[], object] | None = None

    def restart(self) -> None:
        """Starts the timer, or resets it after progress."""
        if not self._is_enabled:
            return
        self._due = clock.now() + REPORT_AFTER_S
        if self._stop is not None:
            return
        try:
            self._stop = asyncio.get_running_loop().create_task(self._watch_on_loop()).cancel
        except RuntimeError:  # no loop runs in this thread, which is about to block
            stopped = threading.Event()
            threading.Thread(target=self._watch_in_thread, args=(stopped,), daemon=True).start()
            self._stop = stopped.set

    def end(self) -> None:
        """Stops reporting until the next `restart`."""
        stop, self._stop = self._stop, None
        if stop is not None:
            stop()

    async def _watch_on_loop(self) -> None:
        while True:
            due = self._due
            await asyncio.sleep(due - clock.now())
            if self._explain is not None and due == self._due:
                self.why = await self._explain()
            self._report_if(due)

    def _watch_in_thread(self, stopped: threading.Event) -> None:
        while not stopped.wait((due := self._due) - clock.now()):
            self._report_if(due)

    def _report_if(self, due: float) -> None:
        """Reports the wait, unless there was progress since `due` was set."""
        if due == self._due:
            self._due = clock.now() + REPORT_AFTER_S
            text = f"waiting for {self._what}{self.why and ': '}{self.why}"
            self._reporter.report(text)
            if self._listener:
                self._listener(text)


@contextmanager
def waiting(what: str, say: Callable[[str], object] | None = None) -> Iterator[Wait]:
    """A `Wait` that lasts as long as the block."""
    wait = Wait(what, say)
    wait.restart()
    try:
        yield wait
    finally:
        wait.end()
