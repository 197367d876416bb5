"""Chooses the trainers, batch and inner steps with which a job ends soonest. Sans-I/O.

The orchestrator's planner and `p2pnet plan` both use `choose`. Larger batches and longer rounds
learn less per sample, so a job keeps a minimum of sequential steps and of rounds. Within those
limits the choice maximizes throughput.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.round_needs import (
    DELTA_BYTES,
    DELTA_COPIES,
    UNCOMMITTED_MAX,
    UPDATE_BYTES,
    frozen_bytes,
    sent_delta_bytes,
    trained_values,
)
from p2pnet.orchestrator.placement.cost_model import (
    USUAL_SAMPLES,
    VNODE_NS,
    Samples,
    packed_work,
)
from p2pnet.rounds.algorithm.assignments import RANGES_MAX, TRAINERS_MAX
from p2pnet.rounds.algorithm.precision import FLOAT16_STEPS_MIN, MIXED_STEPS_MAX
from p2pnet.rounds.planning.step_cost import StepCost

SEQUENTIAL_STEPS_MIN = 1000  # batches grow with the peers only while a job keeps this many steps
ADVISED_STEPS_MIN = 20  # no batch is advised that leaves a job fewer steps
ROUNDS_MIN = 20  # of a job, as long as each has INNER_STEPS_MIN
INNER_STEPS_MIN, INNER_STEPS_MAX = 10, 200  # honest replays drift apart with more steps
HALVINGS_MAX = UNCOMMITTED_MAX - 2  # so that all short rounds can overlap one long replay
ROUND_S_MAX = 1800.0  # for the fewest inner steps; only overhead makes a round longer
# The share of a job's time that long rounds waste is a round's length divided by the smallest of
# these: the trainers' weights drift apart, a job of few rounds learns less (measured with 15 and 50
# rounds), and the work of a trainer that leaves is lost.
DRIFT_STEPS, JOB_SHARE, UPTIME_S = 2000, 1 / 8, 4 * 3600.0
# Where only one machine can train: the overhead of a job that is worth longer rounds, the share of
# the time to which they bring it, and the most that a crash may then lose.
ALONE_OVERHEAD_S_MIN, ALONE_OVERHEAD_SHARE, ALONE_ROUND_S_MAX = 10.0, 0.03, 60.0
GAIN_MIN = 0.1  # 1 % more trainers must add this many percent of throughput
# Against rounds of one step, an adapter's inner loops waste this share of what `_waste` expects. In
# jobs of 50 steps, `benchmarks.community.adapter_loss` finds almost no waste.
ADAPTER_WASTE_SHARE = 0.03
# Changing the kind of round discards the outer optimizer's state. That costs more on the way to
# gradients, since inner loops reset AdamW's moments anyway.
TO_LOOPS_GAIN_MIN, TO_GRADIENTS_GAIN_MIN = 1.1, 1.5
FROZEN_PASS_TOKENS = 40  # a pass reads the frozen weights in about the time of so many tokens
# If steps are much slower than a machine's advertised speed explains, their samples are the cause.
STEP_COST_SLOWDOWN_MAX = 2.0
TRANSFER_SHARE_MAX = 0.2  # of a round; beyond it, bandwidth is reported as the limit
# Assumed until they are measured: a slow machine, a home link, and a round's calls and commit.
USUAL_GFLOPS, UP_BYTES_PER_S, DOWN_BYTES_PER_S, OVERHEAD_S = 20.0, 2.5e6, 12.5e6, 1.0

LIMITS = {
    "machines": "the number of machines",
    "length": "the job's length",
    "batch": "the batch size",
    "bandwidth": "bandwidth",
    "verification": "verification",
    "slots": f"a round's {TRAINERS_MAX} trainer slots",
}


@dataclass(frozen=True, slots=True)
class Conditions:
    """What an orchestrator knows before a round. A 0 means unknown.

    Attributes:
        machines: how many peers could work on the job, including those that would verify.
        trainers: how many of them could train in a round, on average, given enough trainer slots.
        speed: the median trainer's samples per second.
        step_cost: that trainer's, once most trainers have measured theirs.
        overhead_s: by how much recent rounds took longer than their inner loops.
        overhead_trainers: how many peers trained in those rounds.
        up_bytes_per_s, down_bytes_per_s: of the aggregator, or without one of the slowest peer.
        has_aggregator: one peer applies the outer step for all, as in a community.
        copy_bytes: what the aggregator uploads per value for the other trusted nodes.
        trainer_up_bytes_per_s, trainer_down_bytes_per_s: with an aggregator, of the other peers.
        lead: how many times as fast as the average trainer a single one would be.
        gflops: what the median machine advertises.
        mixes_precisions: the machines that verify each other do; see `algorithm.precision`.
    """

    machines: int = 1
    trainers: float = 1.0
    speed: float = 0.0
    overhead_s: float = 0.0
    overhead_trainers: float = 0.0
    up_bytes_per_s: float = 0.0
    down_bytes_per_s: float = 0.0
    has_aggregator: bool = False
    copy_bytes: int = 0
    trainer_up_bytes_per_s: float = 0.0
    trainer_down_bytes_per_s: float = 0.0
    lead: float = 1.0
    gflops: float = 0.0
    step_cost: StepCost | None = None
    mixes_precisions: bool = False


@dataclass(frozen=True, slots=True)
class Workload:
    """A job, as far as it determines its rounds.

    Attributes:
        samples: of all epochs.
        in_step_max: the most samples in one inner step of all peers together.
        slots: the most peers that can train in one round.
        steps: a round's inner steps; 0 if they are to be chosen.
        values: the number of trained values.
        step_cost: the part of a step's time that does not depend on its batch, in samples. It is
            an estimate, which holds until the machines have measured theirs.
        step_cost_s_max: the most that this part takes on a machine with `USUAL_GFLOPS` or more.
        usual_speed: samples per second at `batch_size`, until a speed is measured.
        is_divided: the trainers share one batch, however long the job is.
        has_gradients: rounds of one step are possible, in which they share one batch too.
        is_on_policy: it learns from replies of the round's starting weights, so each step needs a
            round of its own.
        delta_bytes: see `sent_delta_bytes`.
    """

    samples: int
    batch_size: int
    in_step_max: float
    slots: int
    steps: int
    values: int
    step_cost: float = 0.0
    usual_speed: float = 1.0
    is_divided: bool = False
    has_gradients: bool = False
    is_on_policy: bool = False
    step_cost_s_max: float = math.inf
    delta_bytes: float = DELTA_BYTES

    @classmethod
    def of(
        cls, graph: CompiledGraph, batch_size: int, samples: int, kind: Samples = USUAL_SAMPLES
    ) -> Workload:
        """The workload of a network's job; `kind` describes a packed network's samples."""
        vnodes = graph.vnodes()
        steps = 0 if graph.plans_steps else graph.rounds
        values, delta_bytes = trained_values(graph), sent_delta_bytes(graph)
        if not graph.is_packed:
            slots = min(TRAINERS_MAX, max(1, batch_size // graph.micro_batches))
            return cls(
                samples,
                batch_size,
                batch_size,
                slots,
                steps,
                values,
                is_divided=True,
                delta_bytes=delta_bytes,
            )
        length = min(kind.tokens, graph.max_length)
        fixed_ns, one_ns = (
            sum(VNODE_NS + packed_work(graph, v, tokens, kind) / USUAL_GFLOPS for v in vnodes)
            for tokens in (0, length)
        )
        each_ns = max(1.0, one_ns - fixed_ns)
        if frozen_bytes(graph):
            fixed_ns += each_ns * FROZEN_PASS_TOKENS / length
        speed = 1e9 * batch_size / (fixed_ns + batch_size * each_ns)
        in_step_max = max(batch_size, samples / SEQUENTIAL_STEPS_MIN)
        # A single trainer must be able to take the whole batch.
        has_gradients = graph.has_gradient_rounds and batch_size <= RANGES_MAX
        if has_gradients and steps:
            in_step_max = batch_size
        slots = min(TRAINERS_MAX, int(in_step_max))
        return cls(
            samples,
            batch_size,
            in_step_max,
            slots,
            steps,
            values,
            fixed_ns / each_ns,
            speed,
            has_gradients=has_gradients,
            step_cost_s_max=STEP_COST_SLOWDOWN_MAX * fixed_ns / 1e9,
            delta_bytes=delta_bytes,
        )


@dataclass(frozen=True, slots=True)
class Choice:
    """The size of a job's rounds, and its expected speed.

    Attributes:
        trainers, batch: averages: of a round, and of the median trainer's samples per inner step.
        train_s, overhead_s: the two parts of a round; `transfer_s` is a part of the overhead.
        seconds: of the whole job.
        speedup: over one trainer without rounds.
        last_steps: at the job's end, rounds halve until they have at most so many inner steps.
        takes_turns: verifiers should sit a round out, instead of training smaller batches in it.
        machines: how many of them help, as trainers or verifiers.
        limit: what keeps the job from ending sooner; a key of `LIMITS`.
        is_gradient: they are rounds of gradients.
    """

    trainers: float
    batch: float
    steps: int
    train_s: float
    overhead_s: float
    transfer_s: float
    seconds: float
    speedup: float
    last_steps: float = math.inf
    takes_turns: bool = False
    machines: int = 1
    limit: str = "machines"
    is_gradient: bool = False

    def outlook(self, machines: int) -> str:
        """A sentence on how many of that many machines help, and why not more."""
        limit = LIMITS[self.limit]
        if self.trainers == 1:
            return f"one machine trains alone; the limit is {limit}"
        if self.speedup <= 1:
            return f"rounds are no faster than one machine; the limit is {limit}"
        some = f"{self.machines} of {machines}" if self.machines < machines else f"all {machines}"
        return f"{some} machines help; the limit is {limit}"


def choose(
    work: Workload,
    given: Conditions,
    measured_batch: float = 0.0,
    *,
    was_gradient: bool | None = None,
) -> Choice:
    """The rounds with which a job ends soonest. With fixed steps, it uses all `given.trainers`.

    Args:
        measured_batch: the batch at which `given.speed` was measured; 0: the job's.
        was_gradient: the kind of the job's last round, if it has had one.
    """
    is_fixed = bool(work.steps)
    loops = _best(work, given, measured_batch, uses_all=is_fixed)
    if is_fixed:
        return replace(loops, is_gradient=work.has_gradients)
    if not (work.has_gradients and (given.has_aggregator or work.is_on_policy)):
        return loops

    slots = min(work.slots, work.batch_size)
    one_batch = replace(work, steps=1, in_step_max=work.batch_size, slots=slots, is_divided=True)
    gradients = replace(_best(one_batch, given, measured_batch, uses_all=False), is_gradient=True)
    if work.is_on_policy:
        return gradients
    expected_waste = (1 + _waste(work, loops)) / (1 + _waste(work, gradients)) - 1
    loops_s = loops.seconds * (1 + ADAPTER_WASTE_SHARE * expected_waste)
    gain_min = {None: 1.0, False: TO_GRADIENTS_GAIN_MIN, True: 1 / TO_LOOPS_GAIN_MIN}[was_gradient]
    return gradients if loops_s > gain_min * gradients.seconds else loops


def size_advice(work: Workload, given: Conditions, measured_batch: float = 0.0) -> str:
    """Says that a job is too small for these machines, and what batch would use them; else ""."""
    choice = choose(work, given, measured_batch)
    is_small = choice.limit in ("length", "batch") and choice.machines < given.machines
    if work.is_divided or not is_small or given.trainers <= 1:
        return ""
    too_small = "the job is too small to gain from more machines"
    if not given.speed:
        given, measured_batch = replace(given, speed=work.usual_speed), work.batch_size
    batch = 2 * work.batch_size
    while work.samples >= ADVISED_STEPS_MIN * batch:
        in_step = max(batch, work.in_step_max)
        slots = min(TRAINERS_MAX, int(in_step))
        larger = replace(work, batch_size=batch, in_step_max=in_step, slots=slots)
        other = choose(larger, given, measured_batch or work.batch_size)
        if other.machines >= given.machines or other.trainers >= TRAINERS_MAX:
            steps = f"{work.samples // batch} steps instead of {work.samples // work.batch_size}"
            return f"{too_small}: --batch-size {batch} would use {other.machines}, in {steps}"
        batch *= 2
    return f"{too_small}: only more data would use them all"


def _best(work: Workload, given: Conditions, measured_batch: float, *, uses_all: bool) -> Choice:
    """Chooses the number of trainers, and finds what limits it."""
    cost = given.step_cost or _estimated_step_cost(work, given, measured_batch)
    work, sample_s = replace(work, step_cost=cost.fixed_s / cost.sample_s), cost.sample_s
    most = max(1.0, min(given.trainers, work.slots))
    counts = [most] if uses_all else [*range(1, math.ceil(most)), most]
    options = [_option(work, given, sample_s, trainers) for trainers in counts]
    best = min(options, key=lambda each: _cost(work, each))
    fullest, each_needs = options[-1], max(1.0, given.machines / max(1.0, given.trainers))
    transfer_s_max = TRANSFER_SHARE_MAX * (fullest.train_s + fullest.overhead_s)
    is_shared = min(given.trainers, TRAINERS_MAX) * fullest.batch > work.in_step_max
    is_shared |= work.in_step_max / most == fullest.batch < work.batch_size
    one_more = _option(work, given, sample_s, most + 1)
    gains_from_more = one_more.trainers <= work.slots and _cost(work, one_more) < _cost(work, best)
    is_too_short = is_shared and not (gains_from_more and best.speedup >= 1)
    if fullest.transfer_s > max(transfer_s_max, fullest.overhead_s / 2):
        limit = "bandwidth"
    elif (work.is_divided and work.slots < min(given.trainers, TRAINERS_MAX)) or (
        work.is_divided and best is not fullest
    ):
        limit = "batch"
    elif not work.is_divided and (is_too_short or best is not fullest):
        limit = "length"
    elif given.trainers >= TRAINERS_MAX:
        limit = "slots"
    else:
        limit = "verification" if each_needs > 1 else "machines"
    machines = 1 if best.trainers == 1 else round(best.trainers * each_needs)
    return replace(best, machines=machines, limit=limit)


def _estimated_step_cost(work: Workload, given: Conditions, measured_batch: float) -> StepCost:
    """Splits the time of a step by the cost model."""
    batch = (given.speed and measured_batch) or work.batch_size
    step_s = batch / (given.speed or work.usual_speed)
    fixed_s_max = work.step_cost_s_max * max(1.0, USUAL_GFLOPS / (given.gflops or USUAL_GFLOPS))
    sample_s = max(step_s / (batch + work.step_cost), (step_s - fixed_s_max) / batch)
    return StepCost(step_s - batch * sample_s, sample_s)


def _option(work: Workload, given: Conditions, sample_s: float, trainers: float) -> Choice:
    """The best rounds for a number of trainers."""
    overhead_s, transfer_s = _overhead(work, given, trainers)
    alone_s = work.samples * sample_s * (1 + work.step_cost / work.batch_size) / given.lead
    if trainers == 1 < given.trainers:
        sample_s /= given.lead
    batch, steps = min(work.batch_size, work.in_step_max / trainers), work.steps
    if not steps:
        batch = max(1.0, min(batch, ROUND_S_MAX / INNER_STEPS_MIN / sample_s - work.step_cost))
    step_s, in_step = (batch + work.step_cost) * sample_s, trainers * batch
    if steps == 1 and work.has_gradients:  # all wait for those that got one sample more
        step_s += min(0.5, math.ceil(batch) - batch) * sample_s
    if not steps:
        # The interval that balances overhead against waste (Young, 1974).
        horizon_s = _horizon_s(work, in_step, step_s)
        wanted = math.sqrt(overhead_s * horizon_s) / step_s if given.speed else 0.0
        steps_max = MIXED_STEPS_MAX if given.mixes_precisions else INNER_STEPS_MAX
        most = min(steps_max, work.samples / in_step / ROUNDS_MIN)
        least = min(INNER_STEPS_MIN, round(ROUND_S_MAX / step_s))
        # A round advances the job by a step, so it must train a batch.
        steps = max(round(min(wanted, most)), least, math.ceil(work.batch_size / in_step))
        if given.trainers <= 1 and given.overhead_s and not given.mixes_precisions:
            steps = max(steps, round(_steps_alone(work.samples / in_step, step_s, overhead_s)))
    train_s = steps * step_s
    seconds = work.samples / in_step * step_s
    seconds += overhead_s * max(1.0, work.samples / in_step / steps)
    last_steps = math.inf
    if given.has_aggregator and trainers > 1 and given.machines > given.trainers:
        # No round overlaps the last one's verification. Halving that round saves half of this wait,
        # and costs another round's overhead.
        replay_chance = min(1.0, given.machines - given.trainers)
        if not work.steps:
            worthwhile = 2 * overhead_s / (replay_chance * step_s)
            last_steps = max(worthwhile, math.ceil(steps / 2**HALVINGS_MAX))
            if given.mixes_precisions:  # a card would compute shorter loops slowly, in float32
                last_steps = max(last_steps, 2 * FLOAT16_STEPS_MIN)
            seconds += overhead_s * max(0.0, math.log2(steps / last_steps))
        seconds += replay_chance * min(seconds, min(steps, last_steps) * step_s)
    # Taking turns idles half of the machines in the first round and in the last, and no replay
    # overlaps a round's overhead. Otherwise each verifier repeats the fixed cost of all steps.
    verifiers = min(given.machines / max(1.0, given.trainers), work.slots / trainers) - 1
    idle_share = train_s / seconds + overhead_s / train_s
    takes_turns = verifiers * work.step_cost * sample_s / step_s > idle_share
    speedup = alone_s / seconds
    return Choice(
        trainers,
        batch,
        steps,
        train_s,
        overhead_s,
        transfer_s,
        seconds,
        speedup,
        last_steps,
        takes_turns,
    )


def _steps_alone(job_steps: float, step_s: float, overhead_s: float) -> float:
    """The inner steps with which a GPU that trains alone hardly waits for its outer steps.

    Its weights drift from nobody's, so it keeps `ROUNDS_MIN` rounds only while they cost little.
    """
    if ROUNDS_MIN * overhead_s <= ALONE_OVERHEAD_S_MIN:
        return 0.0
    train_s = min(overhead_s / ALONE_OVERHEAD_SHARE, ALONE_ROUND_S_MAX)
    return min(train_s / step_s, INNER_STEPS_MAX, job_steps)


def _cost(work: Workload, option: Choice) -> float:
    """The job's time, including what its rounds waste, and the least gain from more trainers."""
    return option.seconds * (1 + _waste(work, option)) * math.pow(option.trainers, GAIN_MIN)


