"""Decides when members' hints of a newer charter are worth a lookup. Sans-I/O.

Any member can claim any version. Lookups that find nothing therefore back off, separately for
trusted nodes and for others, so that strangers cannot delay the news.
"""

from __future__ import annotations

from dataclasses import dataclass

FIRST_WAIT_S, LONGEST_WAIT_S = 1.0, 60.0


@dataclass(slots=True)
class _Source:
    is_pending: bool = False
    not_before: float = 0.0
    wait_s: float = FIRST_WAIT_S


class CharterHints:
    """Hints that have not been followed up yet."""

    def __init__(self) -> None:
        self._sources = {True: _Source(), False: _Source()}  # by whether they are trusted

    def heard(self, *, is_trusted: bool) -> None:
        """Records that a member claims to know a newer version."""
        self._sources[is_trusted].is_pending = True

    def take_due(self, now: float) -> bool:
        """Whether to look up the charter now; the hints then count as followed up."""
        due = [
            each for each in self._sources.values() if each.is_pending and each.not_before <= now
        ]
        for source in due:
            source.is_pending, source.not_before = False, now + source.wait_s
            source.wait_s = min(2 * source.wait_s, LONGEST_WAIT_S)
        return bool(due)

    def adopted(self) -> None:
        """Records that a newer version was found, which ends the backoff."""
        for source in self._sources.values():
            source.not_before, source.wait_s = 0.0, FIRST_WAIT_S
