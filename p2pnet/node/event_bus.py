"""A node's events: buffered in memory, appended to a file, and streamed to followers.

An event is a JSON object with `event` (its name), `at` (a hybrid logical timestamp, see
`p2pnet.base.hlc`), `wall_ms` (this node's Unix time) and the fields of docs/reference/events.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import queue
import threading
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any

from p2pnet.base.clock import Causality
from p2pnet.base.core import keep_latest
from p2pnet.base.hlc import Timestamp, parse_timestamp
from p2pnet.errors import MalformedError
from p2pnet.platforms.files import replace

logger = logging.getLogger(__name__)

EVENTS_FILE_BYTES_MAX = 2 << 20  # for each of the two files
_WAITING_MAX = 10_000  # lines; further ones are dropped
_CLOSE_S = 2.0  # to write the last lines


class EventFile:
    """The file that keeps a node's events across restarts. `append` is thread-safe.

    `events.jsonl` has one JSON object per line, and is rotated to `events.jsonl.1` when full. A
    separate thread writes it, because disks can be slow. A write error only loses events.
    """

    def __init__(self, path: Path, bytes_max: int = EVENTS_FILE_BYTES_MAX) -> None:
        self._path = path
        self._old = path.with_name(path.name + ".1")
        self._bytes_max = bytes_max
        self._lines: queue.Queue[str | None] = queue.Queue(_WAITING_MAX)
        self._warned = False
        self._thread = threading.Thread(target=self._write_all, name="p2pnet-events", daemon=True)
        self._thread.start()

    def append(self, line: str) -> None:
        """Queues a line for writing."""
        with contextlib.suppress(queue.Full):
            self._lines.put_nowait(line)

    def close(self) -> None:
        """Flushes the queued lines, with a short timeout."""
        with contextlib.suppress(queue.Full):
            self._lines.put(None, timeout=_CLOSE_S)
        self._thread.join(_CLOSE_S)

    def _write_all(self) -> None:
        torn = True  # the last run may have left an incomplete line
        while (line := self._lines.get()) is not None:
            try:
                torn = self._write(line, torn)
            except OSError as error:
                torn = True
                if not self._warned:
                    self._warned = True
                    logger.warning(
                        "events cannot be written to %s (%s); the node continues",
                        self._path,
                        error.strerror,
                    )

    def _write(self, line: str, torn: bool) -> bool:
        data = line.encode() + b"\n"
        with open(self._path, "ab", buffering=0, opener=partial(os.open, mode=0o600)) as file:
            size = file.tell()
            if size + len(data) <= self._bytes_max:
                if torn and size:
                    data = b"\n" + data
                if file.write(data) != len(data):
                    raise OSError(0, "the disk is full")
                return False
        replace(self._path, self._old)
        return self._write(line, False) if size else True


def read_lines(path: Path) -> list[str]:
    """Returns the lines of the rotated and the current file, oldest first, if they are readable."""
    lines: list[str] = []
    for file in (path.with_name(path.name + ".1"), path):
        with contextlib.suppress(OSError), file.open("rb") as opened:
            lines += opened.read(EVENTS_FILE_BYTES_MAX).decode(errors="replace").splitlines()
    return lines


FOLLOWERS_MAX = 16
EVENTS_KEPT_MAX = 10_000
FREQUENT_KEPT_MAX = 2_000
EVENT_BYTES_MAX = 16 << 10
NETWORKS_MAX = 256  # networks whose last step is remembered
# These occur at least once per step. A separate buffer keeps them from filling the disk and from
# evicting rare events.
FREQUENT = frozenset({"decided", "repeated", "located"})
_dump = json.JSONEncoder(default=str).encode


@dataclass(frozen=True, slots=True)
class StoredEvent:
    """An event as one line of JSON. `network` and `network_id` may be ""."""

    at: Timestamp
    line: str
    network: str = ""
    network_id: str = ""


class EventBus:
    """Timestamps events, buffers the latest ones, and sends each to all followers.

    `emit` is thread-safe. Followers run on the loop given to `bind`.

    Args:
        path: the file that keeps events across restarts, or None.
        on_event: called with each event's name and JSON line, in order, on any thread.
    """

    def __init__(
        self,
        path: Path | None = None,
        causality: Causality | None = None,
        on_event: Callable[[str, str], None] | None = None,
    ) -> None:
        self._on_event = on_event
        self.causality = causality or Causality()
        self.causality.on_skew = self._report_clock_skew
        self._loop: asyncio.AbstractEventLoop | None = None
        self._followers: list[asyncio.Queue[StoredEvent]] = []
        self._lock = threading.Lock()
        self._kept: deque[StoredEvent] = deque(maxlen=EVENTS_KEPT_MAX)
        self._frequent: deque[StoredEvent] = deque(maxlen=FREQUENT_KEPT_MAX)
        self._counts: Counter[str] = Counter()
        self._decided: dict[str, str] = {}  # by network id
        self._file: EventFile | None = None
        if path is not None:
            self._load(path)
            self._file = EventFile(path)

    def bind(self, loop: asyncio.AbstractEventLoop) -> None:
        """Sets the loop of the followers."""
        self._loop = loop

    def close(self) -> None:
        """Writes queued events to disk. Later events are only kept in memory."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def emit(self, event: str, **fields: Any) -> None:
        """Records an event; `fields` must be JSON values."""
        with self._lock:  # keeps events in the order of their timestamps
            kept = self._stamped(event, fields)
            frequent = event in FREQUENT
            self._count(event, kept)
            (self._frequent if frequent else self._kept).append(kept)
            if self._on_event is not None:
                self._on_event(event, kept.line)
            if self._file is not None and not frequent:
                self._file.append(kept.line)
            if self._followers and self._loop is not None and not self._loop.is_closed():
                self._loop.call_soon_threadsafe(self._deliver, kept)

    def figures(self) -> tuple[Mapping[str, int], Sequence[str]]:
        """Returns the event counts since the start, and the last `decided` event of each network
        that this node still orchestrates.
        """
        with self._lock:
            return dict(self._counts), list(self._decided.values())

    def marker(self, event: str) -> str:
        """Returns a timestamped event without recording it."""
        with self._lock:
            return self._stamped(event, {}).line

    def kept(self, since: str = "", network: str = "") -> list[StoredEvent]:
        """Returns the buffered events in order, optionally after a timestamp or for one network
        (name or id).

        Raises:
            MalformedError: `since` is not a timestamp.
        """
        after = parse_timestamp(since) if since else Timestamp(0, 0)
        with self._lock:
            found = [*self._kept, *self._frequent]
        if network:
            found = [k for k in found if k.network_id == network or k.network == network]
        found.sort(key=attrgetter("at"))  # fast: merges two sorted runs
        return found[bisect_right(found, after, key=attrgetter("at")) :]

    async def follow(self, since: str | None = None) -> AsyncIterator[str]:
        """Yields new events. With `since`, first yields the buffered ones after that timestamp (""
        for all).

        The event `following` precedes the new ones. If there are already FOLLOWERS_MAX followers,
        only the buffered events are yielded.

        Raises:
            MalformedError: `since` is not a timestamp.
        """
        if len(self._followers) >= FOLLOWERS_MAX:
            for kept in () if since is None else self.kept(since):
                yield kept.line
            return
        queue: asyncio.Queue[StoredEvent] = asyncio.Queue(maxsize=_WAITING_MAX)
        self._followers.append(queue)
        try:
            with self._lock:  # later events arrive through the queue
                here = self._stamped("following", {})
            before = [] if since is None else [k for k in self.kept(since) if k.at < here.at]
            for kept in (*before, here):
                yield kept.line
            while True:
                kept = await queue.get()
                if kept.at > here.at:
                    yield kept.line
        finally:
            self._followers.remove(queue)

    def _count(self, event: str, kept: StoredEvent) -> None:
        self._counts[event] += 1
        if event == "decided":
            keep_latest(self._decided, kept.network_id, kept.line, NETWORKS_MAX)
        elif event in ("over", "closed"):
            self._decided.pop(kept.network_id, None)

    def _stamped(self, event: str, fields: dict[str, Any]) -> StoredEvent:
        at, wall_ms = self.causality.stamp()
        stamped = {"event": event, "at": str(at), "wall_ms": wall_ms, **fields}
        line = _dump(stamped)
        if len(line) > EVENT_BYTES_MAX:
            line = _dump(_shortened(stamped))
        return _stored(at, line, fields)

    def _deliver(self, kept: StoredEvent) -> None:
        for waiting in self._followers:
            if not waiting.full():
                waiting.put_nowait(kept)

    def _load(self, path: Path) -> None:
        """Loads the events of earlier runs, and advances the clock past them."""
        self._kept.extend(sorted(_parsed(read_lines(path)), key=attrgetter("at")))
        if self._kept and not self.causality.follow(self._kept[-1].at):
            self.emit("clock_went_back", before=str(self._kept[-1].at))

    def _report_clock_skew(self, peer_id: str, ahead_s: float) -> None:
        self.emit("clock_apart", peer=peer_id, ahead_s=round(ahead_s, 3))


def _parsed(lines: Sequence[str]) -> list[StoredEvent]:
    """Parses the valid lines; a crash or a full disk may have left broken ones."""
    found = []
    for line in lines[-EVENTS_KEPT_MAX:]:
        try:
            event = json.loads(line)
            at = parse_timestamp(event["at"])
        except (ValueError, KeyError, TypeError, RecursionError, MalformedError):
            continue
        found.append(_stored(at, line, event))
    return found


def _stored(at: Timestamp, line: str, fields: Mapping[str, Any]) -> StoredEvent:
    return StoredEvent(at, line, str(fields.get("network", "")), str(fields.get("network_id", "")))


def _shortened(stamped: dict[str, Any]) -> dict[str, Any]:
    """Drops the lists and objects of an oversized event, and records their lengths in `omitted`."""
    short = {
        name: value if not isinstance(value, str) else value[:1000]
        for name, value in stamped.items()
        if not isinstance(value, (list, tuple, dict))
    }
    omitted = {name: len(value) for name, value in stamped.items() if name not in short}
    return {**short, "omitted": omitted}
