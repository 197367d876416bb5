"""Straggler mitigation: moves data-parallel shards off slow replicas. Sans-I/O.

Lateness is measured by when the other replicas receive a replica's gradient sums, not by the speed
that it claims. So a host that claims to be fast, or that others are slow, only gets more work.
Shards move less and less often, so contradictory reports cost little.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from itertools import pairwise
from statistics import median

from p2pnet.graph.data_parallel import ReplicaAssignment

BALANCE_STEPS = (
    16  # decided steps between evaluations; doubles after as many moves as there are shards
)
DOUBLED_MAX = 10
GAIN = 1.2  # a replica must be late by this multiple of the shard's time on another replica


PACE_STEPS = 8  # decided steps over which the step time is measured


class Pace:
    """Measures the step time with the current hosts."""

    def __init__(self) -> None:
        self._decided = deque[float](maxlen=PACE_STEPS + 1)
        self._predictions = 0

    def decided(self, now: float, predictions: int) -> None:
        """Records a decided step."""
        self._decided.append(now)
        self._predictions = predictions

    @property
    def measured(self) -> tuple[float, int]:
        """Seconds and predictions per step; zeros until enough steps are decided.

        The longest interval is ignored, because the feeder may have paused.
        """
        pauses = sorted(b - a for a, b in pairwise(self._decided))
        if len(pauses) < PACE_STEPS // 2 or not self._predictions:
            return 0.0, 0
        return sum(pauses[:-1]) / (len(pauses) - 1), self._predictions


class ShardBalance:
    """Tracks how late each replica is under the current assignment."""

    def __init__(self, assignment: ReplicaAssignment) -> None:
        self._assignment = assignment
        self._row_of = {
            host: row for hosts in assignment.replicas.values() for row, host in enumerate(hosts)
        }
        self._steps = BALANCE_STEPS << min(assignment.number // assignment.shards, DOUBLED_MAX)
        self._late: dict[tuple[int, int], list[float]] = {}  # by (waiting row, late row)
        self._decided = 0
        self._since: float | None = None

    def late_reported(self, host: str, late: Mapping[str, float]) -> None:
        """Records how many seconds after a host's own sums those of other hosts arrived."""
        here = self._row_of.get(host)
        for other, seconds in late.items():
            there = self._row_of.get(other)
            if here is not None and there is not None and math.isfinite(seconds):
                pair = (here, there) if seconds > 0 else (there, here)
                self._late.setdefault(pair, []).append(abs(seconds))

    def decided(self, now: float) -> tuple[int, ...] | None:
        """Records a decided step; returns the assignment's new rows if a shard should move."""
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
