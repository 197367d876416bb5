"""Exponential backoff: the rounds that a group sits out after it has not delivered. Sans-I/O.

A *fault* is work that is late or unusable. An *interruption* is work that ends because its machine
pauses or goes offline. Anyone can claim that, so it costs a few rounds too, but never more.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.base.core import keep_latest
from p2pnet.verification.standings import GROUPS_MAX

FAULTS_MAX = 8  # so a group sits out at most 128 rounds
INTERRUPTED_ROUNDS_MAX = 2
HALF_LIFE_S = 86_400.0  # both counts halve in this time, and also with each right result


@dataclass(slots=True)
class Backoff:
    """A group's recent failures as of the time `at`, and the last round that it sits out."""

    at: float
    faults: float = 0.0
    interruptions: float = 0.0
    until_round: int = -1
    is_for_fault: bool = False

    def forgive(self, halvings: float) -> None:
        """Lowers the counts of faults and of interruptions."""
        self.faults *= 0.5**halvings
        self.interruptions *= 0.5**halvings


class Backoffs:
    """The backoffs in one network. A failure during a backoff does not count again."""

    def __init__(self) -> None:
        self._by_group: dict[str, Backoff] = {}

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert "" not in self._by_group
        assert len(self._by_group) <= GROUPS_MAX

    def current(self, group: str, round_number: int) -> Backoff | None:
        """A group's failures, if it must sit out this round for them."""
        backoff = self._by_group.get(group)
        return backoff if backoff is not None and round_number <= backoff.until_round else None

    def missed(self, group: str, round_number: int, now: float) -> None:
        """Has a group sit out one round, and twice as many with each further fault."""
        backoff = self._updated(group, now)
        if round_number > backoff.until_round or not backoff.is_for_fault:
            backoff.faults = min(FAULTS_MAX, backoff.faults + 1)
            until_round = round_number + round(2 ** (backoff.faults - 1))
            backoff.until_round = max(backoff.until_round, until_round)
            backoff.is_for_fault = True

    def interrupted(self, group: str, round_number: int, now: float) -> None:
        """Has a group sit out the rest of this round, and one more for each recent interruption."""
        backoff = self._updated(group, now)
        if round_number > backoff.until_round:
            backoff.until_round = round_number + round(backoff.interruptions)
            backoff.is_for_fault = False
            backoff.interruptions = min(INTERRUPTED_ROUNDS_MAX, backoff.interruptions + 1)

    def delivered(self, group: str) -> None:
        """Takes an update or a replay that was right."""
        if group in self._by_group:
            self._by_group[group].forgive(1)

    def _updated(self, group: str, now: float) -> Backoff:
        backoff = self._by_group.get(group) or Backoff(now)
        backoff.forgive((now - backoff.at) / HALF_LIFE_S)
        backoff.at = now
        if group:  # trusted nodes have none
            keep_latest(self._by_group, group, backoff, GROUPS_MAX)
        return backoff
