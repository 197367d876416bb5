"""Measures where the time of rounds goes, for the planner. Sans-I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from statistics import median

from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator.placement.cost_model import HostView
from p2pnet.rounds.planning.community_view import Machine
from p2pnet.rounds.planning.round_sizes import Conditions
from p2pnet.rounds.planning.step_cost import StepCost

ROUNDS_TIMED = 5


@dataclass(frozen=True, slots=True)
class _Round:
    trainers: int
    speed: float
    overhead_s: float
    step_cost: StepCost | None = None


class RoundTimes:
    """The recent rounds of one job. Medians keep single peers from deciding the result.

    Waiting for stragglers or verifiers is no overhead, since longer rounds would not shorten it.
    """

    def __init__(self) -> None:
        self._reports: list[tuple[float, float]] = []  # speed, and the time besides training
        self._step_costs: list[StepCost] = []  # of the peers that have measured theirs
        self._rounds: deque[_Round] = deque(maxlen=ROUNDS_TIMED)

    def reported(
        self, samples: float, seconds: float, elapsed_s: float, step_cost: StepCost | None
    ) -> float:
        """Takes a peer's inner loop, which took `seconds` of the `elapsed_s` until its report.

        Returns its samples per second.
        """
        seconds = min(seconds, elapsed_s) if seconds > 0 else elapsed_s
        speed = samples / max(1e-6, seconds)
        self._reports.append((speed, elapsed_s - seconds))
        if step_cost is not None:
            self._step_costs.append(step_cost)
        return speed

    def ended(self, outer_s: float) -> None:
        """Ends a round, which needed this long to collect its updates and apply the outer step."""
        if reports := self._reports:
            speed, besides_s = (median(column) for column in zip(*reports, strict=True))
            is_measured = 2 * len(self._step_costs) > len(reports)
            cost = StepCost.median(self._step_costs) if is_measured else None
            self._rounds.append(_Round(len(reports), speed, besides_s + outer_s, cost))
        self._reports, self._step_costs = [], []

    def conditions(
        self, links: Sequence[MemberView | None], *, has_aggregator: bool = False
    ) -> Conditions:
        """The conditions of a round among these peers, whose slowest link carries all updates.

        A community names only its aggregator here, and its planner adds the other machines.
        """
        known, rounds = list(filter(None, links)), self._rounds or [_Round(0, 0.0, 0.0)]
        costs = [each.step_cost for each in rounds if each.step_cost]
        return Conditions(
            machines=len(links),
            trainers=len(links),
            speed=median(each.speed for each in rounds),
            step_cost=StepCost.median(costs) if costs else None,
            overhead_s=median(each.overhead_s for each in rounds),
            overhead_trainers=median(each.trainers for each in rounds),
            up_bytes_per_s=_slowest(each.up_bytes_per_s for each in known),
            down_bytes_per_s=_slowest(each.down_bytes_per_s for each in known),
            has_aggregator=has_aggregator,
        )


def with_trainer_links(given: Conditions, links: Sequence[Machine | HostView]) -> Conditions:
    """Adds the median volunteer's bandwidth, which rounds of an aggregator alone do not show."""
    up = [each.up_bytes_per_s for each in links if each.up_bytes_per_s]
    down = [each.down_bytes_per_s for each in links if each.down_bytes_per_s]
    return replace(
        given,
        trainer_up_bytes_per_s=median(up or [0]),
        trainer_down_bytes_per_s=median(down or [0]),
    )


def _slowest(rates: Iterable[int]) -> int:
    """The lowest of the rates that have been measured; 0 if none has."""
    return min(filter(None, rates), default=0)
