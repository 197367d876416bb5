"""Decides who trains in a community's round, and who prefetches its weights. Sans-I/O."""

from __future__ import annotations

import math
import random
import statistics
from collections.abc import Mapping
from dataclasses import replace

from p2pnet.features.diloco.algorithm.assignments import TRAINERS_MAX
from p2pnet.features.diloco.community.orchestrator.roster import Roster
from p2pnet.features.diloco.community.orchestrator.round_chain import RoundChain
from p2pnet.features.diloco.community.orchestrator.speed_estimates import SpeedEstimates
from p2pnet.features.diloco.community.orchestrator.trust import Status
from p2pnet.features.diloco.community.orchestrator.verification import CommunityVerification
from p2pnet.features.diloco.planning import trainer_slots
from p2pnet.features.diloco.planning.planners import Plan, RoundPlanner
from p2pnet.features.diloco.planning.round_times import RoundTimes, with_trainer_links
from p2pnet.orchestrator.controller_state import ControllerState

FREE_MIN = 0.25  # the share of a round that a verifier must have left to train in it too
CAPACITY_MIN = 0.6  # a round waits until this share of the usual trainers' speed is free

# A rejection wastes the rounds that have built on it. So rounds overlap only while few have one, by
# a moving average with this weight.
REJECTED_SHARE_MAX = 0.15
REJECTED_WEIGHT = 0.1

UNSTABLE_JOB = (
    "the job is unstable: rounding alone changes its updates, so only machines that round like a "
    "trusted node train; stop it, and use a lower --lr"
)
RESERVE = "it waits for its turn, since more machines would not shorten the job"
TOO_SLOW = (
    "a few much faster machines end the job sooner alone, and only they can verify each other"
)


