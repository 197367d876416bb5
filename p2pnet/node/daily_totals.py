"""Totals of this machine's work since midnight. The file `today` keeps them across restarts."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path

import trio

from p2pnet.base import clock
from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.errors import LocalError, ResourceError

logger = logging.getLogger(__name__)

SAMPLE_EVERY_S = 5.0
SAMPLES_PER_SAVE = 12  # samples between writes
_FILE_BYTES_MAX = 4096


class Tally:
    """Accumulates counters since midnight. Sans-I/O.

    Args:
        saved: the output of `to_json` from before a restart; invalid data counts as zero.
    """

    def __init__(self, saved: bytes = b"") -> None:
        self.done: Mapping[str, float] = {}
        self._day = ""
        self._seen: Mapping[str, float] = {}
        try:
            state = json.loads(saved)
            self.done = {str(name): float(value) for name, value in state["done"].items()}
            self._day = str(state["day"])
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
            self.done = {}

    def count(self, totals: Mapping[str, float], day: str) -> None:
        """Adds the increase of the node's monotonic counters since the last call, and resets on a
        new day.
        """
        before = self.done if day == self._day else {}
        self.done = {
            name: before.get(name, 0.0) + total - self._seen.get(name, 0.0)
            for name, total in totals.items()
        }
        self._day, self._seen = day, totals

    def to_json(self) -> bytes:
        """Serializes the state for the next run."""
        return json.dumps({"day": self._day, "done": self.done}).encode()


@dataclass
class DailyTotals:
    """Samples a running node's counters into a `Tally`. Runs on trio.

    Args:
        counters: returns the monotonic counters since the node's start.
        is_hosting: returns whether the node currently accepts VNodes.
        kept_bytes: returns the disk space used for other peers; may block.
    """

    file: Path
    counters: Callable[[], Mapping[str, float]]
    is_hosting: Callable[[], bool]
    kept_bytes: Callable[[], int]
    _tally: Tally = field(default_factory=Tally)
    _stored_bytes: int = 0
    _hosting_s: float = 0.0

    def figures(self) -> Mapping[str, float]:
        """Returns today's `lent_s` (time available for hosting) and counters, and the current
        `kept_bytes`.
        """
        self._count()
        return {**self._tally.done, "kept_bytes": self._stored_bytes}

    async def run(self) -> None:
        """Samples and saves periodically, until cancelled."""
        try:
            saved = await trio.to_thread.run_sync(read_whole, self.file, _FILE_BYTES_MAX)
            self._tally = Tally(saved or b"")
        except LocalError as error:
            logger.warning("today's totals start from zero: %s", error)
        while True:
            await self.save()
            for _ in range(SAMPLES_PER_SAVE):
                before = clock.now()
                await trio.sleep(SAMPLE_EVERY_S)
                if self.is_hosting():  # capped, since time spent asleep does not count
                    self._hosting_s += min(clock.now() - before, 2 * SAMPLE_EVERY_S)
                self._count()

    async def save(self) -> None:
        """Writes the totals to disk."""
        self._count()
        try:
            self._stored_bytes = await trio.to_thread.run_sync(self.kept_bytes)
            await trio.to_thread.run_sync(write_whole, self.file, self._tally.to_json())
        except (OSError, ResourceError) as error:  # a full disk must not stop the node
            logger.info("today's totals could not be saved: %s", error)

    def _count(self) -> None:
        self._tally.count({"lent_s": self._hosting_s, **self.counters()}, date.today().isoformat())
