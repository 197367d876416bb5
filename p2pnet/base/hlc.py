"""A hybrid logical clock (HLC): timestamps in causal order, close to wall time. Sans-I/O.

Kulkarni, Demirbas, Madappa, Avva, Leone: "Logical Physical Clocks", OPODIS 2014. A timestamp is the
largest known wall clock reading plus a counter. Every call carries the sender's timestamp, and the
receiver advances past it. So if one event happened before another, its timestamp is smaller,
whatever the clock skew.

Timestamps more than `AHEAD_MS_MAX` ahead of our own clock are ignored. Otherwise a single peer with
a clock in the year 2100 would push all timestamps there. The order between that peer's events and
ours is then unknown. A clock may be wrong by an hour, so two honest nodes differ by at most two.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from p2pnet.errors import MalformedError

AHEAD_MS_MAX = (2 * 60 + 5) * 60_000
WALL_MS_MAX = (1 << 48) - 1  # 48 bits for milliseconds and 16 for the counter, as in the paper
TICKS_MAX = (1 << 16) - 1

_is_timestamp = re.compile(r"[0-9a-f]{12}-[0-9a-f]{4}").fullmatch


class Timestamp(NamedTuple):
    """An HLC timestamp, unique within a node. Between nodes, the peer id breaks ties.

    `wall_ms` is Unix time according to the fastest known clock.
    """

    wall_ms: int
    counter: int

    def __str__(self) -> str:
        """17 characters that sort like the timestamps."""
        return "{:012x}-{:04x}".format(*self)


def parse_timestamp(text: str) -> Timestamp:
    """The inverse of `str`.

    Raises:
        MalformedError: not a timestamp.
    """
    if not _is_timestamp(text):
        raise MalformedError(f"{text[:40]!r} is not a timestamp such as 019a0c5f3a20-0003")
    return Timestamp(int(text[:12], 16), int(text[13:], 16))


class HybridClock:
    """One node's clock. `wall_ms` is its wall clock, which may jump in either direction."""

    def __init__(self) -> None:
        self._last = Timestamp(0, 0)

    def tick(self, wall_ms: int) -> Timestamp:
        """The timestamp for an event that happens now, or an outgoing message."""
        wall_ms = min(max(wall_ms, 0), WALL_MS_MAX)
        last = self._last
        if wall_ms > last.wall_ms:
            self._last = Timestamp(wall_ms, 0)
        elif last.counter < TICKS_MAX:
            self._last = Timestamp(last.wall_ms, last.counter + 1)
        else:  # the counter is exhausted: too many events in a millisecond, or the clock went back
            self._last = Timestamp(last.wall_ms + 1, 0)
        return self._last

    def merge(self, received: Timestamp, wall_ms: int) -> bool:
        """Advances past a received timestamp; False if it is too far ahead."""
        if received.wall_ms - wall_ms > AHEAD_MS_MAX:
            return False
        self._last = max(self._last, received)
        return True
