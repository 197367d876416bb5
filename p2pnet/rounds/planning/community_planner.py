"""Chooses who trains in a community's round, and says why the others do not. Sans-I/O."""

from __future__ import annotations

import math
import random
import statistics
from collections.abc import Mapping
from dataclasses import dataclass, replace

from p2pnet.rounds.planning import speed_estimates, trainer_slots
from p2pnet.rounds.planning.candidates import Candidates
from p2pnet.rounds.planning.community_view import CommunityView, Machine
from p2pnet.rounds.planning.job_view import JobView
from p2pnet.rounds.planning.round_plan import Idle, RoundPlan, Wait, WaitsFor
from p2pnet.rounds.planning.round_planner import assign, note_for
from p2pnet.rounds.planning.round_sizes import Conditions
from p2pnet.rounds.planning.round_times import with_trainer_links
from p2pnet.rounds.planning.sample_shares import Speeds

FREE_MIN = 0.25  # the share of a round that a verifier must have left to be a candidate
CAPACITY_MIN = 0.6  # a round waits until this share of the usual trainers' speed is free
TURNS_REPLAYS_MIN = 0.5  # per update; for fewer replays, no machine is kept free
FIRST_SHARE = 1 / 8  # of a usual one, for a newcomer: the next round will wait for its replay


@dataclass(frozen=True, slots=True)
class Prefetch:
    """Who fetches every round's weights from now on, besides the trusted nodes.

    Other machines join these `peers` as they become ready, until there are `peers_max`, which also
    counts the trusted nodes.
    """

    peers: tuple[str, ...]
    peers_max: int


@dataclass(frozen=True, slots=True)
class Decision:
    """A plan or a wait, and what the orchestrator should remember of it.

    Attributes:
        prefetch: None if that does not change.
        passed_over: the machines whose `guessed_speed` should rise, since one slow measurement may
            be why they get no samples. Those that are `TOO_SLOW` also advertise to be slow.
        fast_verifiers: if there are any, verifiers are drawn only among these.
    """

    outcome: RoundPlan | Wait
    prefetch: Prefetch | None = None
    passed_over: tuple[str, ...] = ()
    fast_verifiers: frozenset[str] = frozenset()


def plan_community_round(job: JobView, community: CommunityView, rng: random.Random) -> Decision:
    """Plans a job's next round, or says what it must wait for."""
    unable = {
        peer: why
        for peer, each in community.machines.items()
        if (why := why_unable(each, is_unstable=community.is_unstable))
    }
    others = {peer: each for peer, each in community.machines.items() if peer not in unable}
    able = Candidates(others, unable)
    if not able.trusted:
        return Decision(able.wait_for(WaitsFor.TRUSTED_NODE))

    fast_trainers, fast_verifiers = trainer_slots.fast_machines(
        speed_estimates.assumed_or_slow(able.machines),
        {peer: each.gflops for peer, each in able.machines.items()},
        able.trusted,
        community.replays_per_update(able.volunteers),
    )
    if fast := frozenset(fast_trainers):
        able = able.only((peer for peer in able.machines if peer in fast), others=Idle.TOO_SLOW)

    job = replace(job, conditions=_with_machines(job.conditions, community, able))
    fastest = speed_estimates.fastest_trusted(able.machines)
    if job.conditions.trainers <= 1 and able.machines[fastest].has_urgent_trial:
        # Otherwise the newcomer would have to wait for a whole round.
        decision = Decision(able.wait_for(WaitsFor.TRIAL))
    elif job.slots == 1 or community.is_for_trusted:
        decision = _plan_alone(job, community, able, fastest)
    else:
        decision = _plan_beside_replays(job, community, able, rng)
    return replace(decision, fast_verifiers=frozenset(fast_verifiers))


def speedup_over(old: RoundPlan, new: RoundPlan | Wait) -> float:
    """About how many times as fast as a round another plan would train, by their trainers."""
    if isinstance(new, Wait):
        return 1.0
    return min(len(new.assignments), new.job.conditions.trainers) / len(old.assignments)


def why_unable(machine: Machine, *, is_unstable: bool) -> Idle | None:
    """Why a machine cannot train, whatever the others do; None if it can."""
    if not machine.is_ready:
        return Idle.NOT_READY
    if machine.is_trusted:
        return None
    if machine.needs_trial:
        return Idle.NEWCOMER
    if machine.is_backed_off:
        return Idle.BACKED_OFF
    if machine.has_untested_build:
        return Idle.UNTESTED_BUILD
    if machine.has_other_rounding and is_unstable:
        return Idle.UNSTABLE_JOB
    return None


def _with_machines(given: Conditions, community: CommunityView, able: Candidates) -> Conditions:
    """Tells the cost model how many of these machines train on average, while the rest verify."""
    volunteers = able.volunteers
    replays = community.replays_per_update(volunteers)
    return replace(
        with_trainer_links(given, [able.machines[peer] for peer in volunteers]),
        machines=len(able.machines),
        trainers=trainer_slots.average_trainers(len(able.trusted), len(volunteers), replays),
        lead=speed_estimates.trusted_lead(able.machines),
        gflops=statistics.median(each.gflops for each in able.machines.values()),
        mixes_precisions=community.mixes_precisions and bool(volunteers),
    )