class Scheduler:
    """The trainers of one network's rounds.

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
        self._rules = network.graph.rules
        self._roster = roster
        self._trust = roster.trust
        self._verification = verification
        self._rng = rng
        self._prefetching_max = 2 * TRAINERS_MAX
        self._rejected_share = 0.0
        self._too_slow: frozenset[str] = frozenset()
        self._speeds = SpeedEstimates(network, roster)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert self._rules.publishes_weights or not self.prefetching
        assert not any(peer in self._roster.fast for peer in self._too_slow)
        assert 0 <= self._rejected_share <= 1

    @property
    def overlaps(self) -> bool:
        """Whether a round may start before the last one is verified."""
        return self._rules.publishes_weights and self._rejected_share < REJECTED_SHARE_MAX

    def round_ended(self, *, has_rejection: bool) -> None:
        """Counts a round whose verification is over."""
        self._rejected_share += REJECTED_WEIGHT * (has_rejection - self._rejected_share)

    def offer(self, peer: str) -> None:
        """Has a peer prefetch weights, if it can train and is needed."""
        if not self._rules.publishes_weights:
            return
        has_room = len(self.prefetching) < self._prefetching_max
        is_needed = peer in self._trust.referees or (has_room and peer not in self._too_slow)
        if is_needed and self._can_train(peer):
            self.prefetching[peer] = None

    def why_idle(self, peer: str) -> str:
        """Why a peer with standing is not asked to train; may be empty."""
        if not self._is_reproducible(peer):
            return UNSTABLE_JOB
        if peer in self._too_slow:
            return TOO_SLOW
        is_full = len(self.prefetching) >= self._prefetching_max
        return RESERVE if is_full and peer not in self.prefetching else ""

    def plan(self, planner: RoundPlanner, after: int, chain: RoundChain, times: RoundTimes) -> Plan:
        """Plans the round after a step. The plan is empty if it should wait for replays."""
        if self._rules.publishes_weights:
            return self._plan_beside_replays(planner, after, chain, times)
        return self._plan_before_replays(planner, after)

    def _plan_before_replays(self, planner: RoundPlanner, after: int) -> Plan:
        """Plans a round in which all train, and then all verify."""
        roster = self._roster
        free = [peer for peer in roster.ready() if self._is_free(peer)]
        trusted, standing, newcomers = (
            [peer for peer in free if self._trust.status(peer) is status]
            for status in (Status.TRUSTED, Status.STANDING, Status.NEWCOMER)
        )
        drawn = trainer_slots.draw_trainers(trusted, standing, newcomers, planner.slots, self._rng)
        speeds = trainer_slots.capped(self._speeds.observed(drawn), newcomers)
        return self._assign(planner, after, speeds, len(free))

    def _plan_beside_replays(
        self, planner: RoundPlanner, after: int, chain: RoundChain, times: RoundTimes
    ) -> Plan:
        """Plans a round in which some train while the others verify the last one."""
        # 1. How many can train on average, since volunteers' updates must be replayed?
        able = list(filter(self._can_train, self._roster.by_peer))
        if not (leader := self._speeds.leader(able)):
            return {}
        able = self._without_too_slow(able, leader)
        volunteers = [peer for peer in able if peer not in self._trust.exempt]
        exempt = len(able) - len(volunteers)
        replays = self._verification.replays_per_update(volunteers)
        trainers = trainer_slots.average_trainers(exempt, len(volunteers), replays)
        members = self._network.hosts.members
        link = [members.get(chain.aggregator)]
        conditions = times.conditions(len(able), trainers, link, has_aggregator=True)
        conditions = with_trainer_links(conditions, map(members.get, volunteers))
        planner.adapt(replace(conditions, lead=self._speeds.lead(able, leader)))
        slots, expected = planner.slots, self._speeds.expected(able, leader)
        if trainers <= 1 and self._verification.queue.has_urgent_trial(leader):
            return {}  # or the newcomer would have to wait for a whole round
        if slots == 1:  # its updates need no replay
            self._prefetching_max = 0
            self._choose_prefetching([leader], volunteers)
            self._speeds.trained_alone(able, leader)
            return self._assign(planner, after, {leader: expected[leader]}, math.floor(trainers))

        # 2. Who has time for this round?
        known = self._roster.speeds.values()
        backlog_s = self._verification.backlog_s(statistics.median(known)) if known else {}
        free = self._free_shares(able, chain, backlog_s, planner)
        drawn = self._least_busy_first(free)
        if planner.plans_gradients and self._roster.timekeeper_speed:
            # It also has a commit after every step, so the others would wait for it.
            drawn.sort(key=lambda peer: (-round(free[peer], 1), peer == chain.aggregator))
        if not drawn:
            return {}
        if drawn[0] not in self._trust.timekeepers and not self._roster.timekeeper_speed:
            return {}  # nothing would set the round's deadlines
        if self._are_too_few(free, able, min(trainers, slots)):
            return {}

        # 3. With more trainers than this, their verifiers would be missing from the next round.
        machines_per_trainer = 1 + replays if self.overlaps else 1
        drawn = drawn[: min(slots, exempt + math.ceil(len(volunteers) / machines_per_trainer))]
        self._prefetching_max = math.ceil(slots * (1 + replays))
        self._choose_prefetching(drawn, volunteers)

        # 4. A trainer that must first finish a replay simply does fewer steps, since smaller
        # batches would distort its speed. Only if all steps are needed does it get a smaller share.
        speeds = trainer_slots.capped({peer: expected[peer] for peer in drawn}, ())
        planner.backlogs = {peer: backlog_s.get(peer, 0.0) * speeds[peer] for peer in drawn}
        plan = self._assign(planner, after, speeds, math.floor(trainers))
        idle_trusted = [p for p in drawn if p in self._trust.exempt and p not in backlog_s]
        if planner.is_faster_without_replays and leader in idle_trusted:
            speeds = {peer: expected[peer] for peer in idle_trusted}
            plan = self._assign(planner, after, speeds, math.floor(trainers))
        elif planner.plans_gradients:
            for peer in drawn:
                if peer not in plan and peer not in backlog_s:
                    self._speeds.got_no_sample(peer)
        elif planner.waits_for_all_steps:
            speeds = trainer_slots.capped({peer: speeds[peer] * free[peer] for peer in drawn}, ())
            plan = self._assign(planner, after, speeds, math.floor(trainers))
        return plan

    def _without_too_slow(self, able: list[str], leader: str) -> list[str]:
        """Leaves out the slow machines, as trainers and as verifiers, if that gains much."""
        exempt = self._trust.exempt
        replays = self._verification.replays_per_update([p for p in able if p not in exempt])
        trainers, verifiers = trainer_slots.fast_machines(
            self._speeds.observed_or_slow(able, leader),
            self._speeds.advertised(able),
            exempt,
            replays,
        )
        self._roster.fast = frozenset(verifiers)
        self._too_slow = frozenset(able).difference(trainers or able)
        return [peer for peer in able if peer not in self._too_slow]

    def _free_shares(
        self,
        able: list[str],
        chain: RoundChain,
        backlog_s: Mapping[str, float],
        planner: RoundPlanner,
    ) -> dict[str, float]:
        """The share of a round that each peer has left after its replays, if it can begin soon."""
        recent = chain.recent()
        round_s = math.inf if chain.last_begun is None else chain.last_begun.clock.round_s
        round_s = max(round_s, planner.longer_round_s)
        free = {
            peer: 1 - backlog_s.get(peer, 0.0) / max(1e-3, round_s)
            for peer in able
            if peer in self._trust.timekeepers or self._roster.weights_held.get(peer) in recent
        }
        return {peer: share for peer, share in free.items() if share >= FREE_MIN}

    def _least_busy_first(self, free: Mapping[str, float]) -> list[str]:
        """Sorts the candidates, with ties in random order. But one timekeeper precedes them all."""
        drawn = list(free)
        self._rng.shuffle(drawn)
        drawn.sort(key=lambda peer: -round(free[peer], 1))
        if timekeeper := next((peer for peer in drawn if peer in self._trust.timekeepers), ""):
            drawn.remove(timekeeper)
            drawn.insert(0, timekeeper)
        return drawn

    def _are_too_few(self, free: Mapping[str, float], able: list[str], trainers: float) -> bool:
        """Whether a round should wait for verifiers: the free peers would take far longer."""
        if not any(map(self._verification.queue.is_busy, able)):
            return False
        speeds = trainer_slots.capped(self._speeds.observed(able), ())
        usual = trainers * statistics.fmean(speeds.values())
        return sum(speeds[peer] * share for peer, share in free.items()) < CAPACITY_MIN * usual

    def _choose_prefetching(self, trainers: list[str], volunteers: list[str]) -> None:
        before = [peer for peer in self.prefetching if peer not in trainers]
        others = [peer for peer in volunteers if peer not in trainers]
        room = max(0, self._prefetching_max - len(trainers))
        spare = trainer_slots.draw_prefetching(before, others, room, self._rng)
        referees = self._roster.ready(self._trust.referees)
        self.prefetching = dict.fromkeys((*referees, *trainers, *spare))

    def _assign(
        self, planner: RoundPlanner, after: int, speeds: dict[str, float], candidates: int
    ) -> Plan:
        """Assigns the samples. The first of `speeds` is a timekeeper, if the round needs one."""
        plan = planner.begin(after, speeds)
        has_timekeeper = any(peer in self._trust.timekeepers for peer in plan)
        if not has_timekeeper and not self._roster.timekeeper_speed:
            plan = planner.begin(after, {next(iter(speeds)): 1.0})  # to measure its speed
        if self._verification.penalties.is_unstable:
            planner.note = UNSTABLE_JOB
        elif self._too_slow:
            planner.note = f"slow machines stay idle: {TOO_SLOW}"
        else:
            planner.note = planner.note_for(candidates)
        return plan

    def _is_free(self, peer: str) -> bool:
        """Whether a ready peer can train in a round that does not overlap with replays."""
        if peer in self._trust.timekeepers:
            return True
        return (
            not self._roster.sits_out(peer)
            and not self._verification.queue.is_busy(peer)
            and self._is_reproducible(peer)
        )

    def _can_train(self, peer: str) -> bool:
        """Whether a peer can train in overlapping rounds, in which newcomers take no part."""
        return (
            self._roster.is_ready(peer)
            and self._trust.status(peer) is not Status.NEWCOMER
            and not self._roster.sits_out(peer)
            and self._is_reproducible(peer)
        )

    def _is_reproducible(self, peer: str) -> bool:
        """False if the job is unstable, and no referee's machine rounds like this peer's."""
        if not self._verification.penalties.is_unstable:
            return True
        fingerprints = self._roster.ready(self._trust.referees).values()
        return self._roster.by_peer[peer].fingerprint in fingerprints
