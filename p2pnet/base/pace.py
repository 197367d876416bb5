"""The speed of a training run, and its time left. Sans-I/O."""

from __future__ import annotations

import math
from typing import NamedTuple

WINDOW_SHARE = 0.25  # of a run's steps; the speed is that of the last two or three such windows


class _Point(NamedTuple):
    at: float
    steps: float
    tokens: float


class Pace:
    """Averages a run's recent speed, but not over the loading before its first progress.

    Args:
        steps: the run's total; None if unknown.
        done: the steps that are done at `now`.
    """

    def __init__(self, steps: int | None, done: float, now: float) -> None:
        self._steps = steps
        self._window_steps = WINDOW_SHARE * steps if steps else math.inf
        self._last = _Point(now, done, 0.0)
        self._marks = [self._last]  # the start, the first progress, and each window's end
        self._stride = 0.0  # the steps of the last progress

    def advance(self, done: float, tokens: float, now: float) -> None:
        """Records progress; see `Callback.on_progress`."""
        if done <= self._last.steps or now <= self._last.at:
            return
        self._stride = done - self._last.steps
        self._last = _Point(now, done, tokens)
        if len(self._marks) == 1 or done >= self._marks[-1].steps + self._window_steps:
            self._marks.append(self._last)

    @property
    def is_steady(self) -> bool:
        """Whether a whole step has been timed since the first progress."""
        return len(self._marks) > 1 and self._last.steps >= self._marks[1].steps + 1

    @property
    def tokens_per_s(self) -> float | None:
        """None if there was no progress yet, or the data has no tokens."""
        first, last = self._span
        return (last.tokens - first.tokens) / (last.at - first.at) if last.tokens else None

    def seconds_left(self, now: float) -> float | None:
        """None if there was no progress yet, or the run's length is unknown."""
        first, last = self._span
        if self._steps is None or first is last:
            return None
        step_s = (last.at - first.at) / (last.steps - first.steps)
        under_way_s = min(now - last.at, self._stride * step_s)
        return max(0.0, (self._steps - last.steps) * step_s - under_way_s)

    @property
    def _span(self) -> tuple[_Point, _Point]:
        first = max(1, len(self._marks) - 3) if self.is_steady else 0
        return self._marks[first], self._last
