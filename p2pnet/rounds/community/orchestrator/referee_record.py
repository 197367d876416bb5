"""Which trusted nodes compute wrongly, and which of their penalties must be lifted. Sans-I/O.

A few volunteers cannot outvote a referee, or colluders would grant themselves an amnesty. It takes
another trusted node. But if the referees contradict most volunteers with standing, they are all
*doubted*. That is safe, since an attacker with most of the standing could cheat unnoticed anyway.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pnet.base.core import keep_latest
from p2pnet.verification.standings import GROUPS_MAX

CONTRADICTED_MIN = 3  # the referees are not doubted before this many groups in a row
SPOT_CHECKS = 3  # committed updates in a row that a faulty trusted node must reproduce
LIFTED_WITHIN_S = 86_400.0  # older penalties stay, since the referee was probably sound then


@dataclass(frozen=True, slots=True)
class Penalty:
    """A volunteer's penalty. `sole_referee` is empty if a second one has confirmed it."""

    peer: str
    group: str
    had_standing: bool
    at: float
    sole_referee: str = ""


class RefereeRecord:
    """What one network's verification has shown about the trusted nodes.

    Attributes:
        faulty: those that another has outvoted, with the spot checks that they have passed since.
        are_doubted: they have contradicted most volunteers, and have reproduced none since.
    """

    def __init__(self) -> None:
        self.faulty: dict[str, int] = {}
        self.are_doubted = False
        self._unconfirmed: dict[str, Penalty] = {}  # by group: those of a single referee
        self._in_a_row: dict[str, Penalty] = {}  # by group: those since a referee last agreed

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert all(0 <= passed < SPOT_CHECKS for passed in self.faulty.values())
        assert not (self.are_doubted and self._in_a_row)

    def reproduced(self) -> None:
        """Notes that a referee got the same result as a volunteer."""
        self.are_doubted = False
        self._in_a_row = {}

    def penalized(self, penalty: Penalty) -> None:
        """Notes a penalty, in case it must be lifted."""
        if penalty.group not in self._in_a_row:
            keep_latest(self._in_a_row, penalty.group, penalty, GROUPS_MAX)
        if penalty.sole_referee:
            keep_latest(self._unconfirmed, penalty.group, penalty, GROUPS_MAX)

    def doubt(self, standing_left: int, now: float) -> list[Penalty]:
        """Sets `are_doubted` if that is due, and then returns the penalties to lift.

        Args:
            standing_left: how many of the volunteers that are online still have standing.
        """
        recent = [each for each in self._in_a_row.values() if now < each.at + LIFTED_WITHIN_S]
        lost = sum(each.had_standing for each in recent)
        if len(recent) < CONTRADICTED_MIN:
            return []
        if standing_left and lost <= standing_left:
            return []
        self.are_doubted = True
        self._in_a_row = {}
        return recent

    def outvoted(self, referee: str, now: float) -> list[Penalty]:
        """Marks a trusted node as faulty, and returns the penalties to lift."""
        self.faulty[referee] = 0
        own = [each for each in self._unconfirmed.values() if each.sole_referee == referee]
        for each in own:
            del self._unconfirmed[each.group]
        return [each for each in own if now < each.at + LIFTED_WITHIN_S]

    def spot_checked(self, referee: str, *, has_passed: bool) -> bool:
        """Takes a faulty node's replay of a committed update. Returns whether it is restored."""
        self.faulty[referee] = self.faulty[referee] + 1 if has_passed else 0
        if self.faulty[referee] < SPOT_CHECKS:
            return False
        del self.faulty[referee]
        return True
