"""Paired tests of two models: on the questions that they get right, and on losses. Sans-I/O."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

SIGNIFICANCE = 0.05
LOST_SHARE_MAX = 0.1  # of the right answers; any training changes a few
EXACT_TEST_CHANGES_MAX = 2000
_T_QUANTILE_TERMS = 1.960, 2.372, 2.823, 2.556, 1.590


class PairedCounts(NamedTuple):
    """Of the questions `asked`, the earlier model had `before` right."""

    asked: int
    before: int
    gained: int
    lost: int

    @classmethod
    def of(cls, before: Sequence[bool], after: Sequence[bool]) -> PairedCounts:
        """Counts two models' results on the same questions."""
        pairs = list(zip(before, after, strict=True))
        return cls(len(pairs), sum(before), pairs.count((False, True)), pairs.count((True, False)))

    @property
    def after(self) -> int:
        """The later model's right answers."""
        return self.before + self.gained - self.lost

    @property
    def p_value(self) -> float:
        """How likely equally good models differ as much: McNemar's exact test, two-sided."""
        changed, fewer = self.gained + self.lost, min(self.gained, self.lost)
        if changed > EXACT_TEST_CHANGES_MAX:  # the normal approximation, with continuity correction
            return min(1.0, math.erfc((changed - 2 * fewer - 1) / math.sqrt(2 * changed)))
        tail = sum(math.comb(changed, count) for count in range(fewer + 1))
        return min(1.0, 2 * tail / (1 << changed))

    @property
    def has_lost_many(self) -> bool:
        """Whether the later model has notably fewer right, by chance or not."""
        return self.lost - self.gained > LOST_SHARE_MAX * self.before

    def to_json(self) -> dict[str, float]:
        """The counts as `--json` prints them."""
        return self._asdict() | {"after": self.after, "p_value": self.p_value}


def is_significant(differences: Sequence[float]) -> bool:
    """Whether their mean differs from 0 by more than chance: a paired t-test, two-sided."""
    if (freedom := len(differences) - 1) < 1:
        return False
    # Student's quantile for `SIGNIFICANCE` (Abramowitz and Stegun, 26.7.5).
    quantile = math.fsum(term / freedom**power for power, term in enumerate(_T_QUANTILE_TERMS))
    error = statistics.stdev(differences) / math.sqrt(len(differences))
    return abs(statistics.fmean(differences)) > quantile * error
