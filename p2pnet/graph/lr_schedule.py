"""Learning-rate schedules, which depend only on the step number. Sans-I/O."""

from __future__ import annotations

import math
from dataclasses import dataclass

from p2pnet.errors import SpecError

KINDS = CONSTANT, COSINE, STEP, WSD = ("constant", "cosine", "step", "wsd")
STEPS_MAX = 2**53
WARMUP_SHARE, WARMUP_STEPS_MAX = 0.05, 100  # of a job with the default schedule


@dataclass(frozen=True, slots=True)
class Schedule:
    """The factor by which the optimizer's learning rate is multiplied.

    It rises linearly during the first `warmup` steps. Then it stays constant, decays to 0 along a
    cosine until the job's last step, or is multiplied by `factor` every `every` steps. With `wsd`
    (warm-up, stable, decay) it stays for half of the remaining steps, and then falls linearly to 0.
    """

    kind: str = CONSTANT
    warmup: int = 0
    every: int = 0
    factor: float = 1.0

    def check(self) -> None:
        """Raises SpecError if the schedule is invalid."""
        if self.kind not in KINDS or not 0 <= self.warmup <= STEPS_MAX:
            raise SpecError(f"a schedule is one of {', '.join(KINDS)}, with a warm-up of steps")
        if self.kind == STEP and not (1 <= self.every <= STEPS_MAX and 0 < self.factor <= 10):
            raise SpecError("a schedule by steps looks like step:1000:0.5")

    @property
    def changes(self) -> bool:
        """Whether the learning rate ever changes."""
        return self.kind != CONSTANT or self.warmup > 0

    def rate(self, number: int, steps: int) -> float:
        """The factor for step `number`, from 1, of a job of `steps`."""
        done = number - 1 - self.warmup
        if done < 0:
            return number / (self.warmup + 1)
        if self.kind == WSD:
            return min(1.0, 2 * (1 - done / max(1, steps - self.warmup)))
        if self.kind == COSINE:
            # Rounded, as machines may differ in a cosine's last bits.
            share = done / max(1, steps - self.warmup)
            return round(0.5 * (1 + math.cos(math.pi * share)), 12)
        return float(self.factor ** (done // self.every)) if self.kind == STEP else 1.0


def usual_schedule(steps: int, warmup: int | None) -> Schedule:
    """The default of a language model's job of so many steps, if its rules have `wsd`."""
    if warmup is None:
        warmup = min(WARMUP_STEPS_MAX, int(WARMUP_SHARE * steps))
    return Schedule(WSD, warmup)


def parse_schedule(text: str, warmup: int = 0) -> Schedule:
    """Parses `constant`, `cosine`, `wsd` or `step:EVERY:FACTOR`; raises SpecError."""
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
