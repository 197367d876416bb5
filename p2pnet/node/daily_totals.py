"""What this machine has done for others today, also before a restart: `today` in the data dir."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from datetime import date
from pathlib import Path

import trio

from p2pnet.base import clock
from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.errors import LocalError, ResourceError

logger = logging.getLogger(__name__)

LOOK_EVERY_S = 5.0
LOOKS_TO_SAVE = 12  # after so many, they are written down
_FILE_BYTES_MAX = 4096


class Tally:
    """Adds up figures since midnight. Pure.

    Args:
        saved: what `to_json` has returned before a restart; whatever else it is counts as nothing.
    """

    def __init__(self, saved: bytes = b"") -> None:
        self.done: Mapping[str, float] = {}
        self._day = ""
        self._seen: Mapping[str, float] = {}
        try:
            told = json.loads(saved)
            self.done = {str(name): float(value) for name, value in told["done"].items()}
            self._day = str(told["day"])
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
            self.done = {}

    def count(self, totals: Mapping[str, float], day: str) -> None:
        """Adds what is new in the figures since the node's start, which only grow."""
        before = self.done if day == self._day else {}
        self.done = {
            name: before.get(name, 0.0) + total - self._seen.get(name, 0.0)
            for name, total in totals.items()
        }
        self._day, self._seen = day, totals

    def to_json(self) -> bytes:
        """To be kept over a restart."""
        return json.dumps({"day": self._day, "done": self.done}).encode()


class DailyTotals:
    """Keeps the tally of a running node. Runs on trio.

    Args:
        look: the figures since the node's start, which only grow.
        lends: whether this machine computes for others now, if they ask.
        kept_bytes: what it stores for others; may block.
    """

    def __init__(
        self,
        file: Path,
        look: Callable[[], Mapping[str, float]],
        lends: Callable[[], bool],
        kept_bytes: Callable[[], int],
    ) -> None:
        self._file = file
        self._look = look
        self._lends = lends
        self._measure = kept_bytes
        self._tally = Tally()
        self._kept_bytes = 0
        self._lent_s = 0.0

    def figures(self) -> Mapping[str, float]:
        """`lent_s`, those of `look`, and `kept_bytes`, as of now."""
        self._count()
        return {**self._tally.done, "kept_bytes": self._kept_bytes}

    async def run(self) -> None:
        """Counts until cancelled."""
        try:
            saved = await trio.to_thread.run_sync(read_whole, self._file, _FILE_BYTES_MAX)
            self._tally = Tally(saved or b"")
        except LocalError as error:
            logger.warning("what this machine has done today is counted from zero: %s", error)
        while True:
            await self.save()
            for _ in range(LOOKS_TO_SAVE):
                before = clock.now()
                await trio.sleep(LOOK_EVERY_S)
                if self._lends():  # a machine that was asleep has not lent meanwhile
                    self._lent_s += min(clock.now() - before, 2 * LOOK_EVERY_S)
                self._count()

    async def save(self) -> None:
        """Writes the figures down."""
        self._count()
        try:
            self._kept_bytes = await trio.to_thread.run_sync(self._measure)
            await trio.to_thread.run_sync(write_whole, self._file, self._tally.to_json())
        except (OSError, ResourceError) as error:  # a full disk stops only this
            logger.info("what this machine has done today is not written down: %s", error)

    def _count(self) -> None:
        self._tally.count({"lent_s": self._lent_s, **self._look()}, date.today().isoformat())
