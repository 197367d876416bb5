"""Which inner loops may multiply in float16, so that others can still verify them. Sans-I/O.

float16 earns no wider tolerance, since anybody can claim it. Instead, three causes of the distance
between honest updates are avoided:

- Adam's first step is a sign, so rounding flips whole steps of small gradients. Later steps dilute
  that. So all machines compute short inner loops in float32.
- With 4 bits, a small difference moves some values by a whole level. So in a round that
  `mixes_precisions`, updates have 8 bits.
- Inner loops drift apart with their length. So such a round is short.

See docs/design/verification.md for the measurements.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from p2pnet.graph.attestations import is_coarse
from p2pnet.rounds.algorithm.assignments import Assignment

FLOAT16_STEPS_MIN = 8
MIXED_STEPS_MAX = 30  # that the planner chooses for a round that mixes precisions


class Rounding(NamedTuple):
    """What determines the bits of a machine's results."""

    fingerprint: str
    software: str = ""


def allows_float16(assignment: Assignment, steps_max: float) -> bool:
    """Whether an inner loop that ends after at most so many steps may multiply in float16."""
    steps = min(assignment.steps, steps_max)
    return bool(assignment.positions) and (assignment.is_gradient or steps >= FLOAT16_STEPS_MIN)


def mixes_precisions(machines: Iterable[Rounding]) -> bool:
    """Whether the results of these machines may differ by more than float32's rounding.

    Those of two cards do, unless they round exactly alike.
    """
    kinds = set(machines)
    return len(kinds) > 1 and any(is_coarse(kind.fingerprint) for kind in kinds)
