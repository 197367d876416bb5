"""The live part of `p2pnet join`: rows at the end of a terminal, below all that is printed.

Messages stay ordinary lines, which can be scrolled back to and copied. Only the rows are rewritten,
and only when they have changed. (`rich.live` does as much, but leaves rows behind when the
window becomes narrower.)
"""

from __future__ import annotations

import asyncio
import io
import logging
import math
import os
import signal
import sys
import termios
import threading
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import Any, TextIO

from p2pnet.cli.node.join_output import LiveView
from p2pnet.client.session import Session
from p2pnet.features.dashboard.terminal.this_machine import INDENT, Row, fit, rows_of
from p2pnet.features.dashboard.watcher import Watch
from p2pnet.net.bridge import AsyncioThread

LOOK_EVERY_S = 0.5  # at the size of the window
ASK_EVERY_S = 5.0  # if nothing happens
SAID_MAX = 100  # messages that can be printed again

_UNKNOWN = os.terminal_size((0, 0))
_CLEAR = "\x1b[J"  # all that follows
_CLEAR_LINE = "\x1b[K"
_CUT, _WRAP = "\x1b[?7l", "\x1b[?7h"  # what the terminal does with long lines


def is_seen(out: TextIO) -> bool:
    """Whether a person looks at this output, on a terminal that can show live rows."""
    if os.environ.get("TERM", "dumb") == "dumb" or os.environ.get("CI"):
        return False
    return out.isatty() and _is_in_front(out)


def _is_in_front(out: TextIO) -> bool:
    """Whether the terminal is ours: not after `p2pnet join &`, or Ctrl-Z and `bg`."""
    try:
        return os.tcgetpgrp(out.fileno()) == os.getpgrp()
    except OSError:  # it is gone
        return False


def _size_of(out: TextIO) -> os.terminal_size:
    try:
        columns, lines = os.get_terminal_size(out.fileno())
    except OSError:  # it is gone
        columns, lines = 0, 0
    return os.terminal_size((columns or 80, lines or 24))  # some say 0


