"""Gives a round's trainers their samples, with one function for each kind of round. Sans-I/O."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from dataclasses import replace
from itertools import chain

from p2pnet.graph.adapters import lr_over_usual
from p2pnet.graph.catalogue.losses_and_optimizers import MUON
from p2pnet.rounds.algorithm.assignments import (
    RANGES_MAX,
    TRAINERS_MAX,
    Assignment,
    Positions,
    count,
    first,
    without,
)
from p2pnet.rounds.planning.job_view import JobView
from p2pnet.rounds.planning.round_plan import Idle, RoundPlan
from p2pnet.rounds.planning.round_sizes import LIMITS, Choice
from p2pnet.rounds.planning.sample_shares import (
    BATCH_FACTOR_MAX,
    Speeds,
    after_backlogs,
    batch_sizes,
    divide_batch,
    divide_by_count,
    divide_by_tokens,
)

# Rounds of up to so many samples are divided by tokens. In larger ones, the lengths average out.
MEASURED_MAX = 4 * RANGES_MAX
FIRST_STEPS = 2  # of a round in which most updates are first ones

Assignments = dict[str, Assignment]  # by peer


def plan_round(job: JobView, speeds: Speeds) -> RoundPlan:
    """Plans a round in which all these peers may train, as in a swarm."""
    assignments = assign(job, speeds, {})
    idle = {peer: Idle.NO_SAMPLES for peer in speeds if peer not in assignments}
    return RoundPlan(job, assignments, idle, note_for(job, len(speeds)))


def assign(job: JobView, speeds: Speeds, backlogs: Mapping[str, float]) -> Assignments:
    """Divides a round among peers. If it has few samples, the slowest ones may get none.

    Args:
        backlogs: the samples that peers must replay first; see `JobView.allows_for_replays`.
    """
    if not job.graph.is_packed:
        return _assign_batch_shares(job, speeds)
    started = {peer: each for peer, each in job.started.items() if peer in speeds}
    if job.plans_gradients:
        found = started or _assign_gradients(job, speeds, backlogs)
    else:
        found = _assign_inner_loops(job, speeds, backlogs, started)
    if len(found) > 1 and not job.conditions.mixes_precisions:
        return found
    return {
        peer: own if peer in started else replace(own, has_8_bits=True)
        for peer, own in found.items()
    }


def _assign_batch_shares(job: JobView, speeds: Speeds) -> Assignments:
    """Each inner step is a step of the job, whose batch is divided among the peers."""
    steps = min(job.graph.rounds, job.steps_left)
    shares = divide_batch(job.work.batch_size, speeds, job.graph.micro_batches)
    return {peer: Assignment(steps, share) for peer, share in shares.items()}


def _assign_gradients(job: JobView, speeds: Speeds, backlogs: Mapping[str, float]) -> Assignments:
    """The peers share the job's next batch, and return its gradient."""
    # What stragglers have left is spread over the remaining steps.
    size = math.ceil(count(job.untrained) / max(1, job.steps_left))
    lengths = _lengths_of(job, first(job.untrained, size))
    samples_max = min(RANGES_MAX, BATCH_FACTOR_MAX * job.work.batch_size)
    taken = divide_by_tokens(lengths, batch_sizes(1, speeds, job.slots), samples_max, backlogs)
    return {
        peer: _with_length(job, replace(Assignment.of(own, 1, span=1), is_gradient=True))
        for peer, own in taken.items()
    }


def _assign_inner_loops(
    job: JobView, speeds: Speeds, backlogs: Mapping[str, float], started: Assignments
) -> Assignments:
    """Each peer trains batches of its own, and the job's steps count all of them."""
    steps, shares = _inner_loop_sizes(job, speeds, backlogs)
    total = sum(shares.values())
    is_small = total <= MEASURED_MAX and max(shares.values()) <= RANGES_MAX
    lengths = _lengths_of(job, first(job.untrained, total)) if is_small else {}
    if not started and len(set(lengths.values())) > 1:
        samples_max = min(RANGES_MAX, steps * BATCH_FACTOR_MAX * job.work.batch_size)
        taken = divide_by_tokens(lengths, shares, samples_max, {})
    else:
        begun = chain.from_iterable(each.positions for each in started.values())
        others = [peer for peer in shares if peer not in started][: TRAINERS_MAX - len(started)]
        before = {peer: each.positions for peer, each in job.previous.items()}
        wanted = {peer: shares[peer] for peer in others}
        taken = divide_by_count(without(job.untrained, begun), wanted, before)

    # Beyond the job's last step, its schedule would not apply.
    span = min(math.ceil(total / job.work.batch_size), job.steps_left)
    assignments, peers = dict(started), _peers_for_rate(job, steps, shares)
    for peer, positions in taken.items():
        own = Assignment.of(positions, min(steps, count(positions)), span, peers)
        assignments[peer] = _with_length(job, own)
    return assignments


