"""Counts the sessions that were used lately, which is a host's load. Sans-I/O."""

from __future__ import annotations

from collections import Counter

from p2pnet.base.core import keep_latest

RECENT_SESSION_S = 30.0  # longer than a slow host takes for a chunk
RECENT_SESSIONS_MAX = 1024


class RecentSessions:
    """Where and when each session was last used. Hosts and their clients count alike."""

    def __init__(self) -> None:
        self._uses: dict[bytes, tuple[str, float]] = {}

    def used(self, session: bytes, host: str, now: float) -> None:
        keep_latest(self._uses, session, (host, now), RECENT_SESSIONS_MAX)

    def host_of(self, session: bytes) -> str | None:
        return self._uses[session][0] if session in self._uses else None

    def counts(self, now: float) -> Counter[str]:
        """The number of recent sessions, by host."""
        return Counter(host for host, at in self._uses.values() if now < at + RECENT_SESSION_S)
