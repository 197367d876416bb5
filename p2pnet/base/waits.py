"""Reports long waits to the user, with their reason, and long work.

Code that may wait for a peer, a store or a server does so inside `waiting`, or keeps a `Wait`.
Reports go to this module's logger at level INFO, which the command line shows on standard error.
What takes long even when all is well runs inside `working`, and appears in the status line instead.
A web page gets those of its own request with `reported_to`.
"""

from __future__ import annotations

import asyncio
import logging
import re
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar

from p2pnet.base import clock
from p2pnet.base.core import keep_latest
from p2pnet.base.current_work import StatusLine, WorkStatus, doing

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
    """Reports long work that its caller times, such as a series of downloads."""
    if clock.now() >= since + REPORT_AFTER_S:
        text = f"{what}: {why}"
        tell_listener(text)
        if logger.isEnabledFor(logging.INFO):
            _LOGGED.report(text)


class Wait:
    """A wait that is reported while it makes no progress. Use it on one event loop or thread.

    Args:
        what: completes the phrase "waiting for".
        say: receives the reports instead of the logger.
        explain: computes `why` when a report is due; only on an event loop.

    Attributes:
        why: the current reason; may be empty.
        share: how much is done, from 0 to 1, if that is known.
    """

    def __init__(
        self,
        what: str,
        say: Callable[[str], object] | None = None,
        explain: Callable[[], Awaitable[str]] | None = None,
    ) -> None:
        self.why = ""
        self.share: float | None = None
        self._what = what
        self._explain = explain
        self._reporter = _LOGGED if say is None else Reporter(say)
        self._listener = _LISTENER.get()  # the watching thread has another context
        self._is_enabled = bool(say or self._listener) or logger.isEnabledFor(logging.INFO)
        self._since = self._due = 0.0
        self._watching: ExitStack | None = None

    def work_text(self) -> str:
        """Describes the ordinary work that this waits for; "" if something may be wrong."""
        return ""

    def restart(self) -> None:
        """Starts the timer, or resets it after progress."""
        if not self._is_enabled:
            return
        self._since = clock.now()
        self._due = self._since + REPORT_AFTER_S
        if self._watching is not None:
            return
        self._watching = watching = ExitStack()
        if StatusLine.is_on:
            watching.enter_context(doing(self._status))
        try:
            watching.callback(asyncio.get_running_loop().create_task(self._watch_on_loop()).cancel)
        except RuntimeError:  # no loop runs in this thread, which is about to block
            stopped = threading.Event()
            threading.Thread(target=self._watch_in_thread, args=(stopped,), daemon=True).start()
            watching.callback(stopped.set)

    def end(self) -> None:
        """Stops reporting until the next `restart`."""
        watching, self._watching = self._watching, None
        if watching is not None:
            watching.close()

    def _status(self) -> WorkStatus:
        if self._is_worth_showing(REPORT_AFTER_S):
            return WorkStatus(self.work_text(), self.share)
        return WorkStatus()

    def _is_worth_showing(self, after_s: float) -> bool:
        return self.share is not None or clock.now() >= self._since + after_s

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
        if due != self._due:
            return
        self._due = clock.now() + REPORT_AFTER_S
        work = self.work_text()
        text = work or f"waiting for {self._what}{self.why and ': '}{self.why}"
        if not work or (not StatusLine.is_on and self._is_worth_showing(REPEAT_AFTER_S)):
            self._reporter.report(text)
        if self._listener:
            self._listener(text)


class Work(Wait):
    """Ordinary work. Its `what` stands alone, such as "uploading the data"."""

    def work_text(self) -> str:
        return f"{self._what}{self.why and ': '}{self.why}"

    def count(self, done: int, total: int) -> None:
        """Records how many of its parts are done."""
        self.why, self.share = f"{done} of {total}", done / max(1, total)


@contextmanager
def waiting(what: str, say: Callable[[str], object] | None = None) -> Iterator[Wait]:
    """A `Wait` that lasts as long as the block."""
    wait = Wait(what, say)
    wait.restart()
    try:
        yield wait
    finally:
        wait.end()


@contextmanager
def working(what: str, say: Callable[[str], object] | None = None) -> Iterator[Work]:
    """`Work` that lasts as long as the block."""
    work = Work(what, say)
    work.restart()
    try:
        yield work
    finally:
        work.end()
