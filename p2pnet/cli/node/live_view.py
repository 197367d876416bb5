"""The live status rows of `p2pnet join`, which stay below everything else that is printed.

Messages remain ordinary lines that can be scrolled back to and copied. Only the rows are redrawn,
and only when they change. (`rich.live` does the same, but leaves stale rows behind when the window
becomes narrower.)
"""

from __future__ import annotations

import asyncio
import io
import logging
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import ExitStack, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import Any, TextIO

from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.base.clock import wall_ms
from p2pnet.base.tasks import wait_until_set
from p2pnet.cli.node.status_rows import LiveView
from p2pnet.dashboard import local_view
from p2pnet.dashboard.terminal.this_machine import INDENT, LAST_EVENTS, Row, fit, rows_of
from p2pnet.inspection.describe import member_json
from p2pnet.inspection.event_messages import ROUTINE, with_names
from p2pnet.inspection.node_events import FOLLOW_TIMEOUT_S, parse_event, since_of
from p2pnet.net.rpc.channel import method_of
from p2pnet.net.rpc.control_socket import control_channel
from p2pnet.platforms.terminal import (
    disable_echo,
    enable_escape_sequences,
    is_foreground,
    without_echo,
)
from p2pnet.v1 import Asks, ReplyT, control_pb2

REDRAW_EVERY_S = 0.5  # how often to check the window size
POLL_EVERY_S = 5.0  # polling interval while there are no events
MESSAGES_MAX = 100  # messages kept for reprinting after a resize

_UNKNOWN = os.terminal_size((0, 0))
_CLEAR = "\x1b[J"  # from the cursor to the end of the screen
_CLEAR_LINE = "\x1b[K"
_CUT, _WRAP = "\x1b[?7l", "\x1b[?7h"  # turn line wrapping off and on


def is_interactive(out: TextIO) -> bool:
    """Whether this output is an interactive foreground terminal that can show live rows."""
    if os.environ.get("CI") or not out.isatty():
        return False
    return enable_escape_sequences(out) and is_foreground(out)


def _size_of(out: TextIO) -> os.terminal_size:
    try:
        columns, lines = os.get_terminal_size(out.fileno())
    except OSError:  # the terminal is gone
        columns, lines = 0, 0
    return os.terminal_size((columns or 80, lines or 24))  # some terminals report 0


