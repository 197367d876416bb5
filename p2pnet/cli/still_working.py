"""Keeps a command from being silent: after a few seconds without output, it says what it does.

A terminal gets one line, which is updated and then erased. A file or pipe gets a line each time.
"""

from __future__ import annotations

import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TextIO

import click

from p2pnet.base.units import format_duration
from p2pnet.cli.terminal import ForwardingStream, follow_stderr
from p2pnet.platforms.terminal import is_foreground

PROGRESS_SWITCH = "P2PNET_PROGRESS"  # 0 turns these lines off
# The limit is 5 s, which must also cover Python's start, and a thread that wakes up late.
FIRST_OUTPUT_GAP_S, OUTPUT_GAP_S = 2.0, 3.5
WATCHDOG_TICK_S = 0.25


class Watchdog:
    """Passes a command's output on, and fills its pauses. Thread-safe.

    Attributes:
        describe: returns what the command does now; while that is empty, nothing is shown.
    """

    def __init__(self, err: TextIO, what: str, clock: Callable[[], float] = time.monotonic) -> None:
        self.describe: Callable[[], str] = lambda: what
        self._err, self._clock = err, clock
        self._lock = threading.RLock()  # reentrant, since finalizers may print
        self._began = clock()
        self._due = self._began + FIRST_OUTPUT_GAP_S
        self._is_mid_line = False  # as after a prompt, a bar or a part of a reply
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

    def tick(self) -> None:
        """Says what the command does, if that is due."""
        with self._lock:
            now = self._clock()
            if now < self._due or self._is_mid_line or not (what := self.describe()):
                return
            text = f"p2pnet: {what} [{_elapsed_text(now - self._began)}]"
            if not self._err.isatty():
                self._due = now + OUTPUT_GAP_S
                self._show(f"{text}\n")
            elif is_foreground(self._err):
                text = text[: shutil.get_terminal_size().columns - 1].ljust(len(self._drawn))
                if text != self._drawn:
                    self._drawn = text
                    self._show(f"\r{text}")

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
        watchdog.describe = lambda: ""
        watchdog.erase()


@contextmanager
def doing(describe: Callable[[], str]) -> Iterator[None]:
    """Says more exactly what the command does in a block, whenever `describe` is not empty."""
    if not _active:
        yield
        return
    watchdog = _active[0]
    before = watchdog.describe
    watchdog.describe = lambda: describe() or before()
    try:
        yield
    finally:
        watchdog.describe = before


@contextmanager
def awaiting_user() -> Iterator[None]:
    """Shows nothing while the user enters a line."""
    if not _active:
        yield
        return
    watchdog = _active[0]
    before, watchdog.describe = watchdog.describe, lambda: ""
    watchdog.erase()
    try:
        yield
    finally:
        watchdog.restart()
        watchdog.describe = before


def confirm(question: str) -> bool:
    """Asks a question on standard error."""
    with awaiting_user():
        return click.confirm(question, err=True)
