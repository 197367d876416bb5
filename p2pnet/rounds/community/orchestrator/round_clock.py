"""The deadlines of one round in a community. Sans-I/O.

In a swarm they follow from the first updates that arrive. Among strangers, fast peers could
then cut off the others, and a stalling majority could hold a round open. So here they are multiples
of a *usual time* for the inner loop, which is tied to the time that a trusted node needs.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from p2pnet.rounds.rounds import ROUND_GRACE_S

SLOWDOWN_MAX = 16.0  # the usual time is at most this multiple of a trusted node's

# Multiples of the usual time.
WRAP_UP = 1.25
CLOSE = 2.0
REPLAY = 3.0

# Multiples of the planned time. They can be tight, since the steps before a wrap-up still count.
PLANNED_WRAP_UP = 1.1
EARLIEST_WRAP_UP = 0.8  # once half of the trainers have finished
EARLIEST_ROUGH_WRAP_UP = 0.25  # likewise, if the fast ones may be much faster than was measured


@dataclass(slots=True)
class RoundClock:
    """A round's times, on the orchestrator's clock.

    Attributes:
        expected_s: the median trainer's time, according to earlier rounds; 0 if unknown.
        slack_s: the time that is allowed for one transfer of weights or of an update.
        planned_s: the time that the shares are sized for; infinite if too few speeds are known.
        is_rough: `planned_s` follows from rough speeds.
        usual_s: the usual time for an inner loop; infinite until the clock is `set`.
    """

    began: float
    expected_s: float = 0.0
    slack_s: float = 0.0
    planned_s: float = math.inf
    is_rough: bool = False
    usual_s: float = math.inf

    @property
    def is_set(self) -> bool:
        """Whether the usual time is known."""
        return self.usual_s < math.inf

    def set(self, finished_at: float) -> None:
        """Fixes the usual time, once, from when a trusted node has finished or would finish."""
        if not self.is_set:
            took_s = finished_at - self.began
            self.usual_s = min(max(took_s, self.expected_s), SLOWDOWN_MAX * took_s)

    @property
    def round_s(self) -> float:
        """The best estimate of how long the round's inner loops take."""
        return self.expected_s or self.usual_s

    def wrap_up_at(self, *, have_half_finished: bool) -> float:
        """When trainers should end their inner loops with the steps that they have done."""
        earliest = EARLIEST_ROUGH_WRAP_UP if self.is_rough else EARLIEST_WRAP_UP
        share = earliest if have_half_finished else PLANNED_WRAP_UP
        return self.began + min(WRAP_UP * self.usual_s + ROUND_GRACE_S, share * self.planned_s)

    @property
    def close_at(self) -> float:
        """When the trainers that have not reported an update are left out."""
        return self.began + CLOSE * self.usual_s + self.slack_s

    @property
    def fetched_by(self) -> float:
        """When the updates that the aggregator has not been able to fetch are left out."""
        return self.close_at + self.usual_s + self.slack_s

    @property
    def replay_s(self) -> float:
        """The time that a verifier gets."""
        return REPLAY * self.usual_s + self.slack_s
