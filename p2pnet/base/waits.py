"""Reports waits that take long, with their reason.

Whatever may wait for a peer, a store or a server does so within `waiting`, or keeps a `Wait`.
Reports go to this module's logger at level INFO, which the command line shows on standard error.
"""

from __future__ import annotations

import asyncio
import logging
import re
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from p2pnet.base import clock
from p2pnet.base.core import keep_latest

logger = logging.getLogger(__name__)

REPORT_AFTER_S = 5.0  # without progress
REPEAT_AFTER_S = 60.0  # the same report, whatever numbers it has
_REMEMBERED_MAX = 64
_NUMBER = re.compile(r"\b\d[\d.]*")


class Reporter:
    """Passes reports to `say`, without those that it has had lately. Thread-safe."""

    def __init__(self, say: Callable[[str], object]) -> None:
        self._say = say
        self._said_at: dict[str, float] = {}
        self._lock = threading.Lock()

    def report(self, text: str) -> None:
        """Says it, unless it is no news."""
        key, now = _NUMBER.sub("", text), clock.now()
        with self._lock:
            if key in self._said_at and 0 <= now - self._said_at[key] < REPEAT_AFTER_S:
                return
            keep_latest(self._said_at, key, now, _REMEMBERED_MAX)
        self._say(text)


_LOGGED = Reporter(logger.info)


class Wait:
    """A wait that is reported while it makes no progress. Use it on one event loop, or one thread.

    Args:
        what: completes "waiting for".
        say: gets the reports, instead of the logger.
        explain: finds out `why` when a report is due; only on an event loop.

    Attributes:
        why: the present reason; may be empty.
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
        self._is_heard = say is not None or logger.isEnabledFor(logging.INFO)
        self._due = 0.0
        self._stop: Callable[[], object] | None = None

    def restart(self) -> None:
        """It begins, or has made progress: the time counts from now."""
        if not self._is_heard:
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
        """Nothing is waited for, until `restart`."""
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
        """Reports it, unless there was progress since `due` was set."""
        if due == self._due:
            self._due = clock.now() + REPORT_AFTER_S
            self._reporter.report(f"waiting for {self._what}{self.why and ': '}{self.why}")


@contextmanager
def waiting(what: str, say: Callable[[str], object] | None = None) -> Iterator[Wait]:
    """A `Wait` that lasts as long as the block."""
    wait = Wait(what, say)
    wait.restart()
    try:
        yield wait
    finally:
        wait.end()