def _waste(work: Workload, option: Choice) -> float:
    """The extra time that makes up for the length of a job's rounds, as a share of its time."""
    horizon_s = _horizon_s(work, option.trainers * option.batch, option.train_s / option.steps)
    return option.train_s / horizon_s


def _horizon_s(work: Workload, in_step: float, step_s: float) -> float:
    return min(UPTIME_S, min(DRIFT_STEPS, JOB_SHARE * work.samples / in_step) * step_s)


def _overhead(work: Workload, given: Conditions, trainers: float) -> tuple[float, float]:
    """A round's overhead and the transfers in it, fitted to the overhead that was observed."""
    transfer_s = _transfer_s(work, given, trainers)
    if not given.overhead_s:
        is_long = work.steps and not work.has_gradients
        return transfer_s + (0.0 if is_long else OVERHEAD_S), transfer_s
    expected_s = _transfer_s(work, given, given.overhead_trainers or trainers)
    if expected_s > given.overhead_s:  # the links are faster than assumed
        return (transfer_s * given.overhead_s / expected_s,) * 2
    return given.overhead_s - expected_s + transfer_s, transfer_s


def _transfer_s(work: Workload, given: Conditions, trainers: float) -> float:
    up, down = given.up_bytes_per_s or UP_BYTES_PER_S, given.down_bytes_per_s or DOWN_BYTES_PER_S
    update = (2 if given.mixes_precisions else 1) * UPDATE_BYTES * work.values
    others = max(0.0, trainers - 1)
    if not given.has_aggregator:
        return update * others / min(up, down)
    updates_s = max(update / (given.trainer_up_bytes_per_s or up), update * others / down)
    deltas_s = distribution_s(work.delta_bytes * work.values, given)
    return (updates_s + deltas_s) * min(1.0, others) + given.copy_bytes * work.values / up


def distribution_s(size_bytes: float, given: Conditions) -> float:
    """The time until all members of a community have a blob that the aggregator has."""
    up = given.up_bytes_per_s or UP_BYTES_PER_S
    down = given.trainer_down_bytes_per_s or given.down_bytes_per_s or DOWN_BYTES_PER_S
    return max(DELTA_COPIES * size_bytes / up, size_bytes / down)
