"""The node's clocks: monotonic, wall, and the hybrid logical clock that all threads share."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from p2pnet.base.hlc import HybridClock, Timestamp, parse_timestamp
from p2pnet.errors import MalformedError
from p2pnet.platforms.clocks import monotonic


class Clocks:
    """The machine's real clocks."""

    def now(self) -> float:
        return monotonic()

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


clocks = Clocks()  # the simulator replaces this with virtual clocks
correction_ms = 0  # added to a wall clock that is hours off; see `p2pnet.node.clock_check`


def now() -> float:
    """Monotonic time in seconds."""
    return clocks.now()


def wall_ms() -> int:
    """Unix time in milliseconds. Only for timestamps and display, because it may jump."""
    return clocks.wall_ms() + correction_ms


SKEWED_PEERS_MAX = 256  # the most peers whose clock skew is reported

# Called with a peer id and the seconds by which its timestamps are ahead of our clock.
OnClockSkew = Callable[[str, float], None]


class Causality:
    """A node's hybrid logical clock for calls and events. Thread-safe.

    Stamps outgoing messages, and advances past the timestamps of incoming ones.

    Args:
        wall_ms: the wall clock; replaceable for tests.
    """

    def __init__(self, wall_ms: Callable[[], int] = wall_ms) -> None:
        self.on_skew: OnClockSkew = lambda peer_id, ahead_s: None
        self._wall_ms = wall_ms
        self._clock = HybridClock()
        self._lock = threading.Lock()
        self._skewed: dict[str, None] = {}

    def stamp(self) -> tuple[Timestamp, int]:
        """The next timestamp, and the time of our own wall clock in ms."""
        wall_ms = self._wall_ms()
        with self._lock:
            return self._clock.tick(wall_ms), wall_ms

    def outgoing(self) -> str:
        """The timestamp for an outgoing message."""
        return str(self.stamp()[0])

    def incoming(self, text: object, peer_id: str) -> None:
        """Advances the clock past the timestamp of an incoming message.

        Invalid timestamps are ignored. So are those too far ahead, for which `on_skew` is called
        once per peer.
        """
        if not isinstance(text, str):
            return
        try:
            received = parse_timestamp(text)
        except MalformedError:
            return
        if self.follow(received):
            return
        if peer_id not in self._skewed and len(self._skewed) < SKEWED_PEERS_MAX:
            self._skewed[peer_id] = None
            self.on_skew(peer_id, (received.wall_ms - self._wall_ms()) / 1000)

    def follow(self, received: Timestamp) -> bool:
        """Advances the clock past a timestamp; returns False if that is too far ahead."""
        wall_ms = self._wall_ms()
        with self._lock:
            return self._clock.merge(received, wall_ms)


def date_text(at_ms: int, pattern: str = "%Y-%m-%d %H:%M") -> str:
    """Formats a time in this machine's time zone."""
    return time.strftime(pattern, time.localtime(at_ms / 1000))
