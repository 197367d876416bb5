"""Results of the runtime benchmarks: table lines, figures and goals."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from benchmarks.figures import Figure

P2PNET, HIVEMIND = "p2pnet", "hivemind"
T = TypeVar("T")


@dataclass(frozen=True)
class Run:
    """Options for running the rows.

    Attributes:
        hivemind: it is installed, and is measured too.
        smoke: only check that the rows run; the figures are meaningless.
        random_weights: download no model, and use random weights in its shape.
        quick: long measurements are shortened.
    """

    rounds: int
    hivemind: bool
    smoke: bool = False
    random_weights: bool = False
    quick: bool = False

    def size(self, full: T, smallest: T) -> T:
        """Chooses between a row's full size and its smoke-test size."""
        return smallest if self.smoke else full


@dataclass(frozen=True)
class Goal:
    """Bounds for p2pnet's figure, and for its ratio to the rival's."""

    ratio_max: float = math.inf
    ratio_min: float = 0.0
    value_max: float = math.inf
    value_min: float = 0.0

    def verdict(self, ours: float | None, rivals: float | None) -> str:
        """Describes the goal and whether it is met."""
        about_ratio = self.ratio_max < math.inf or self.ratio_min > 0
        if ours is None or (about_ratio and not rivals):
            return "not measured"
        ratio = ours / rivals if rivals else math.nan
        bounds = (
            (f"ratio ≤ {self.ratio_max:.2f}", ratio, 0.0, self.ratio_max),
            (f"ratio ≥ {self.ratio_min:.2g}", ratio, self.ratio_min, math.inf),
            (f"≤ {self.value_max:g}", ours, 0.0, self.value_max),
            (f"≥ {self.value_min:g}", ours, self.value_min, math.inf),
        )
        asked = [bound for bound in bounds if bound[2] > 0 or bound[3] < math.inf]
        met = all(low <= value <= high for _, value, low, high in asked)
        return f"{', '.join(name for name, *_ in asked)}: {'met' if met else 'missed'}"


@dataclass(frozen=True)
class Line:
    """One line of the table.

    Attributes:
        figures: by system, in column order.
        ours, rival: the numerator and denominator of the ratio.
    """

    name: str
    unit: str
    figures: Mapping[str, Figure]
    rival: str = HIVEMIND
    goal: Goal | None = None
    ours: str = P2PNET

    @property
    def ratio(self) -> float | None:
        """Our figure divided by the rival's; None if either is missing."""
        ours, rivals = self._value(self.ours), self._value(self.rival)
        return ours / rivals if ours is not None and rivals else None

    @property
    def verdict(self) -> str:
        """Whether the goal is met; empty if there is none."""
        if self.goal is None:
            return ""
        ours, rivals = self._value(self.ours), self._value(self.rival)
        return self.goal.verdict(ours, rivals)

    def _value(self, who: str) -> float | None:
        figure = self.figures.get(who)
        return figure.value if figure else None


@dataclass(frozen=True)
class Results:
    """The results of one benchmark row.

    Attributes:
        remarks: sentences to print below the table.
        samples: the raw measurements, for the JSON.
    """

    lines: Sequence[Line]
    remarks: Sequence[str] = ()
    samples: Mapping[str, object] = field(default_factory=dict)


def summarize(values: Sequence[float]) -> Figure:
    """The median, minimum and maximum over the rounds."""
    return Figure(statistics.median(values), min(values), max(values), len(values))
