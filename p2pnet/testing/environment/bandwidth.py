"""The bandwidth model: links whose rate is shared by the messages that cross them. Sans-I/O.

Each link is a processor-sharing queue, computed in virtual service time as in fair queueing (Demers
et al., 1989). A message crosses all links of its path at once, and has left when the slowest has
carried it. A stream has one message on its way at a time, so streams get equal shares. TCP's slow
start and queueing delays are not modelled.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from heapq import heappop, heappush

from p2pnet.testing.environment.scheduler import Scheduler


class SharedLink:
    """One direction of a machine's link.

    Attributes:
        carried_bytes: the size of all messages that have crossed it.
    """

    def __init__(self, scheduler: Scheduler, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self.carried_bytes = 0
        self._scheduler = scheduler
        self._served_bytes = 0.0  # what a message that had always been here would have got
        self._served_at = 0.0
        self._messages: list[tuple[float, int, int, Callable[[], None]]] = []
        self._turn = 0  # numbers the changes; only the latest one's timer counts

    def carry(self, size_bytes: int, done: Callable[[], None]) -> None:
        """Calls `done` when a message has crossed."""
        if self._messages:
            elapsed_s = self._scheduler.now - self._served_at
            self._served_bytes += elapsed_s * self.bytes_per_s / len(self._messages)
        heappush(self._messages, (self._served_bytes + size_bytes, self._turn, size_bytes, done))
        self._changed()

    def _changed(self) -> None:
        self._served_at = self._scheduler.now
        self._turn += 1
        if self._messages:
            left_bytes = max(0.0, self._messages[0][0] - self._served_bytes)
            left_s = left_bytes * len(self._messages) / self.bytes_per_s
            self._scheduler.after(left_s, self._finish, self._turn)

    def _finish(self, turn: int) -> None:
        if turn == self._turn:
            self._served_bytes, _, size_bytes, done = heappop(self._messages)
            self.carried_bytes += size_bytes
            self._changed()
            done()


def carry(path: Sequence[SharedLink], size_bytes: int, done: Callable[[], None]) -> None:
    """Calls `done` when a message has crossed all links of a path, which has at least one."""
    left = len(path)

    def crossed() -> None:
        nonlocal left
        left -= 1
        if not left:
            done()

    for link in path:
        link.carry(size_bytes, crossed)
