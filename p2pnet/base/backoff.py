"""Exponential backoff with jitter: `Backoff` for one operation, `RetrySchedule` for many peers.

`RetrySchedule` never gives up: a bootstrap peer that is not a member now may be on the other side
of a network partition, and reaching it heals the partition.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import KW_ONLY, dataclass

RETRY_MIN_S = 0.5
RETRY_MAX_S = 300.0
ALONE_MAX_S = 30.0  # instead of RETRY_MAX_S while no other member is connected
REACHED_MIN_S = 30.0  # for a peer that replies but is not a member (it may only route)
WATCH_S = 30.0  # between checks of peers that need no attempt
TRIED_AT_ONCE = 16


@dataclass(slots=True)
class _Attempt:
    at: float
    wait_s: float
    running: bool = False


class RetrySchedule:
    """Schedules attempts to reach peers: in random order, a few at a time, each with a backoff."""

    def __init__(
        self,
        names: Sequence[str],
        rng: random.Random,
        now: float,
        *,
        at_once: int = TRIED_AT_ONCE,
        retry_min_s: float = RETRY_MIN_S,
    ) -> None:
        self._rng = rng
        self._at_once = at_once
        self._retry_min_s = retry_min_s
        self._attempts = {
            name: _Attempt(now, retry_min_s) for name in rng.sample(names, len(names))
        }
        self._running = 0
        self._untried = dict.fromkeys(self._attempts)

    @property
    def all_tried(self) -> bool:
        """Whether every peer has had an attempt or needed none."""
        return not self._untried

    def keep(self, names: Iterable[str], now: float) -> None:
        """Replaces the set of peers. New ones are due immediately."""
        known = self._attempts
        in_progress = {name: attempt for name, attempt in known.items() if attempt.running}
        self._attempts = in_progress | {
            n: known.get(n) or _Attempt(now, self._retry_min_s) for n in names
        }

    def due(self, now: float, needless: Callable[[str], bool]) -> list[str]:
        """The peers to try now, skipping `needless` ones. Call `ended` after each attempt."""
        names: list[str] = []
        waiting = [
            (name, attempt) for name, attempt in self._attempts.items() if not attempt.running
        ]
        waiting.sort(key=lambda item: item[1].at)  # stable: keeps the random order among equals
        for name, attempt in waiting:
            if attempt.at > now:
                break
            if needless(name):
                self._untried.pop(name, None)
                attempt.wait_s = self._retry_min_s
                attempt.at = now + self._jittered(WATCH_S)
            elif self._running < self._at_once:
                attempt.running = True
                self._running += 1
                names.append(name)
        return names

    def ended(self, name: str, now: float, *, reached: bool, alone: bool) -> None:
        """Records the end of an attempt, and schedules the next one."""
        attempt = self._attempts[name]
        attempt.running = False
        self._running -= 1
        self._untried.pop(name, None)
        wait_s = max(attempt.wait_s, REACHED_MIN_S) if reached else attempt.wait_s
        attempt.at = now + self._jittered(wait_s)
        attempt.wait_s = min(2 * attempt.wait_s, ALONE_MAX_S if alone else RETRY_MAX_S)

    def deadline(self) -> float | None:
        """When the next peer is due; None if not before a running attempt ends."""
        if self._running >= self._at_once:
            return None
        return min(
            (attempt.at for attempt in self._attempts.values() if not attempt.running), default=None
        )

    def _jittered(self, wait_s: float) -> float:
        return wait_s * self._rng.uniform(0.75, 1.25)


FIRST_S = 1.0
LONGEST_S = 60.0
GOOD_S = 60.0  # a run of this length resets the backoff


@dataclass(eq=False)
class Backoff:
    """Exponential backoff that resets after a long successful run.

    Args:
        rng: adds jitter, so that nodes that lost the same peer do not all retry together; None
            disables it.
    """

    first_s: float = FIRST_S
    longest_s: float = LONGEST_S
    _: KW_ONLY
    rng: random.Random | None = None

    def __post_init__(self) -> None:
        self._next_s = self.first_s
        self.failures = 0

    def failed(self, ran_s: float = 0.0) -> float:
        """Records a failure after running for `ran_s` seconds; returns the seconds to wait."""
        if ran_s >= GOOD_S:
            self._next_s = self.first_s
            self.failures = 0
        self.failures += 1
        wait_s = self._next_s
        self._next_s = min(2 * wait_s, self.longest_s)
        return wait_s if self.rng is None else wait_s * self.rng.uniform(0.9, 1.0)