class LiveRows:
    """Rows that stay below all messages. Thread-safe."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._lock = threading.Lock()
        self._messages: deque[str] = deque(maxlen=MESSAGES_MAX)
        self._rows: Sequence[Row] = ()
        self._height = 0  # on the screen
        self._size = self._new_size = _size_of(out)
        self._ended = False

    def print_above(self, line: str) -> None:
        with self._lock:
            if self._ended or not is_foreground(self._out):
                self._write(f"{line}\n")
            else:
                self._write(f"{self._back()}{_CLEAR}{line}\n{self._paint()}")
            self._messages.append(line)

    def show(self, rows: Sequence[Row]) -> None:
        """Replaces the rows, if they or the size of the window have changed."""
        with self._lock:
            before, self._new_size = self._new_size, _size_of(self._out)
            if self._ended or self._new_size != before:
                return  # wait until the resizing has stopped
            if not is_foreground(self._out):
                self.screen_changed()
            elif rows != self._rows or self._new_size != self._size:
                self._rows = rows
                self._write(self._back() + self._paint())

    def screen_changed(self) -> None:
        """Forces a full redraw after another program wrote to the terminal. Safe in a signal
        handler.
        """
        self._size = _UNKNOWN

    def end(self) -> None:
        """Freezes the rows; further output appears below them."""
        with self._lock:
            self._ended = True

    def _back(self) -> str:
        """Returns the escape sequence that moves the cursor to the first row."""
        if (size := _size_of(self._out)) == self._size:
            return f"\x1b[{self._height}A\r" if self._height else "\r"
        # Terminals reflow lines differently after a resize, and a shell may have written its own.
        # So scroll everything off the screen, and reprint as many messages as fit.
        disable_echo(self._out)
        self._size = size
        room, again = size.lines - self._height - 1, ""
        for line in reversed(self._messages):
            room -= max(1, math.ceil(len(line) / size.columns))
            if room < 0:
                break
            again = f"{line}\n{again}"
        return f"\x1b[{size.lines}B" + "\n" * size.lines + "\x1b[H" + again

    def _paint(self) -> str:
        """Renders an empty line and the rows, which take at most half of the window."""
        rows = [("", ""), *fit(self._rows, self._size.columns, self._size.lines // 2)]
        self._height = len(rows)
        lines = (f"\x1b[1m{head:{INDENT}}\x1b[0m{text}{_CLEAR_LINE}\n" for head, text in rows)
        return _CUT + "".join(lines) + _CLEAR + _WRAP

    def _write(self, text: str) -> None:
        with suppress(OSError, ValueError):  # the node outlives its terminal
            self._out.write(text)
            self._out.flush()


class _Above(io.TextIOBase):
    """A text stream that prints above the rows."""

    encoding, errors = "utf-8", "replace"

    def __init__(self, rows: LiveRows) -> None:
        self._rows = rows
        self._partial_line = ""

    def write(self, text: str) -> int:
        *lines, self._partial_line = (self._partial_line + text).split("\n")
        for line in lines:
            self._rows.print_above(line)
        return len(text)


class LiveStatus(LiveView):
    """Shows this machine's status from `begin` to `end`, and redirects standard output above it.

    Close it when the node has left.
    """

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._thread = AsyncioThread("p2pnet-live")
        self._watching: Future[None] | None = None  # asyncio drops a task without a reference
        self._undo = ExitStack()
        self._view: dict[str, Any] = {}

    def begin(self, socket: Path, peer_id: str) -> None:
        rows = LiveRows(self._out)
        self._undo.callback(rows.end)
        self._undo.enter_context(without_echo(self._out, rows.screen_changed))
        above = _Above(rows)
        if sys.stderr.isatty():
            for handler in logging.getLogger().handlers:
                if isinstance(handler, logging.StreamHandler) and handler.stream is sys.stderr:
                    self._undo.callback(handler.setStream, handler.setStream(above))
            self._undo.enter_context(redirect_stderr(above))
        self._undo.enter_context(redirect_stdout(above))
        self._thread.start()
        self._watching = self._thread.submit(_watch, socket, peer_id, rows, self._view)

    def show_community(self, rows: Sequence[Row]) -> bool:
        self._view["community_rows"] = rows
        return True

    def end(self) -> None:
        """Restores the terminal, and leaves the last rows on the screen."""
        self._undo.close()

    def close(self) -> None:
        self.end()
        self._thread.stop()


def live_view(out: TextIO) -> LiveView:
    """Returns the live view for `p2pnet join`; it shows nothing unless `out` is interactive."""
    return LiveStatus(out) if is_interactive(out) else LiveView()


async def _watch(socket: Path, peer_id: str, rows: LiveRows, view: dict[str, Any]) -> None:
    """Keeps the rows up to date. Avoids `Watcher`, which would load the whole client."""
    control = control_channel(socket)
    events: deque[dict[str, Any]] = deque(maxlen=LAST_EVENTS)
    changed = asyncio.Event()

    async def ask(request: Asks[ReplyT]) -> ReplyT:
        method, reply_type = method_of(request)
        return await control.call(method, request, reply_type, timeout_s=POLL_EVERY_S)

    async def poll() -> None:
        changed.clear()
        began = time.monotonic()
        reply = await ask(control_pb2.MembersRequest())
        view["members"] = members = local_view.members_of(map(member_json, reply.members), peer_id)
        names = local_view.names_of(members)
        view["events"] = [event | {"text": with_names(event["text"], names)} for event in events]
        view["mine"] = local_view.local_usage_of(await ask(control_pb2.FiguresRequest()))
        await asyncio.sleep(local_view.REST * (time.monotonic() - began))
        await wait_until_set(changed, POLL_EVERY_S)

    async def follow_events() -> None:
        since = events[-1]["at"] if events else since_of(local_view.EVENTS_SINCE, wall_ms())
        request = control_pb2.EventsRequest(follow=True, since=since)
        async with control.stream(*method_of(request), timeout_s=FOLLOW_TIMEOUT_S) as stream:
            await stream.write(request)
            await stream.done_writing()
            async for reply in stream:
                event = parse_event(reply.json)
                if event.event not in ROUTINE and event.event != "following":
                    events.append(local_view.event_of(event, "this node"))
                    changed.set()

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(local_view.repeat(poll))
            group.create_task(local_view.repeat(follow_events))
            while True:
                rows.show(rows_of(view))
                await asyncio.sleep(REDRAW_EVERY_S)
    finally:
        await control.close()
