"""A priority queue of deadlines by key: a binary heap with lazy deletion."""

from __future__ import annotations

from collections.abc import Hashable
from heapq import heapify, heappop, heappush
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)

_STALE_MIN = 64


class Deadlines(Generic[K]):
    """One deadline per key. Equal deadlines are due in the order in which they were set."""

    def __init__(self) -> None:
        self._at: dict[K, tuple[float, int]] = {}
        self._heap: list[tuple[float, int, K]] = []  # also contains stale entries
        self._number = 0

    def __len__(self) -> int:
        return len(self._at)

    def set(self, key: K, at: float) -> None:
        """Sets or changes a key's deadline."""
        self._number += 1
        self._at[key] = (at, self._number)
        heappush(self._heap, (at, self._number, key))
        if len(self._heap) > 2 * len(self._at) + _STALE_MIN:
            self._heap = [(*at, key) for key, at in self._at.items()]
            heapify(self._heap)

    def discard(self, key: K) -> None:
        """Removes a key if it is present."""
        self._at.pop(key, None)

    def get(self, key: K) -> float | None:
        found = self._at.get(key)
        return None if found is None else found[0]

    def next_at(self) -> float | None:
        """The earliest deadline, or None."""
        while self._heap:
            at, number, key = self._heap[0]
            if self._at.get(key) == (at, number):
                return at
            heappop(self._heap)
        return None

    def due(self, now: float) -> list[K]:
        """Removes and returns the keys whose deadlines have passed, earliest first."""
        keys: list[K] = []
        while (at := self.next_at()) is not None and at <= now:
            key = heappop(self._heap)[2]
            del self._at[key]
            keys.append(key)
        return keys
