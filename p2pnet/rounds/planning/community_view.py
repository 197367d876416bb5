"""What the planner knows about a community's machines before a round. Sans-I/O."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from p2pnet.rounds.planning.step_cost import StepCost


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """A member that is online. Speeds are in samples per second, and 0 means unknown.

    Attributes:
        is_trusted: the charter names it. Otherwise it is a volunteer.
        is_ready: it has loaded the job, and has the right to train.
        is_newcomer: no result of it has been reproduced yet.
        needs_trial: it is such a newcomer, and may not train before its trial.
        is_backed_off: it sits out some rounds, since its work was late, unusable or interrupted.
        has_untested_build: its software differs from the trusted nodes', and has passed no trial.
        has_other_rounding: its floating-point rounding differs from all ready trusted nodes'.
        has_weights: it has the round's starting weights, or is only a few deltas behind.
        verification_rate: the probability that its next update is replayed.
        is_replaying: it has replays to do.
        backlog_s: how long those will take; None without any, or until some trainer has been timed.
        has_urgent_trial: it is a trusted node that is about to replay a newcomer's trial.
        observed_speed: timed by the orchestrator, including its transfers.
        guessed_speed: higher than that, to give it another chance after rounds without samples.
            It grows with the root of their number, up to the median speed. While a trusted node
            trains alone, the limit is that node's speed, or less if this machine advertises less.
        claimed_speed: of its last inner loop by its own word, without transfers.
        step_cost: of that inner loop, if it has measured one.
        gflops, up_bytes_per_s, down_bytes_per_s: as it advertises them.
    """

    is_trusted: bool = False
    is_ready: bool = True
    is_newcomer: bool = False
    needs_trial: bool = False
    is_backed_off: bool = False
    has_untested_build: bool = False
    has_other_rounding: bool = False
    has_weights: bool = True
    verification_rate: float = 1.0
    is_replaying: bool = False
    backlog_s: float | None = None
    has_urgent_trial: bool = False
    observed_speed: float = 0.0
    guessed_speed: float = 0.0
    claimed_speed: float = 0.0
    step_cost: StepCost | None = None
    gflops: float = 0.0
    up_bytes_per_s: int = 0
    down_bytes_per_s: int = 0

    @property
    def assumed_speed(self) -> float:
        """The guessed speed if there is one, and otherwise the observed one."""
        return self.guessed_speed or self.observed_speed


Machines = Mapping[str, Machine]  # by peer


@dataclass(frozen=True, slots=True, kw_only=True)
class CommunityView:
    """A community at the start of a round.

    Attributes:
        aggregator: the trusted node that will combine the round's updates.
        knows_trusted_speed: a trusted node has been timed. A round's deadlines follow from that.
        verifiers: how many machines replay an update that is verified.
        overlaps: the next round may start before this one is verified.
        is_unstable: rounding alone changes the job's updates beyond a replay's tolerance.
        mixes_precisions: the ready machines do; see `algorithm.precision`.
        last_round_s: the estimated length of the last round; infinite before the first.
        prefetching: the peers that have been fetching every round's weights.
        is_for_trusted: a trusted node trains this round alone, as volunteers keep missing it.
    """

    machines: Machines
    aggregator: str
    knows_trusted_speed: bool = True
    verifiers: int = 1
    overlaps: bool = True
    is_unstable: bool = False
    mixes_precisions: bool = False
    last_round_s: float = math.inf
    prefetching: tuple[str, ...] = ()
    is_for_trusted: bool = False

    def replays_per_update(self, volunteers: Iterable[str]) -> float:
        """The expected average for the next updates of these peers."""
        rates = [self.machines[peer].verification_rate for peer in volunteers]
        return self.verifiers * statistics.fmean(rates or [1.0])
