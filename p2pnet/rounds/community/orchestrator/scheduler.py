"""Shows a community to the planner, and remembers what it decides. Sans-I/O."""

from __future__ import annotations

import math
import random
import statistics
from dataclasses import replace

from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.rounds.algorithm.assignments import TRAINERS_MAX
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.round_chain import RoundChain
from p2pnet.rounds.community.orchestrator.trust import Status
from p2pnet.rounds.community.orchestrator.verification import CommunityVerification
from p2pnet.rounds.planning.community_planner import (
    Decision,
    plan_community_round,
    speedup_over,
    why_unable,
)
from p2pnet.rounds.planning.community_view import CommunityView, Machine
from p2pnet.rounds.planning.job_view import JobView
from p2pnet.rounds.planning.round_plan import Idle, RoundPlan, Wait
from p2pnet.rounds.planning.speed_estimates import advertised_share

# A rejection wastes the rounds that have built on it. So rounds overlap only while few have one, by
# a moving average with this weight.
REJECTED_SHARE_MAX = 0.15
REJECTED_WEIGHT = 0.1
GROWTH_MIN = 1.25  # of the machines that can train, before a round is cut short for them


class Scheduler:
    """What lasts from one plan of a network's rounds to the next.

    Attributes:
        prefetching: the peers that fetch all weights that the aggregator publishes, so that they
            can train or verify at once.
    """

    def __init__(
        self,
        network: ControllerState,
        roster: Roster,
        verification: CommunityVerification,
        rng: random.Random,
    ) -> None:
        self.prefetching: dict[str, None] = {}
        self._network = network
        self._roster = roster
        self._trust = roster.trust
        self._verification = verification
        self._rng = rng
        self._prefetching_max = 2 * TRAINERS_MAX
        self._rejected_share = 0.0
        self._too_slow: frozenset[str] = frozenset()
        self._ready_max = 0  # the most machines that a plan of this job could choose from

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert not any(peer in self._roster.fast for peer in self._too_slow)
        assert 0 <= self._rejected_share <= 1

    @property
    def overlaps(self) -> bool:
        """Whether a round may start before the last one is verified."""
        return self._rejected_share < REJECTED_SHARE_MAX

    def round_ended(self, *, has_rejection: bool) -> None:
        """Counts a round whose verification is over."""
        self._rejected_share += REJECTED_WEIGHT * (has_rejection - self._rejected_share)

    def offer(self, peer: str) -> None:
        """Has a peer prefetch weights, if it can train and is needed."""
        if peer in self.prefetching:
            return
        has_room = len(self.prefetching) < self._prefetching_max
        is_needed = peer in self._trust.referees or (has_room and peer not in self._too_slow)
        if is_needed and self._can_train(peer):
            self.prefetching[peer] = None

    def why_idle(self, peer: str) -> str:
        """Why a peer with standing will be idle for more than a round; may be empty."""
        if self._verification.penalties.is_unstable and self._has_other_rounding(peer):
            return Idle.UNSTABLE_JOB.value
        if peer in self._too_slow:
            return Idle.TOO_SLOW.value
        is_full = len(self.prefetching) >= self._prefetching_max
        return Idle.NO_SLOT.value if is_full and peer not in self.prefetching else ""

    def plan(self, job: JobView, chain: RoundChain, *, is_for_trusted: bool) -> RoundPlan | Wait:
        """Plans the next round. The caller must begin it, unless it has to wait."""
        community = replace(self._view(chain), is_for_trusted=is_for_trusted)
        decision = plan_community_round(job, community, self._rng)
        self._remember(decision, community)
        self._ready_max = max(self._ready_count, self._ready_max if chain.last_begun else 0)
        return decision.outcome

    def speedup_by_arrivals(self, current: RoundPlan, chain: RoundChain) -> float:
        """How much faster a round would be with the machines that have become ready since it began.

        They count only if they are more than this job has ever had. So nobody can interrupt round
        after round by leaving and returning.
        """
        if (count := self._ready_count) < GROWTH_MIN * self._ready_max:
            return 1.0
        self._ready_max = count
        outcome = plan_community_round(current.job, self._view(chain), self._rng).outcome
        return speedup_over(current, outcome)

    @property
    def _ready_count(self) -> int:
        held, referees = self._roster.weights_held, self._trust.referees
        return sum(peer in referees or bool(held.get(peer)) for peer in self.prefetching)

    # The planner's input

    def _view(self, chain: RoundChain) -> CommunityView:
        return CommunityView(
            machines=self._machines(chain),
            aggregator=chain.aggregator,
            knows_trusted_speed=self._roster.trusted_speed > 0,
            verifiers=self._trust.verifiers_per_update,
            overlaps=self.overlaps,
            is_unstable=self._verification.penalties.is_unstable,
            mixes_precisions=self._roster.mixes_precisions,
            last_round_s=math.inf if chain.last_begun is None else chain.last_begun.clock.round_s,
            prefetching=tuple(self.prefetching),
        )

    def _machines(self, chain: RoundChain) -> dict[str, Machine]:
        roster, verification, queue = self._roster, self._verification, self._verification.queue
        recent, replaying, backlog_s = chain.recent(), queue.busy_peers(), verification.backlog_s()
        machines = {}
        for peer in roster.by_peer:
            machine, member = self._eligibility(peer), self._network.hosts.members.get(peer)
            if machine.is_ready:
                machine = replace(
                    machine,
                    has_weights=roster.weights_held.get(peer) in recent,
                    verification_rate=verification.replay_chance(peer),
                    is_replaying=peer in replaying,
                    backlog_s=backlog_s.get(peer),
                    has_urgent_trial=machine.is_trusted and queue.has_urgent_trial(peer),
                    observed_speed=roster.speeds.get(peer, 0.0),
                    guessed_speed=roster.assumed_speeds.guesses.get(peer, 0.0),
                    claimed_speed=roster.claimed_speeds.get(peer, 0.0),
                    step_cost=roster.step_costs.get(peer),
                    gflops=member.gflops * member.workers if member else 0.0,
                    up_bytes_per_s=member.up_bytes_per_s if member else 0,
                    down_bytes_per_s=member.down_bytes_per_s if member else 0,
                )
            machines[peer] = machine
        return machines

    def _eligibility(self, peer: str) -> Machine:
        """A machine with only the fields that decide whether it can train at all."""
        roster, is_trusted = self._roster, peer in self._trust.exempt
        if not roster.is_ready(peer):
            return Machine(is_trusted=is_trusted, is_ready=False)
        return Machine(
            is_trusted=is_trusted,
            is_newcomer=self._trust.status(peer) is Status.NEWCOMER,
            needs_trial=self._trust.is_stranger(peer),
            is_backed_off=roster.backoff(peer) is not None,
            has_untested_build=not roster.builds.is_admitted(peer),
            has_other_rounding=self._has_other_rounding(peer),
        )

    def _can_train(self, peer: str) -> bool:
        return not why_unable(
            self._eligibility(peer),
            is_unstable=self._verification.penalties.is_unstable,
        )

    def _has_other_rounding(self, peer: str) -> bool:
        fingerprints = self._roster.ready(self._trust.referees).values()
        return self._roster.by_peer[peer].fingerprint not in fingerprints

    # Its output

    def _remember(self, decision: Decision, community: CommunityView) -> None:
        roster, idle = self._roster, decision.outcome.idle
        roster.fast = decision.fast_verifiers
        self._too_slow = frozenset(peer for peer, why in idle.items() if why is Idle.TOO_SLOW)
        if decision.prefetch is not None:
            referees = roster.ready(self._trust.referees)
            self.prefetching = dict.fromkeys((*referees, *decision.prefetch.peers))
            self._prefetching_max = decision.prefetch.peers_max
        if isinstance(plan := decision.outcome, RoundPlan):
            for peer in decision.passed_over:
                roster.assumed_speeds.raise_guess(peer, self._guess_max(peer, plan, community))

    def _guess_max(self, peer: str, plan: RoundPlan, community: CommunityView) -> float:
        """The highest speed to guess for a peer: the median, or by what it advertises."""
        if plan.idle[peer] is not Idle.ONE_TRAINER:
            return statistics.median(self._roster.assumed_speeds.values() or [0.0])
        (trainer,) = (community.machines[each] for each in plan.assignments)
        return trainer.assumed_speed * advertised_share(community.machines[peer], trainer)
