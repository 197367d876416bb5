"""Gives copies that are late fewer lanes, as long as that shortens a step. Pure (DESIGN D13).

What counts is when the other copies get a copy's sums, not what it says of its speed. So whoever
claims to be fast, or that others are slow, only gets more to do; and as lanes move ever more
rarely, contradictions cost little.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from itertools import pairwise
from statistics import median

from p2pnet.graph.data_parallel import ReplicaAssignment

STEPS = 16  # decided steps between two looks; doubled after as many moves as there are lanes
DOUBLED_MAX = 10
GAIN = 1.2  # a copy must be late by so many times of what the lane takes elsewhere


PACE_STEPS = 8  # decided steps by which a network's pace is judged


class Pace:
    """How long a step takes, with the present hosts."""

    def __init__(self) -> None:
        self._decided = deque[float](maxlen=PACE_STEPS + 1)
        self._samples = 0

    def decided(self, now: float, samples: int) -> None:
        """Notes a decided step."""
        self._decided.append(now)
        self._samples = samples

    @property
    def measured(self) -> tuple[float, int]:
        """Seconds and samples a step; zeros before there are enough.

        Without the longest pause between two: whoever trains may have had something else to do.
        """
        pauses = sorted(b - a for a, b in pairwise(self._decided))
        if len(pauses) < PACE_STEPS // 2 or not self._samples:
            return 0.0, 0
        return sum(pauses[:-1]) / (len(pauses) - 1), self._samples


class ShardBalance:
    """The lateness of a network's copies under its present lineup."""

    def __init__(self, assignment: ReplicaAssignment) -> None:
        self._assignment = assignment
        self._row_of = {
            host: row for hosts in assignment.copies.values() for row, host in enumerate(hosts)
        }
        self._steps = STEPS << min(assignment.number // assignment.shards, DOUBLED_MAX)
        self._late: dict[tuple[int, int], list[float]] = {}  # by who waited and for whom
        self._decided = 0
        self._since: float | None = None

    def late_reported(self, host: str, late: Mapping[str, float]) -> None:
        """A host reports how many seconds after its own the sums of others came."""
        here = self._row_of.get(host)
        for other, seconds in late.items():
            there = self._row_of.get(other)
            if here is not None and there is not None and math.isfinite(seconds):
                pair = (here, there) if seconds > 0 else (there, here)
                self._late.setdefault(pair, []).append(abs(seconds))

    def decided(self, now: float) -> tuple[int, ...] | None:
        """Notes a decided step; returns new rows for the lineup if a lane should move."""
        if self._since is None:
            self._since = now
            self._late.clear()
            return None
        self._decided += 1
        if self._decided < self._steps:
            return None
        step_s = (now - self._since) / self._decided
        rows = self._moved(step_s)
        self._decided, self._since = 0, now
        self._late.clear()
        return rows

    def _moved(self, step_s: float) -> tuple[int, ...] | None:
        rows = list(self._assignment.rows)
        able = {
            pair: median(found)
            for pair, found in self._late.items()
            if len(found) > self._steps // 2 and rows.count(pair[1]) > 1
        }
        if not able:
            return None
        (early, late), wait_s = max(able.items(), key=lambda item: (item[1], item[0]))
        shard_s = max(0.0, step_s - wait_s) / max(1, rows.count(early))
        if wait_s <= GAIN * shard_s:
            return None
        rows[len(rows) - 1 - rows[::-1].index(late)] = early
        return tuple(rows)
