"""Throttles a peer that makes very many calls, so that other peers' calls do not wait. Sans-I/O.

gRPC dispatches calls one at a time, in order of arrival. Once one caller saturates the event loop,
every caller waits, before this code could even tell the calls apart.
"""

from __future__ import annotations

import math

from p2pnet.base.core import keep_latest

CALLS_PER_S = 200  # per peer; a machine with 2 busy cores answers three times as many
BURST = 200  # calls that may arrive at once after a pause
ALONE_S = 10.0  # a caller that has been the only one for this long is not throttled
THROTTLED_MAX = 4096


class CallThrottle:
    """Per-caller rate limits by the generic cell rate algorithm (GCRA, ITU-T I.371)."""

    def __init__(self) -> None:
        self._due: dict[str, float] = {}  # each caller's theoretical arrival time
        self._last = ""  # the most recent caller
        self._shared_at = -math.inf  # when the caller last changed

    def wait_s(self, caller: str, now: float) -> float:
        """The seconds that a call arriving now from `caller` must wait."""
        if caller != self._last:
            self._shared_at = now if self._last else -math.inf
            self._last = caller
        if now - self._shared_at > ALONE_S:
            return 0.0
        due = max(self._due.get(caller, now), now)
        keep_latest(self._due, caller, due + 1 / CALLS_PER_S, THROTTLED_MAX)
        return max(0.0, due - now - BURST / CALLS_PER_S)
