"""The interface of sans-I/O cores (`Core`, `Tick`), and helpers for their tables.

A core is a plain state machine: it uses no `await`, socket, clock, thread or global random state.
It takes events with the current time and returns effects; a shell executes the effects and feeds
their results back as events. So the same core runs in a node and, thousands of times over, in the
simulator. Each core defines its own events and effects as frozen, slotted dataclasses. Cores never
iterate over sets, so a run depends only on its events and its `random.Random`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, TypeVar

EventT = TypeVar("EventT", contravariant=True)
EffectT = TypeVar("EffectT", covariant=True)


@dataclass(frozen=True, slots=True)
class Tick:
    """The core's `deadline()` has passed."""


class Core(Protocol[EventT, EffectT]):
    """A sans-I/O state machine, as a driver sees it. `now` is monotonic, in seconds."""

    def handle(self, event: EventT, now: float) -> Sequence[EffectT]:
        """Handles one event; returns the effects to execute."""

    def deadline(self) -> float | None:
        """When the core needs its next `Tick`; None if not before another event."""

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""


K = TypeVar("K")
V = TypeVar("V")


def keep_latest(table: dict[K, V], key: K, value: V, count_max: int) -> None:
    """Inserts an item as the newest, and evicts the oldest beyond `count_max` items."""
    table.pop(key, None)
    table[key] = value
    if len(table) > count_max:
        del table[next(iter(table))]


def add_count(counts: dict[K, int], key: K, amount: int) -> None:
    """Adds `amount`, which may be negative, to a count. Removes the key when it reaches zero."""
    counts[key] = counts.get(key, 0) + amount
    if counts[key] <= 0:
        del counts[key]
