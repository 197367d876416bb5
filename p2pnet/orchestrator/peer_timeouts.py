"""Timeouts that back off for peers that were taken for failed. Sans-I/O.

Moving a network costs its peers CPU time. If they are overloaded, they then miss the next deadline
too, and with fixed timeouts the network would move for ever. A peer that has really died is also
noticed by gossip, which these timeouts do not delay.
"""

from __future__ import annotations

from p2pnet.base.core import keep_latest

FACTOR_MAX = 8
RESET_AFTER_S = 600.0
PEERS_MAX = 1024


class PeerTimeouts:
    """How long to wait for each peer's answer."""

    def __init__(self, usual_s: float) -> None:
        self._usual_s = usual_s
        self._raised: dict[str, tuple[float, float]] = {}  # peer -> its timeout, and until when

    def of(self, peer_id: str, now: float) -> float:
        """The peer's current timeout, in seconds."""
        timeout_s, until = self._raised.get(peer_id, (self._usual_s, now))
        return timeout_s if now < until else self._usual_s

    def back_off(self, peer_id: str, now: float) -> None:
        """Doubles the timeout of a peer that has lost a network because it did not answer."""
        timeout_s = min(2 * self.of(peer_id, now), FACTOR_MAX * self._usual_s)
        keep_latest(self._raised, peer_id, (timeout_s, now + RESET_AFTER_S), PEERS_MAX)
