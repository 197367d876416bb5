"""A command's status line: after a few seconds without output, it shows `base.current_work`.

A terminal gets one line, with a bar if the work can be measured, which is updated and then erased.
A file or pipe gets new lines, at intervals that double up to a minute.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TextIO

import click

from p2pnet.base.current_work import StatusLine, current_status
from p2pnet.base.text import printable
from p2pnet.base.units import format_duration
from p2pnet.cli.terminal import ForwardingStream, follow_stderr
from p2pnet.platforms.terminal import is_foreground

PROGRESS_SWITCH = "P2PNET_PROGRESS"  # 0 turns these lines off
# The limit is 5 s, which must also cover Python's start, and a thread that wakes up late.
FIRST_OUTPUT_GAP_S, OUTPUT_GAP_S = 2.0, 3.5
LOG_GAP_FIRST_S, LOG_GAP_MAX_S = 5.0, 60.0
WATCHDOG_TICK_S = 0.25
_BAR_COLUMNS = 10


class Watchdog:
    """Passes a command's output on, and fills its pauses. Thread-safe.

    Attributes:
        is_paused: nothing is shown.
    """

    def __init__(self, err: TextIO, what: str, clock: Callable[[], float] = time.monotonic) -> None:
        self.is_paused = False
        self._err, self._what, self._clock = err, what, clock
        self._lock = threading.RLock()  # reentrant, since finalizers may print
        self._began = clock()
        self._due = self._began + FIRST_OUTPUT_GAP_S
        self._log_due, self._log_gap_s = self._due, LOG_GAP_FIRST_S
        self._is_mid_line = False  # as after a prompt or a part of a reply
        self._drawn = ""  # on a terminal

    def write(self, stream: TextIO, text: str) -> None:
        """Writes some of the command's own output."""
        with self._lock:
            self.erase()
            stream.write(text)
            self._due = self._clock() + OUTPUT_GAP_S
            if visible := click.unstyle(text):
                self._is_mid_line = not visible.endswith(("\n", "\r"))

    def restart(self) -> None:
        """Counts the time from now, when the user has entered a line."""
        with self._lock:
            self._began, self._is_mid_line = self._clock(), False
            self._due = self._began + OUTPUT_GAP_S
            self._log_due, self._log_gap_s = self._due, LOG_GAP_FIRST_S

    def tick(self) -> None:
        """Says what the command does, if that is due."""
        with self._lock:
            now, (text, share) = self._clock(), current_status()
            if self.is_paused or self._is_mid_line or not (text := printable(text or self._what)):
                self.erase()
                return
            elapsed = f"[{_elapsed_text(now - self._began)}]"
            if not self._err.isatty():
                if now >= max(self._due, self._log_due):
                    self._log_due = now + self._log_gap_s
                    self._log_gap_s = min(2 * self._log_gap_s, LOG_GAP_MAX_S)
                    self._show(f"p2pnet: {text} {elapsed}\n")
            elif (now >= self._due or share is not None) and is_foreground(self._err):
                self._due = now  # the line stays when its bar ends
                columns = _columns_of(self._err) - 3  # leaves room for ^C
                line = _terminal_line(text, share, elapsed, columns)
                line = line.ljust(min(len(self._drawn), columns))
                if line != self._drawn:
                    self._drawn = line
                    self._show(f"\r{line}")

    def erase(self) -> None:
        """Removes its line from a terminal."""
        with self._lock:
            if drawn := self._drawn:
                self._drawn = ""
                self._show(f"\r{' ' * len(drawn)}\r")

    def _show(self, text: str) -> None:
        with suppress(OSError, ValueError):  # the command's own output will report that
            self._err.write(text)
            self._err.flush()


def _terminal_line(text: str, share: float | None, elapsed: str, columns: int) -> str:
    """Shortens the text, since a line that wraps could not be erased."""
    start = "p2pnet:"
    if share is not None:
        start = ("█" * int(_BAR_COLUMNS * min(1.0, share))).ljust(_BAR_COLUMNS, "░")
    line, room = f"{start} {text}", columns - len(elapsed) - 1
    if len(line) > room:
        line = line[: max(0, room - 2)].rpartition(" ")[0].rstrip(",;:") + "..."
    return f"{line} {elapsed}"[:columns]


def _columns_of(terminal: TextIO) -> int:
    with suppress(OSError, ValueError):
        return os.get_terminal_size(terminal.fileno()).columns or 80
    return 80


def _elapsed_text(seconds: float) -> str:
    """Always has the seconds, so that a terminal's line keeps changing."""
    minutes = f"{format_duration(seconds)} " if seconds >= 60 else ""
    return f"{minutes}{int(seconds) % 60} s"


class _WatchedStream(ForwardingStream):
    """Stands in for a standard stream, with its encoding and its buffering."""

    @property
    def encoding(self) -> str:  # type: ignore[override]
        return self._stream.encoding

    @property
    def errors(self) -> str | None:  # type: ignore[override]
        return self._stream.errors

    def flush(self) -> None:
        self._stream.flush()

    def close(self) -> None:
        """Leaves the stream alone, which outlives this."""


_active: list[Watchdog] = []  # at most one


@contextmanager
def watching(what: str) -> Iterator[None]:
    """Fills the pauses of the standard streams with `what`, until the block ends or `stop`."""
    out, err = sys.stdout, sys.stderr
    if os.environ.get(PROGRESS_SWITCH) == "0" or not (out and err):  # the shell may have closed one
        yield
        return
    watchdog = Watchdog(err, what)

    def keep_ticking() -> None:
        while watchdog in _active:
            watchdog.tick()
            time.sleep(WATCHDOG_TICK_S)

    sys.stdout, sys.stderr = _WatchedStream(out, watchdog), _WatchedStream(err, watchdog)
    follow_stderr(err)
    _active.append(watchdog)
    StatusLine.is_on = True
    threading.Thread(target=keep_ticking, name="p2pnet-still-working", daemon=True).start()
    try:
        yield
    finally:
        stop()
        watched = sys.stderr
        sys.stdout, sys.stderr = out, err
        follow_stderr(watched)


def stop() -> None:
    """Lets the command be silent from now on: it prints JSON, or is a server that has started."""
    while _active:
        watchdog = _active.pop()
        watchdog.is_paused, StatusLine.is_on = True, False
        watchdog.erase()


@contextmanager
def awaiting_user() -> Iterator[None]:
    """Shows nothing while the user enters a line."""
    if not _active:
        yield
        return
    watchdog = _active[0]
    watchdog.is_paused = True
    watchdog.erase()
    try:
        yield
    finally:
        watchdog.restart()
        watchdog.is_paused = False


def confirm(question: str) -> bool:
    """Asks a question on standard error."""
    with awaiting_user():
        return click.confirm(question, err=True)