class LiveRows:
    """Rows that stay below all messages. Thread-safe."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._lock = threading.Lock()
        self._said: deque[str] = deque(maxlen=SAID_MAX)
        self._rows: Sequence[Row] = ()
        self._height = 0  # on the screen
        self._size = self._new_size = _size_of(out)
        self._ended = False

    def print_above(self, line: str) -> None:
        """Prints a line above the rows."""
        with self._lock:
            if self._ended or not _is_in_front(self._out):
                self._write(f"{line}\n")
            else:
                self._write(f"{self._back()}{_CLEAR}{line}\n{self._paint()}")
            self._said.append(line)

    def show(self, rows: Sequence[Row]) -> None:
        """Replaces the rows, if they or the size of the window have changed."""
        with self._lock:
            before, self._new_size = self._new_size, _size_of(self._out)
            if self._ended or self._new_size != before:
                return  # a window that changes may go on with that
            if not _is_in_front(self._out):
                self.screen_changed()
            elif rows != self._rows or self._new_size != self._size:
                self._rows = rows
                self._write(self._back() + self._paint())

    def screen_changed(self) -> None:
        """Others have written to the terminal. May be called while another method runs."""
        self._size = _UNKNOWN

    def end(self) -> None:
        """Leaves the rows as they are: what is printed from now on follows them."""
        with self._lock:
            self._ended = True

    def _back(self) -> str:
        """Moves to where the rows begin on the screen."""
        if (size := _size_of(self._out)) == self._size:
            return f"\x1b[{self._height}A\r" if self._height else "\r"
        # Each terminal moves and wraps lines in its own way, or a shell has written its own. So all
        # goes up and out, and as many messages as fit are printed again.
        _silence_keys(self._out)
        self._size = size
        room, again = size.lines - self._height - 1, ""
        for line in reversed(self._said):
            room -= max(1, math.ceil(len(line) / size.columns))
            if room < 0:
                break
            again = f"{line}\n{again}"
        return f"\x1b[{size.lines}B" + "\n" * size.lines + "\x1b[H" + again

    def _paint(self) -> str:
        """The rows, below an empty line; they take at most half of the window."""
        rows = [("", ""), *fit(self._rows, self._size.columns, self._size.lines // 2)]
        self._height = len(rows)
        lines = (f"\x1b[1m{head:{INDENT}}\x1b[0m{text}{_CLEAR_LINE}\n" for head, text in rows)
        return _CUT + "".join(lines) + _CLEAR + _WRAP

    def _write(self, text: str) -> None:
        with suppress(OSError, ValueError):  # the terminal is gone, and the node goes on
            self._out.write(text)
            self._out.flush()


class _Above(io.TextIOBase):
    """Prints what is written to it above the rows."""

    encoding, errors = "utf-8", "replace"

    def __init__(self, rows: LiveRows) -> None:
        self._rows = rows
        self._begun = ""

    def write(self, text: str) -> int:
        """See `io.TextIOBase`."""
        *lines, self._begun = (self._begun + text).split("\n")
        for line in lines:
            self._rows.print_above(line)
        return len(text)


class LivePart(LiveView):
    """Shows what this machine does, from `begin` to `end`. Standard output goes above that.

    `close` it when the node has left.
    """

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._thread = AsyncioThread("p2pnet-live")
        self._watching: Future[None] | None = None  # a task that nobody refers to is dropped
        self._undo = ExitStack()

    def begin(self, socket: Path) -> None:
        """Starts to show what the node with that control socket says."""
        rows = LiveRows(self._out)
        self._undo.callback(rows.end)
        # After Ctrl-Z and `fg`
        continued = signal.signal(signal.SIGCONT, lambda number, frame: rows.screen_changed())
        self._undo.callback(signal.signal, signal.SIGCONT, continued)
        self._undo.enter_context(_modes_kept(self._out))
        _silence_keys(self._out)
        above = _Above(rows)
        if sys.stderr.isatty():
            self._undo.enter_context(_logs_to(above))
            self._undo.enter_context(redirect_stderr(above))
        self._undo.enter_context(redirect_stdout(above))
        self._thread.start()
        self._watching = self._thread.submit(_watch, socket, rows)

    def end(self) -> None:
        """Frees the terminal; what was shown last stays there."""
        self._undo.close()

    def close(self) -> None:
        """Stops asking the node."""
        self.end()
        self._thread.stop()


def live_view(out: TextIO) -> LivePart | None:
    """Returns the live view for `p2pnet join`, or None if `out` cannot show one."""
    return LivePart(out) if is_seen(out) else None


async def _watch(socket: Path, rows: LiveRows) -> None:
    session = Session(socket)
    picture: Mapping[str, Any] = {}

    async def follow() -> None:
        nonlocal picture
        async for told in Watch(session, networks=False, every_s=ASK_EVERY_S).pictures():
            picture = told

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(follow())
            while True:
                rows.show(rows_of(picture))
                await asyncio.sleep(LOOK_EVERY_S)
    finally:
        await session.close()


def _silence_keys(out: TextIO) -> None:
    """Keeps typed keys from showing up in the rows."""
    if not _is_in_front(out):  # it would stop this process
        return
    with suppress(termios.error):  # the terminal is gone
        modes = termios.tcgetattr(out)
        modes[3] &= ~termios.ECHO
        termios.tcsetattr(out, termios.TCSANOW, modes)


@contextmanager
def _modes_kept(out: TextIO) -> Iterator[None]:
    before = termios.tcgetattr(out)
    try:
        yield
    finally:
        if _is_in_front(out):  # else it belongs to a shell, which has its own
            with suppress(termios.error):
                termios.tcsetattr(out, termios.TCSAFLUSH, before)


@contextmanager
def _logs_to(stream: io.TextIOBase) -> Iterator[None]:
    """Redirects the log handlers that write to standard error."""
    handlers = [
        it
        for it in logging.getLogger().handlers
        if isinstance(it, logging.StreamHandler) and it.stream is sys.stderr
    ]
    before = sys.stderr
    for handler in handlers:
        handler.setStream(stream)
    try:
        yield
    finally:
        for handler in handlers:
            handler.setStream(before)
