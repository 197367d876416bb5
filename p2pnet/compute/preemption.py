"""Cooperative preemption: replies that a user waits for come before a node's other computations.

A training pass takes seconds to minutes, and a reply needs a worker for each of its round trips. So
passes pause between layers while urgent calls run. They lose nothing, and keep their bits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

# Other work stays paused this long after an urgent call, as the next one usually follows (Iyer and
# Druschel, "Anticipatory Scheduling", SOSP 2001).
ANTICIPATION_S = 0.25
URGENT_BURST_S = 5.0  # for which urgent calls may have the whole node
URGENT_SHARE = 2 / 3  # of the time after that, so that steady chatting starves no job
TURN_MAX_S = 5.0  # of other work, well below the timeout of a reply's next token

IS_URGENT = ContextVar[bool]("is_urgent", default=False)
PAUSE = ContextVar[Callable[[], None] | None]("pause", default=None)  # set only in a worker


@contextmanager
def urgent(is_urgent: bool = True) -> Iterator[None]:
    """Has this task's calls of `ComputePool.run` preempt the others.

    They run in the middle of a pass, so they may read weights and load new ones, but change none.
    """
    token = IS_URGENT.set(is_urgent)
    try:
        yield
    finally:
        IS_URGENT.reset(token)


def preemption_point() -> None:
    """Blocks a compute worker while urgent calls run.

    The caller must hold no lock, and must have left modules and torch's generator as it found them.
    """
    if (pause := PAUSE.get()) is not None:
        pause()


class PreemptionBudget:
    """A token bucket of the time for which other work may be paused. Sans-I/O."""

    _CAPACITY_S = URGENT_BURST_S / URGENT_SHARE - URGENT_BURST_S  # as its time to refill

    def __init__(self) -> None:
        self._full_at = -math.inf

    def spend(self, since: float, now: float) -> None:
        """Records that other work was paused during this time."""
        full_at = max(self._full_at, since) + (now - since) / URGENT_SHARE
        self._full_at = min(full_at, now + self._CAPACITY_S + TURN_MAX_S)

    def wait_s(self, now: float) -> float:
        """For how much longer it is the turn of other work."""
        return max(0.0, self._full_at - self._CAPACITY_S - now)
