"""Writes a server's output on a thread of its own, so that a reader cannot block the server.

A terminal accepts no output after Ctrl-S, nor does a Windows console while text is selected, or a
pipe that nobody reads.
"""

from __future__ import annotations

import errno
import logging
import queue
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TextIO

from p2pnet.cli.terminal import ForwardingStream, discard_output

logger = logging.getLogger(__name__)

QUEUED_MAX = 10_000  # writes, which are usually whole lines; further ones are dropped
LAST_OUTPUT_S = 5.0  # how long an ending server waits for its last output to be read


@contextmanager
def queued_output() -> Iterator[None]:
    """Replaces standard output and error by streams that never block or fail."""
    streams = sys.stdout, sys.stderr
    writer = _Writer()
    # A stream is None if the shell has closed it.
    sys.stdout, sys.stderr = (stream and _QueuedStream(stream, writer) for stream in streams)
    try:
        yield
    finally:
        # A blocked stream is not put back, because Python would wait to flush it at exit.
        if writer.close():
            sys.stdout, sys.stderr = streams
            for stream in filter(None, streams):
                try:
                    stream.flush()
                except OSError:
                    discard_output(stream.fileno())


class _Writer:
    """One queue and thread for both streams, which keeps their lines in order. Thread-safe."""

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[tuple[TextIO, str] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._write_all, name="p2pnet-output", daemon=True)
        self._lock = threading.RLock()  # reentrant, since finalizers may print
        self._dropped = 0
        self._has_started = False
        self._has_ended = False
        self._has_reported_full_disk = False

    def write(self, stream: TextIO, text: str) -> None:
        """Queues a text. After `close`, log handlers still use this, and it writes directly."""
        with self._lock:
            if self._has_ended:
                self._write_now(stream, text)
            elif self._queue.qsize() >= QUEUED_MAX:
                self._dropped += 1
            else:
                self._put((stream, text))

    def close(self) -> bool:
        """Waits for the queued output, and returns whether all of it was written in time."""
        with self._lock:
            self._put(None)
        self._thread.join(LAST_OUTPUT_S)
        return self._has_ended

    def _put(self, item: tuple[TextIO, str] | None) -> None:
        self._queue.put(item)
        # Not earlier, because `join` sets up its heap before it has threads.
        if not self._has_started:
            self._has_started = True
            self._thread.start()

    def _write_all(self) -> None:
        is_closing = False
        while not self._has_ended:
            item = self._queue.get()
            if item is None:
                is_closing = True
            else:
                self._write_now(*item)
            if self._queue.empty():
                self._report_dropped()
            with self._lock:
                self._has_ended = is_closing and self._queue.empty()

    def _report_dropped(self) -> None:
        with self._lock:
            dropped, self._dropped = self._dropped, 0
        if dropped:
            logger.warning("%d lines were dropped: the output was not being read", dropped)

    def _write_now(self, stream: TextIO, text: str) -> None:
        try:
            stream.write(text)
            stream.flush()
        except (OSError, ValueError) as error:  # a server outlives its terminal or pipe
            is_disk_full = isinstance(error, OSError) and error.errno == errno.ENOSPC
            if is_disk_full and not self._has_reported_full_disk:
                self._has_reported_full_disk = True
                logger.warning("cannot write the output: the disk is full, so free some space")


class _QueuedStream(ForwardingStream):
    """Stands in for a standard stream, which still does the encoding."""

    encoding, errors = "utf-8", "replace"
