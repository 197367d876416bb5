"""Learning rates that change during a training job: by the number of its step alone. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass

from p2pnet.errors import SpecError

KINDS = CONSTANT, COSINE, STEP = ("constant", "cosine", "step")
STEPS_MAX = 2**53


@dataclass(frozen=True, slots=True)
class Schedule:
    """The factor by which the optimizer's learning rate is multiplied.

    It rises in equal parts during the first `warmup` steps; then it stays, falls to 0 as a cosine
    until the job's last step, or is multiplied by `factor` after every so many steps (`every`).
    """

    kind: str = CONSTANT
    warmup: int = 0
    every: int = 0
    factor: float = 1.0

    def check(self) -> None:
        """Raises SpecError for an invalid one."""
        if self.kind not in KINDS or not 0 <= self.warmup <= STEPS_MAX:
            raise SpecError(f"a schedule is one of {', '.join(KINDS)}, with a warm-up of steps")
        if self.kind == STEP and not (1 <= self.every <= STEPS_MAX and 0 < self.factor <= 10):
            raise SpecError("a schedule by steps looks like step:1000:0.5")

    @property
    def changes(self) -> bool:
        """Whether the rate is not always the same."""
        return self.kind != CONSTANT or self.warmup > 0

    def rate(self, number: int, steps: int) -> float:
        """The factor for step `number`, from 1, of a job of `steps`."""
        done = number - 1 - self.warmup
        if done < 0:
            return number / (self.warmup + 1)
        if self.kind == COSINE:
            # Rounded, as machines may differ in a cosine's last bits.
            share = done / max(1, steps - self.warmup)
            return round(0.5 * (1 + math.cos(math.pi * share)), 12)
        return float(self.factor ** (done // self.every)) if self.kind == STEP else 1.0


def parse_schedule(text: str, warmup: int = 0) -> Schedule:
    """A schedule as users write it: constant, cosine, or step:EVERY:FACTOR. Raises SpecError."""
    if not isinstance(text, str):
        raise SpecError(
            f"a schedule is constant, cosine or step:STEPS:FACTOR, not a {type(text).__name__}: "
            "for others train an epoch at a time, with lr=..."
        )
    kind, _, rest = text.strip().lower().partition(":")
    every, _, factor = rest.partition(":")
    try:
        schedule = Schedule(kind, warmup, int(every or 0), float(factor or 1))
    except ValueError:
        schedule = Schedule("")
    schedule.check()
    return schedule