def _inner_loop_sizes(
    job: JobView, speeds: Speeds, backlogs: Mapping[str, float]
) -> tuple[int, dict[str, int]]:
    """Returns a round's inner steps, and each peer's samples in all of them."""
    work = job.work
    if work.steps:
        sizes = batch_sizes(work.batch_size, speeds)
        in_step = max(1.0, min(math.fsum(sizes.values()), work.in_step_max))
        steps, samples = _next_round(job, in_step, work.steps)
        return steps, divide_batch(samples, sizes, most=int(in_step))

    # Rounds that alternate between two numbers of trainers keep the same length.
    choice = job.choice
    has_more = len(speeds) >= job.conditions.trainers + 1 and not job.trains_after_replays
    if has_more or len(speeds) <= choice.trainers - 1:
        choice = job.choice_for(len(speeds))
    # Few trainers could afford short rounds, but the weights would then be out of date before the
    # other machines have fetched them.
    steps = max(choice.steps, job.choice.steps if job.awaits_downloads else 0)
    if job.has_newcomers:
        steps = min(steps, FIRST_STEPS)
    if job.trains_after_replays:
        return _sizes_after_replays(job, choice, steps, speeds, backlogs)
    sizes = batch_sizes(choice.batch, speeds, math.ceil(choice.trainers))
    in_step = max(1.0, math.fsum(sizes.values()))
    steps, samples = _next_round(job, in_step, steps, choice.last_steps)
    return steps, divide_batch(samples, sizes, most=int(in_step))


def _sizes_after_replays(
    job: JobView, choice: Choice, steps: int, speeds: Speeds, backlogs: Mapping[str, float]
) -> tuple[int, dict[str, int]]:
    """`_inner_loop_sizes` where every machine trains for the time that its replays leave."""
    work = job.work
    in_step = max(1, round(choice.batch * choice.trainers))
    steps, samples = _next_round(job, in_step, steps, choice.last_steps)
    fastest = {peer: speeds[peer] or 1.0 for peer in batch_sizes(1, speeds, job.slots)}
    exact = after_backlogs(samples, fastest, backlogs)
    # A cheater that skips its replays is always free, but must not dominate a round.
    most = math.ceil(BATCH_FACTOR_MAX * choice.batch * steps)
    # Equal machines get equal shares, or all would wait for those that have one sample more.
    shares = {peer: min(most, round(share)) for peer, share in exact.items() if round(share)}
    if samples < count(job.untrained) and sum(shares.values()) >= work.batch_size:
        return steps, shares
    # These samples cannot be left to a later round.
    shares = divide_batch(samples, {peer: exact[peer] for peer in shares or exact})
    return max(steps, math.ceil(max(shares.values()) / BATCH_FACTOR_MAX / work.batch_size)), shares


def _next_round(
    job: JobView, in_step: float, steps_max: int, last_steps: float = math.inf
) -> tuple[int, int]:
    """Returns its inner steps and its samples, if all peers together train `in_step` in a step.

    The job's remaining samples are divided into rounds of equal length. The last one is halved
    again and again, down to `last_steps`.
    """
    left = count(job.untrained)
    steps_left = math.ceil(left / in_step)
    rounds_left = math.ceil(steps_left / steps_max)
    if rounds_left == 1 and steps_left > last_steps:
        rounds_left = 2
    if not job.work.steps:  # a round that trained less than a batch would skip the rest
        rounds_left = max(1, min(rounds_left, left // job.work.batch_size, job.steps_left))
    return math.ceil(steps_left / rounds_left), math.ceil(left / rounds_left)


def _lengths_of(job: JobView, positions: Positions) -> dict[int, float]:
    """Their relative lengths. A sample that has not been measured counts as an average one."""
    return {at: job.lengths.get(at, 1.0) for at in chain.from_iterable(positions)}


def _with_length(job: JobView, assigned: Assignment) -> Assignment:
    if not job.lengths or count(assigned.positions) > MEASURED_MAX:
        return assigned
    lengths = _lengths_of(job, assigned.positions)
    return replace(assigned, length=statistics.fmean(lengths.values()))


def _peers_for_rate(job: JobView, steps: int, shares: Mapping[str, int]) -> int:
    """The number of peers by which the inner learning rate is scaled.

    Each batch in a step counts. Peers that share one have noisier gradients, so they must not
    raise a rate that is high already, such as a task's: the loss would stop falling.
    """
    graph, peers = job.graph, len(shares)
    batches = min(peers, max(1, round(sum(shares.values()) / steps / job.work.batch_size)))
    if graph.optimizer.type == MUON:
        return batches
    if (excess := lr_over_usual(graph, job.lr)) > 1:
        return max(batches, round(peers * excess**-4))  # `peers_factor` is the fourth root
    return peers


def note_for(job: JobView, peers: int) -> str:
    """Why a round gains less than it could from this many possible trainers; may be empty."""
    if not job.graph.is_packed or job.times_machines:
        return ""
    if job.graph.plans_steps:
        choice = job.choice_for(peers) if peers > job.conditions.machines else job.choice
        if (idle := max(peers, job.conditions.machines) - choice.machines) <= 0:
            return ""
        stay = "machine stays" if idle == 1 else "machines stay"
        why = f"the limit is {LIMITS[choice.limit]}"
        return f"{idle} {stay} idle, as more would not end the job sooner: {why}"
    peers, samples = min(peers, TRAINERS_MAX), int(job.work.in_step_max)
    if peers * job.work.batch_size <= job.work.in_step_max:
        return ""
    idle = peers - samples
    if job.plans_gradients:  # they share a batch, however long the job is
        return f"--batch-size leaves {idle} of the peers idle" if idle > 0 else ""
    text = f"the job is short, so the peers share {samples} samples per step"
    return f"{text}, and --batch-size leaves {idle} of them idle" if idle > 0 else text
