"""A readers-writer lock on the GPU: untimed work shares it, and timed work has it alone."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class Card:
    """Untimed work goes first, so that it overlaps. Timed work follows in the order of `rank`."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._sharing = 0  # including those that wait to
        self._queue: list[int] = []
        self._is_taken = False

    @contextmanager
    def shared(self) -> Iterator[None]:
        """Waits until nothing is timed."""
        with self._changed:
            self._sharing += 1
            self._changed.wait_for(lambda: not self._is_taken)
        try:
            yield
        finally:
            with self._changed:
                self._sharing -= 1
                self._changed.notify_all()

    @contextmanager
    def alone(self, rank: int) -> Iterator[None]:
        """Waits until nothing else uses the card, and no lower rank waits for it."""
        with self._changed:
            self._queue.append(rank)
            self._changed.wait_for(
                lambda: not self._is_taken and not self._sharing and rank == min(self._queue)
            )
            self._queue.remove(rank)
            self._is_taken = True
        try:
            yield
        finally:
            with self._changed:
                self._is_taken = False
                self._changed.notify_all()
