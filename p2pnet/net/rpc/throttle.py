"""Delays the calls of a peer that makes very many, so that the calls of others do not wait.

gRPC hands over calls one at a time, in the order in which they came. So once one caller keeps the
event loop busy, everybody waits, before anything here could tell whose call is whose. Pure.
"""

from __future__ import annotations

import math

from p2pnet.base.core import keep_latest

CALLS_PER_S = 200  # of one peer; a machine with 2 busy cores answers three times as many
BURST = 200  # calls that may come at once, after a pause
ALONE_S = 10.0  # after which a caller without others need not wait
CALLERS_MAX = 4096


class Turns:
    """When each call may begin: the generic cell rate algorithm (ITU-T I.371)."""

    def __init__(self) -> None:
        self._due: dict[str, float] = {}  # when a caller's next call would come at an even rate
        self._last = ""  # who called
        self._shared_at = -math.inf  # when somebody else than before did

    def wait_s(self, caller: str, now: float) -> float:
        """How long a call of `caller` that has come now has to wait."""
        if caller != self._last:
            self._shared_at = now if self._last else -math.inf
            self._last = caller
        if now - self._shared_at > ALONE_S:
            return 0.0
        due = max(self._due.get(caller, now), now)
        keep_latest(self._due, caller, due + 1 / CALLS_PER_S, CALLERS_MAX)
        return max(0.0, due - now - BURST / CALLS_PER_S)
