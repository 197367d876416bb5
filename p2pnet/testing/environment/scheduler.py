"""Virtual time: the event queue of a discrete-event simulation. Sans-I/O."""

from __future__ import annotations

import random
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

Action = Callable[..., object]


class Scheduler:
    """Runs actions in virtual time, in seconds from 0, and derives randomness from one seed."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now = 0.0
        self._queue: list[tuple[float, int, Action, tuple[Any, ...]]] = []
        self._order = 0

    def rng_of(self, *names: object) -> random.Random:
        """Returns a generator for one purpose, so that adding a purpose does not affect others."""
        return random.Random(" ".join(map(str, (self.seed, *names))))

    def at(self, when: float, action: Action, *arguments: Any) -> None:
        """Schedules an action. Actions due at the same time run in FIFO order."""
        self._order += 1
        heappush(self._queue, (when, self._order, action, arguments))

    def after(self, delay_s: float, action: Action, *arguments: Any) -> None:
        self.at(self.now + delay_s, action, *arguments)

    def run_for(self, seconds: float) -> None:
        """Advances virtual time by `seconds`."""
        self._run_to(self.now + seconds)

    def run(
        self, until: Callable[[], bool], limit_s: float = 60.0, *, every_s: float = 0.0
    ) -> float | None:
        """Runs until a condition holds. Returns the elapsed time, or None on timeout.

        The condition is evaluated after each event, or every `every_s` seconds.
        """
        start, end = self.now, self.now + limit_s
        queue = self._queue
        while not until():
            if self.now >= end:
                return None
            if every_s:
                self._run_to(min(end, self.now + every_s))
            elif queue and queue[0][0] <= end:
                self._step()
            else:
                self.now = end
        return self.now - start

    def _run_to(self, end: float) -> None:
        queue = self._queue
        while queue and queue[0][0] <= end:
            self._step()
        self.now = end

    def _step(self) -> None:
        when, _, action, arguments = heappop(self._queue)
        if when > self.now:
            self.now = when
        action(*arguments)
