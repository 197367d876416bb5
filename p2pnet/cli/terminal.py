"""Copes with limited terminal encodings and closed terminals, and handles stop signals."""

from __future__ import annotations

import codecs
import io
import logging
import os
import signal
import sys
import unicodedata
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Protocol, TextIO

import click

from p2pnet.platforms.processes import on_signal, stop_signals
from p2pnet.platforms.terminal import prepare_streams

if TYPE_CHECKING:
    import asyncio

    import trio

_PLAIN = {
    "…": "...", "–": "-", "—": "-", "−": "-", "→": "->", "←": "<-", "×": "x", "≤": "<=", "≥": ">=",
    "“": '"', "”": '"', "‘": "'", "’": "'", "·": ".", "•": "*", "✓": "ok", "✗": "x",
    "█": "#", "░": "-",
}  # fmt: skip


def _substitute(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    lacking = error.object[error.start : error.end]
    plain = "".join(_PLAIN.get(c) or unicodedata.normalize("NFKD", c) for c in lacking)
    return plain.encode("ascii", "ignore").decode() or "?", error.end


def accept_any_locale() -> None:
    """Makes output substitute plain ASCII for characters that the encoding lacks."""
    codecs.register_error("substitute", _substitute)
    prepare_streams()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # None if there is no terminal
            with suppress(OSError):  # the terminal is already closed
                stream.reconfigure(errors="substitute")


class StreamWriter(Protocol):
    """Writes to the standard streams on behalf of the program."""

    def write(self, stream: TextIO, text: str) -> None: ...


class ForwardingStream(io.TextIOBase):
    """Gives a stream's text to a writer. It has no `buffer`, by which click would bypass that."""

    def __init__(self, stream: TextIO, writer: StreamWriter) -> None:
        self._stream = stream
        self._writer = writer

    def write(self, text: object) -> int:
        if not isinstance(text, str):  # click writes bytes to find out whether a stream is binary
            raise TypeError("a text stream accepts only str")
        if text:
            self._writer.write(self._stream, text)
        return len(text)

    def isatty(self) -> bool:
        return self._stream.isatty()

    def fileno(self) -> int:
        return self._stream.fileno()


def follow_stderr(before: object) -> None:
    """Points log handlers at the current standard error, after it has replaced `before`."""
    for handler in logging.getLogger().handlers:
        if isinstance(handler, logging.StreamHandler) and handler.stream is before:
            handler.setStream(sys.stderr)


def print_last(text: str, end: str = "\n") -> None:
    """Prints a line. If standard output is closed, discards this and all later output.

    Ctrl-C in `p2pnet join | tee log` ends `tee` first, and closing a window closes the terminal,
    while the node still has to relocate its VNodes.
    """
    try:
        click.echo(text + end, nl=False)
    except (OSError, ValueError):
        discard_output(1)


def discard_output(descriptor: int) -> None:
    """Redirects a broken stream to nowhere, so that its buffered rest does not fail at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)


def stop_requested(stop: asyncio.Event | trio.Event, number: int, as_json: bool) -> None:
    """Handles one of `stop_signals`. A second Ctrl-C or SIGTERM exits immediately.

    A second SIGHUP does not, since a closing terminal may send several.
    """
    if not stop.is_set():
        if not as_json:
            print_last("Leaving… (press Ctrl-C again to exit immediately)")
        stop.set()
    elif number in (signal.SIGINT, signal.SIGTERM):
        os._exit(128 + number)


def stop_event(as_json: bool) -> asyncio.Event:
    """An event of the running loop that is set by `stop_signals`; see `stop_requested`."""
    import asyncio

    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    for number in stop_signals():
        on_signal(loop, number, partial(stop_requested, stop, number, as_json))
    return stop