# Who trains


def _plan_alone(job: JobView, community: CommunityView, able: Candidates, trusted: str) -> Decision:
    """One trusted node trains. Its updates need no replay, so no volunteer needs the weights.

    Those that are not ready yet may change that, so they fetch the weights as soon as they can.
    """
    job = replace(job, conditions=replace(job.conditions, mixes_precisions=False))
    alone = able.only([trusted], others=Idle.ONE_TRAINER)
    coming = sum(why in (Idle.NOT_READY, Idle.NEWCOMER) for why in able.idle.values())
    may_grow = coming and job.conditions.trainers <= 1 and len(able.machines) + coming > 2
    return Decision(
        _plan_for(job, community, alone, {trusted: 1.0}),
        Prefetch((), peers_max=job.work.slots if may_grow else 0),
        passed_over=tuple(peer for peer in able.machines if peer != trusted),
    )


def _plan_beside_replays(
    job: JobView, community: CommunityView, able: Candidates, rng: random.Random
) -> Decision:
    """Some machines train, while the others verify the previous round."""
    # 1. Who has time for this round?
    free_shares = _free_shares(job, community, able)
    free = able.without(Idle.LACKS_WEIGHTS, lambda each: not (each.has_weights or each.is_trusted))
    awaits_downloads = len(free.machines) < len(able.machines)
    have_time = [peer for peer in free.machines if free_shares[peer] >= FREE_MIN]
    if not (have_time and job.allows_for_replays):
        free = free.only(have_time, others=Idle.REPLAYING)
    ranked = _least_busy_first(job, community, free, free_shares, rng)

    # 2. Are they enough?
    if not free.machines:
        return Decision(free.wait_for(WaitsFor.FREE_MACHINE))
    if not free.trusted and not community.knows_trusted_speed:
        return Decision(free.wait_for(WaitsFor.TRUSTED_SPEED))
    if not job.trains_after_replays and _are_too_few(job, able, free, free_shares):
        return Decision(free.wait_for(WaitsFor.MORE_MACHINES))

    # 3. Are they too many? Then the first ones train. Each volunteer's update will keep `replays`
    # machines busy in the next round, so only a share of the volunteers trains in any one round.
    replays = community.replays_per_update(able.volunteers)
    newcomers = sum(each.is_newcomer for each in free.machines.values())
    job = replace(
        job, has_newcomers=2 * newcomers >= len(free.machines), awaits_downloads=awaits_downloads
    )
    all_train = job.trains_after_replays or job.times_machines or job.has_newcomers
    takes_turns = community.overlaps and replays >= TURNS_REPLAYS_MIN and not all_train
    machines_per_trainer = 1 + replays if takes_turns else 1
    trainers_max = len(able.trusted) + math.ceil(len(able.volunteers) / machines_per_trainer)
    drawn = free.only(ranked[: job.slots], others=Idle.NO_SLOT)
    drawn = drawn.only(list(drawn.machines)[:trainers_max], others=Idle.KEPT_FOR_REPLAYS)
    prefetch = _draw_prefetch(community, able, drawn, math.ceil(job.slots * (1 + replays)), rng)

    # 4. Who gets which samples?
    decision = _divide(job, community, able, drawn, free_shares)
    if _would_be_repeated_in_full(decision.outcome, able):
        return Decision(free.wait_for(WaitsFor.MORE_MACHINES))
    return replace(decision, prefetch=prefetch)


def _free_shares(job: JobView, community: CommunityView, able: Candidates) -> dict[str, float]:
    """The share of this round that each machine has left after its replays."""
    round_s = max(1e-3, community.last_round_s)
    if job.was_gradient and not job.plans_gradients:  # this round will be longer than the last
        round_s = max(round_s, job.choice.train_s)
    return {peer: 1 - (each.backlog_s or 0.0) / round_s for peer, each in able.machines.items()}


def _least_busy_first(
    job: JobView,
    community: CommunityView,
    free: Candidates,
    free_shares: Mapping[str, float],
    rng: random.Random,
) -> list[str]:
    """Ranks machines by their free time, in tenths of a round. Ties are in random order."""
    ranked = list(free.machines)
    rng.shuffle(ranked)
    ranked.sort(key=lambda peer: -round(free_shares[peer], 1))
    # One trusted node precedes them all, so that its time sets the round's deadlines.
    trusted = next((peer for peer in ranked if free.machines[peer].is_trusted), "")
    if trusted and (free_shares[trusted] >= FREE_MIN or not community.knows_trusted_speed):
        ranked.remove(trusted)
        ranked.insert(0, trusted)
    # Rounds of gradients go by free time alone. Among equals the aggregator comes last, since it
    # must also commit every step, and the others would wait for it.
    if job.plans_gradients and community.knows_trusted_speed:
        ranked.sort(key=lambda peer: (-round(free_shares[peer], 1), peer == community.aggregator))
    return ranked


