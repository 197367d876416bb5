"""A community's uncommitted rounds, and the weights that they start from. Sans-I/O.

In training version 2 a round starts from the provisional result of the one before, while that is
verified. If an update is then rejected, its round's outer step is repeated without it, and the
later rounds are discarded.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable
from dataclasses import dataclass, field

from p2pnet.features.diloco.community.cases import Result
from p2pnet.features.diloco.community.timed_round import TimedRound
from p2pnet.features.diloco.planners import Plan, RoundPlanner
from p2pnet.v1 import common_pb2
from p2pnet.v1.pnode_pb2 import RoundStart

# Enough to replace a verifier that leaves near the end of its replay, without holding up training.
UNCOMMITTED_MAX = 4
DELTAS_MAX = 3  # that a peer applies to catch up; more would be as large as the weights


@dataclass(slots=True, eq=False)
class OpenRound:
    """A round that is not committed yet.

    Attributes:
        planner: has planned this round, and no later one.
        asked_at: when each trainer was told of its inner loop, which its replays precede.
        waiting_since: the last report of an update, or later the request for the outer step.
        holding_s: how long the aggregator needed for the updates after the last report.
        due: by when the aggregator must have done what it is asked for.
        result: in training version 2, the next round's start, once the outer step is applied.
    """

    start: RoundStart
    planner: RoundPlanner
    plan: Plan
    clock: TimedRound
    asked_at: dict[str, float] = field(default_factory=dict)
    updates: dict[str, Result] = field(default_factory=dict)
    is_collecting: bool = True
    has_wrapped_up: bool = False
    waiting_since: float = 0.0
    holding_s: float = 0.0
    new_step: int = 0
    due: float = math.inf
    result: RoundStart | None = None
    has_rejection: bool = False
    is_committing: bool = False

    @property
    def after(self) -> int:
        """The step that it starts from."""
        return int(self.start.step)

    @property
    def units(self) -> list[common_pb2.Signed]:
        """The updates in its outer step."""
        return [self.updates[peer].signed for peer in self.clock.counted]

    @property
    def result_base(self) -> bytes:
        """The base of `result`; empty without one."""
        return b"" if self.result is None else self.result.base

    @property
    def awaits_outer_step(self) -> bool:
        """Whether the aggregator should apply it now."""
        return bool(self.clock.counted) and self.result is None and not self.is_committing

    @property
    def wraps_up(self) -> bool:
        """Whether stragglers are still to be told to end early."""
        return self.is_collecting and not self.has_wrapped_up and self.planner.patience == 0

    def deadline(self) -> float:
        """When it needs attention next."""
        if not self.is_collecting:
            return self.due
        return min(self.clock.deadline(), self.clock.wrap_up_at if self.wraps_up else math.inf)


class Starts:
    """The starts that the aggregator has published, as long as they may be needed.

    Attributes:
        newest: the one that the next round starts from; None until the last commit is published.
    """

    def __init__(self) -> None:
        self.newest: RoundStart | None = None
        self._by_base: dict[bytes, RoundStart] = {}

    def move_to(self, start: RoundStart | None) -> None:
        """Sets `newest`."""
        self.newest = start
        if start is not None:
            self._by_base.pop(start.base, None)
            self._by_base[start.base] = start

    def recent(self) -> list[bytes]:
        """The bases from which few deltas lead to the newest start, including its own."""
        found, start = list[bytes](), self.newest
        while start is not None and len(found) <= DELTAS_MAX:
            found.append(start.base)
            start = self._by_base.get(start.previous)
        return found

    def keep(self, needed: Iterable[bytes]) -> None:
        """Forgets the starts that are neither recent nor needed."""
        kept: Container[bytes] = {*needed, *self.recent()}
        self._by_base = {base: each for base, each in self._by_base.items() if base in kept}

    def all(self) -> list[RoundStart]:
        """The starts for a request, the newest last."""
        return list(self._by_base.values())
