"""How a machine's step time depends on its batch, by its own measurement. Sans-I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

FIXED_SHARE_MAX = 0.9  # of a step; a measurement cannot tell how much less its samples take


@dataclass(frozen=True, slots=True)
class StepCost:
    """A step takes `fixed_s`, and `sample_s` for each sample."""

    fixed_s: float
    sample_s: float

    @classmethod
    def of(cls, samples: float, steps: int, seconds: float, fixed_s: float) -> StepCost | None:
        """From an inner loop and its machine's `StepTimes`; None if that is unknown or false."""
        if not (samples > 0 and 0 < fixed_s * steps < 2 * seconds < float("inf")):
            return None
        fixed_s = min(fixed_s, FIXED_SHARE_MAX * seconds / steps)
        return cls(fixed_s, (seconds - fixed_s * steps) / samples)

    @classmethod
    def median(cls, costs: Sequence[StepCost]) -> StepCost:
        """That of a typical machine among some."""
        return cls(median(each.fixed_s for each in costs), median(each.sample_s for each in costs))

    def speed(self, step_s: float) -> float:
        """The samples per second, with the batch whose step takes so long."""
        return (1 - min(FIXED_SHARE_MAX, self.fixed_s / step_s)) / self.sample_s