def _are_too_few(
    job: JobView, able: Candidates, free: Candidates, free_shares: Mapping[str, float]
) -> bool:
    """Whether a round should wait for verifiers, since the free machines would take far longer."""
    if not any(each.is_replaying for each in able.machines.values()):
        return False
    speeds = trainer_slots.capped(speed_estimates.assumed(able.machines))
    usual = min(job.conditions.trainers, job.slots) * statistics.fmean(speeds.values())
    return sum(speeds[peer] * free_shares[peer] for peer in free.machines) < CAPACITY_MIN * usual


def _would_be_repeated_in_full(plan: RoundPlan | Wait, able: Candidates) -> bool:
    """Whether the only volunteer would train alone, because its only verifier is replaying.

    A round's only update fails the screens, even if few of its author's are verified. Its replay
    would keep the trusted node out of the next round too, and so on until the job ends.
    """
    if isinstance(plan, Wait) or not len(able.trusted) == len(able.volunteers) == 1:
        return False
    trusted, volunteer = able.machines[able.trusted[0]], able.machines[able.volunteers[0]]
    is_alone = list(plan.assignments) == able.volunteers
    return is_alone and trusted.is_replaying and volunteer.verification_rate < 1


def _draw_prefetch(
    community: CommunityView, able: Candidates, drawn: Candidates, count: int, rng: random.Random
) -> Prefetch:
    """The trainers, and spare volunteers up to `count`. The others will soon lack the weights."""
    before = [peer for peer in community.prefetching if peer not in drawn.machines]
    others = [peer for peer in able.volunteers if peer not in drawn.machines]
    spare = trainer_slots.draw_prefetching(before, others, max(0, count - len(drawn.machines)), rng)
    return Prefetch((*drawn.volunteers, *spare), count)


# Who gets which samples


def _divide(
    job: JobView,
    community: CommunityView,
    able: Candidates,
    drawn: Candidates,
    free_shares: Mapping[str, float],
) -> Decision:
    """Divides the round among the drawn machines by their speeds, which may leave out some more."""
    expected = speed_estimates.in_steps_of(job.choice.train_s / job.choice.steps, able.machines)
    speeds = trainer_slots.capped({peer: expected[peer] for peer in drawn.machines})
    if not (job.plans_gradients or job.has_newcomers):
        for peer in speeds:
            speeds[peer] *= FIRST_SHARE if drawn.machines[peer].is_newcomer else 1
    plan = _plan_for(job, community, drawn, speeds)
    if job.allows_for_replays:
        without_backlog = [peer for peer, each in drawn.machines.items() if each.backlog_s is None]
        passed_over = tuple(peer for peer in without_backlog if peer not in plan.assignments)
        return Decision(plan, passed_over=passed_over)

    # A trainer that must first finish a replay simply does fewer steps, since smaller batches would
    # distort its speed. Only if all steps are needed does it get a smaller share.
    if plan.waits_for_all_steps:
        reduced = {peer: speed * free_shares[peer] for peer, speed in speeds.items()}
        plan = _plan_for(job, community, drawn, trainer_slots.capped(reduced))
    return Decision(plan)


def _plan_for(
    job: JobView, community: CommunityView, drawn: Candidates, speeds: Speeds
) -> RoundPlan:
    """The plan in which the drawn machines have these speeds."""
    delays_s = {}
    if job.allows_for_replays:
        delays_s = {peer: drawn.machines[peer].backlog_s or 0.0 for peer in speeds}
    assignments = assign(job, speeds, {peer: delays_s[peer] * speeds[peer] for peer in delays_s})
    not_busy = (peer for peer in drawn.machines if peer in assignments or not delays_s.get(peer))
    trainers = drawn.only(not_busy, others=Idle.REPLAYING).only(assignments, others=Idle.NO_SAMPLES)
    if assignments and not trainers.trusted and not community.knows_trusted_speed:
        # Its time sets the deadlines, so it takes the place of one trainer after another.
        kept = drawn.trusted[0], *list(assignments)[:-1]
        fewer = drawn.only(kept, others=Idle.TIMING_TRUSTED_NODE)
        return _plan_for(job, community, fewer, {peer: speeds[peer] for peer in kept})
    return RoundPlan(
        job, assignments, trainers.idle, _note(job, community, trainers.idle), delays_s
    )


def _note(job: JobView, community: CommunityView, idle: Mapping[str, Idle]) -> str:
    if community.is_unstable:
        return Idle.UNSTABLE_JOB.value
    if Idle.TOO_SLOW in idle.values():
        return f"slow machines stay idle: {Idle.TOO_SLOW.value}"
    return note_for(job, math.floor(job.conditions.trainers))
