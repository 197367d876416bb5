"""Plans the rounds of a job: who trains what, and how far that advances the job. Sans-I/O."""

from __future__ import annotations

import math
import random
import statistics
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain

from p2pnet.features.diloco.algorithm.assignments import (
    LOOP_STEPS_MAX,
    RANGES_MAX,
    TRAINERS_MAX,
    Assignment,
    Positions,
    assignment_of,
    count,
    first,
    merged,
    samples_of,
    without,
)
from p2pnet.features.diloco.planning.round_sizes import (
    GRPO_WASTE_SHARE,
    LIMITS,
    Choice,
    Conditions,
    Workload,
    choose,
)
from p2pnet.features.diloco.planning.sample_shares import divide_by_count, divide_by_tokens
from p2pnet.features.diloco.rounds import divide_batch
from p2pnet.graph.catalogue.losses_and_optimizers import MUON
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.entries import UNTRAINED_MAX
from p2pnet.log.jobs import GRPO, Job
from p2pnet.orchestrator.placement.cost_model import Samples
from p2pnet.v1 import log_pb2, pnode_pb2

BATCH_FACTOR_MAX = 2  # a fast peer's batch, relative to the job's batch size
# Rounds of up to so many samples are divided by tokens. In larger ones, the lengths average out.
MEASURED_MAX = RANGES_MAX

Speeds = Mapping[str, float]  # of the peers that can train now; 0 means unknown
Plan = dict[str, Assignment]  # by peer


class RoundPlanner(ABC):
    """Plans one job's rounds. A shallow copy continues independently, as overlapping rounds need.

    Args:
        keeps_work: inner loops count that began under an earlier plan or orchestrator. That lets
            their peers choose them, so a community does without it.

    Attributes:
        wraps_up: inner loops can end early, and their finished steps count.
        steps: the inner steps of the current round.
        patience: see `Round`.
        is_last: the current round would end the job.
        note: why the current round gains less from its peers than it could; may be empty.
        seconds_left: until the job ends, from the start of the current round; 0 if unknown.
        outlook: with `seconds_left`: how many machines help, and what limits the job.
        backlogs: set before `begin`: the samples that peers must replay before a round of one step.
        expects_peers: set before `begin`: more peers will soon be ready, so it should be short.
    """

    wraps_up = False

    def __init__(self, graph: CompiledGraph, job: Job, *, keeps_work: bool = True) -> None:
        self._graph, self._job, self._batch_size = graph, job, int(job.begin.batch_size)
        self._keeps_work = keeps_work
        self._after, self._conditions = -1, Conditions()
        self._work = Workload.of(graph, self._batch_size, int(job.begin.steps) * self._batch_size)
        if job.begin.objective.kind == GRPO:
            self._work = replace(self._work, waste_share=GRPO_WASTE_SHARE)
        self._measured_batch = 0.0  # of the last round that has ended
        self._was_gradient: bool | None = None  # likewise
        self._usual_tokens = 1.0  # of a sample
        self._lengths: Mapping[int, float] = {}  # of the `upcoming` samples, relative to that
        self.seconds_left, self.outlook = 0.0, ""
        self.backlogs: Mapping[str, float] = {}
        self.expects_peers = False
        self.steps = 0
        self.patience: float | None = None
        self.is_last = False
        self.note = ""

    @property
    def slots(self) -> int:
        """The most peers that can have a share of a round, or with `plans_steps` that help."""
        if self._graph.plans_steps:
            best, given = self._choice().trainers, self._conditions
            if best < given.trainers or best == 1 < given.machines:
                return math.ceil(best)
        return self._work.slots

    @property
    def untrained(self) -> Positions:
        """After `conclude`: what the round's commit must record for a later orchestrator."""
        return ()

    @property
    def waits_for_all_steps(self) -> bool:
        """Whether the current round lets stragglers finish, instead of ending their loops early."""
        return self.patience != 0

    @property
    def upcoming(self) -> list[int]:
        """At first, and after `conclude`: the samples whose lengths the next plan needs."""
        return []

    def measured(self, lengths: Sequence[int]) -> None:
        """Takes the tokens of the `upcoming` samples. The first ones stand for the whole job."""
        tokens = dict(zip(self.upcoming, lengths, strict=False))
        if tokens and self._after < 0:
            self._usual_tokens = max(1.0, statistics.fmean(tokens.values()))
            kind = Samples(round(self._usual_tokens))
            self._work = Workload.of(self._graph, self._batch_size, self._work.samples, kind)
        self._lengths = {at: max(1, each) / self._usual_tokens for at, each in tokens.items()}

    @property
    def usual_alone_s(self) -> float:
        """The time that the whole job takes one slow machine, according to the cost model."""
        return self._work.samples / self._work.usual_speed

    def adapt(self, conditions: Conditions) -> None:
        """Takes the conditions of the next round, before `slots` and `begin`."""
        self._conditions = conditions

    def note_for(self, peers: int) -> str:
        """The value of `note` if this many peers could train."""
        return ""

    @abstractmethod
    def begin(self, after: int, speeds: Speeds) -> Plan:
        """Plans the round after a step."""

    @abstractmethod
    def accepts(self, assigned: Assignment, unit: pnode_pb2.Unit) -> bool:
        """Whether a valid unit counts as the result of an assignment."""

    @abstractmethod
    def conclude(self, units: Sequence[pnode_pb2.Unit], speeds: Speeds) -> int:
        """Returns the step that the round reaches with these units. It may be called again."""

    @abstractmethod
    def ahead(self, speeds: Speeds) -> Plan:
        """The next round's inner loops that may start before the commit."""

    @abstractmethod
    def request(self, own: Assignment | None, ahead: Assignment | None) -> pnode_pb2.RoundRequest:
        """The fields of a request that assign a peer's inner loop, and its next one."""

    @abstractmethod
    def trial(self, steps: int, rng: random.Random) -> Assignment:
        """An inner loop with the smallest batches, whose update will not count."""

    @property
    def plans_gradients(self) -> bool:
        """Whether the next round is one step, in which the peers share a batch."""
        return self._work.has_gradients and (self.expects_peers or self._choice().is_gradient)

    @property
    def is_faster_without_replays(self) -> bool:
        """Whether the current round ends the job, and sooner if nobody must verify it."""
        return self.is_last and self._graph.plans_steps and self._choice().ends_alone

    @property
    def longer_round_s(self) -> float:
        """The next round's expected time, if it has more than one step and the last one had not."""
        return self._choice().train_s if self._was_gradient and not self.plans_gradients else 0.0

    def micro_batches_max(self, assigned: Assignment) -> int:
        """The most progress that a peer can report, so that none can pretend for ever."""
        samples, objective = assigned.samples_in(assigned.steps), self._job.begin.objective
        if not objective.kind:
            return samples
        # Each reply is also scored or prefilled, and GRPO has a pass for each of its tokens.
        replies = objective.group_size if objective.kind == GRPO else 2
        return samples * replies * (objective.reply_tokens + 2)

    def _choice(self, trainers: float = 0.0) -> Choice:
        """The best rounds under the current conditions, or with this many trainers at most."""
        work, given = self._work, self._conditions
        if trainers:
            machines = round(trainers * max(1.0, given.machines / max(1.0, given.trainers)))
            given = replace(given, machines=machines, trainers=trainers)
            if work.has_gradients:  # the kind of round does not depend on who is free
                work = replace(work, has_gradients=self._choice().is_gradient)
        return choose(work, given, self._measured_batch, was_gradient=self._was_gradient)

    def _look_ahead(self) -> None:
        """Sets `seconds_left` and `outlook`, once a speed is known."""
        if self._conditions.speed:
            choice, left = self._choice(), self._job.last_step - self._after
            self.seconds_left = choice.seconds * left / int(self._job.begin.steps)
            self.outlook = choice.outlook(self._conditions.machines)


class DividedBatches(RoundPlanner):
    """Each inner step is a step of the job, whose batch is divided among the peers."""

    def begin(self, after: int, speeds: Speeds) -> Plan:
        self._after, self.steps = after, min(self._graph.rounds, self._job.last_step - after)
        self.is_last = after + self.steps >= self._job.last_step
        self._look_ahead()
        return self._divided(speeds)

    def accepts(self, assigned: Assignment, unit: pnode_pb2.Unit) -> bool:
        """See `RoundPlanner`. An earlier orchestrator may have assigned fewer samples."""
        is_whole = unit.steps == assigned.steps and not unit.HasField("assignment")
        is_smaller = self._keeps_work and unit.samples < assigned.samples
        return is_whole and (unit.samples == assigned.samples or is_smaller)

    def conclude(self, units: Sequence[pnode_pb2.Unit], speeds: Speeds) -> int:
        self._measured_batch = _usual_batch(units)
        return self._after + self.steps

    def ahead(self, speeds: Speeds) -> Plan:
        """See `RoundPlanner`. Only a round of the same length starts early."""
        return self._divided(speeds) if self._after + 2 * self.steps <= self._job.last_step else {}

    def request(self, own: Assignment | None, ahead: Assignment | None) -> pnode_pb2.RoundRequest:
        return pnode_pb2.RoundRequest(
            steps=self.steps,
            samples=own.samples if own else 0,
            next_samples=ahead.samples if ahead else 0,
        )

    def trial(self, steps: int, rng: random.Random) -> Assignment:
        return Assignment(steps, self._graph.micro_batches)

    def _divided(self, speeds: Speeds) -> Plan:
        shares = divide_batch(self._batch_size, speeds, self._graph.micro_batches)
        return {peer: Assignment(self.steps, share) for peer, share in shares.items()}


class WholeBatches(RoundPlanner):
    """Each peer trains batches of its own, and the job's steps count all of them.

    Samples that a peer did not train are assigned again. Commits record them, except in training
    version 1: there a takeover skips them, and trains equally many twice.

    Args:
        commit: the network's last one.
    """

    wraps_up = True

    def __init__(
        self,
        graph: CompiledGraph,
        job: Job,
        commit: log_pb2.Commit | None = None,
        *,
        keeps_work: bool = True,
    ) -> None:
        super().__init__(graph, job, keeps_work=keeps_work)
        self._end = int(job.begin.steps) * self._batch_size
        self._untrained: Positions = ()
        self._plan: Plan = {}
        self._adopts = False  # inner loops that an earlier orchestrator has assigned count
        self._next: tuple[int, Positions, Plan] = -1, (), {}  # the same three, after `conclude`
        self._adopted: Mapping[Assignment, Positions] = {}  # what was trained instead of each
        # A commit at the job's first step is an earlier job's, and a later one has the same terms.
        if commit is not None and commit.untrained and commit.step > job.begin.after_step:
            recorded = map(range, commit.untrained[::2], commit.untrained[1::2])
            everything = (range(self._end),)
            if untrained := without(everything, without(everything, recorded)):
                self._next = int(commit.step), untrained, {}

    @property
    def untrained(self) -> Positions:
        step, left, _ = self._next
        is_recorded = self._graph.rules.records_untrained and step < self._job.last_step
        return merged(left, UNTRAINED_MAX) if is_recorded else ()

    @property
    def upcoming(self) -> list[int]:
        step, left, _ = self._next
        if self._job.begin.objective.kind == GRPO:
            return []  # its time depends on replies that are yet to be sampled
        if not self._work.has_gradients or step >= self._job.last_step:
            return []
        if self._after < 0:
            return list(range(min(MEASURED_MAX, self._end)))
        if self._was_gradient or self._assigned <= MEASURED_MAX:
            return list(chain.from_iterable(first(left, MEASURED_MAX)))
        return []

    @property
    def _assigned(self) -> int:
        """The samples of the current round."""
        return sum(count(each.positions) for each in self._plan.values())

    def begin(self, after: int, speeds: Speeds) -> Plan:
        """See `RoundPlanner`. Peers keep the inner loops that they may have started."""
        is_first = self._after < 0 or (self._adopts and after == self._after)
        self._adopts, self._adopted = is_first and self._keeps_work, {}
        if after == self._next[0]:
            self._after, self._untrained, self._plan = self._next
        elif after != self._after:
            start = (after - int(self._job.begin.after_step)) * self._batch_size
            self._after, self._untrained, self._plan = after, (range(start, self._end),), {}
        started = {peer: each for peer, each in self._plan.items() if peer in speeds}
        self._plan = self._planned(
            after, self._untrained, speeds, started if self._keeps_work else {}
        )
        self.steps = max(each.steps for each in self._plan.values())
        # What the last round leaves would need a round of its own, so it waits for stragglers.
        self.is_last = self._assigned == count(self._untrained)
        # So does a round of gradients, which cannot end early.
        is_gradient = any(each.is_gradient for each in self._plan.values())
        self.patience = float(self.is_last or is_gradient)
        self.note = self.note_for(len(speeds))
        self._look_ahead()
        return self._plan

    def accepts(self, assigned: Assignment, unit: pnode_pb2.Unit) -> bool:
        """See `RoundPlanner`. Of two orchestrators' inner loops that overlap, the first counts."""
        stated = assignment_of(unit)
        is_possible = (
            0 < max((each.stop for each in stated.positions), default=0) <= self._end
            and stated.is_gradient == assigned.is_gradient
            and stated.steps <= (self._work.steps or LOOP_STEPS_MAX)
            and stated.samples <= BATCH_FACTOR_MAX * self._batch_size + 1  # rounded up
        )
        is_valid = stated == assigned or (self._adopts and is_possible)
        if not (is_valid and self._adopts and self._graph.rules.records_untrained):
            return is_valid
        trained = first(stated.positions, samples_of(unit))
        others = (positions for each, positions in self._adopted.items() if each != assigned)
        if without(trained, without(self._untrained, chain.from_iterable(others))):
            return False
        self._adopted = {**self._adopted, assigned: trained}
        return True

    def conclude(self, units: Sequence[pnode_pb2.Unit], speeds: Speeds) -> int:
        trained = (first(assignment_of(unit).positions, samples_of(unit)) for unit in units)
        left = without(self._untrained, chain.from_iterable(trained))
        step = max(self._after + 1, self._job.last_step - math.ceil(count(left) / self._batch_size))
        self._measured_batch = _usual_batch(units)
        self._was_gradient = any(unit.assignment.is_gradient for unit in units)
        has_next = step < self._job.last_step and speeds
        self._next = step, left, self._planned(step, left, speeds, {}) if has_next else {}
        return step

    def ahead(self, speeds: Speeds) -> Plan:
        return self._next[2]

    def request(self, own: Assignment | None, ahead: Assignment | None) -> pnode_pb2.RoundRequest:
        return pnode_pb2.RoundRequest(
            assignment=own.to_proto() if own else None,
            next_assignment=ahead.to_proto() if ahead else None,
            new_step=max(self._after, self._next[0]),
            keep_work=self._adopts,
        )

    def trial(self, steps: int, rng: random.Random) -> Assignment:
        own = range(rng.randrange(self._end), self._end)[:steps]
        return Assignment.of((own,), len(own), span=1)

    def _planned(self, after: int, untrained: Positions, speeds: Speeds, started: Plan) -> Plan:
        """Assigns the next samples to the peers that have not `started`."""
        if self.plans_gradients:
            return self._planned_gradients(after, untrained, speeds, started)
        steps, shares = self._shares(count(untrained), speeds)
        # Beyond the job's last step, its schedule would not apply.
        span = min(math.ceil(sum(shares.values()) / self._batch_size), self._job.last_step - after)
        total = sum(shares.values())
        lengths = self._lengths_of(first(untrained, total)) if total <= MEASURED_MAX else {}
        if not started and len(set(lengths.values())) > 1:
            samples_max = steps * BATCH_FACTOR_MAX * self._batch_size
            taken = divide_by_tokens(lengths, shares, samples_max, {})
        else:
            begun = chain.from_iterable(each.positions for each in started.values())
            others = [peer for peer in shares if peer not in started][: TRAINERS_MAX - len(started)]
            before = {peer: each.positions for peer, each in self._plan.items()}
            wanted = {peer: shares[peer] for peer in others}
            taken = divide_by_count(without(untrained, begun), wanted, before)
        plan, peers = dict(started), self._peers_for_rate(steps, shares)
        for peer, positions in taken.items():
            own = Assignment.of(positions, min(steps, count(positions)), span, peers)
            plan[peer] = self._with_length(own)
        return plan

    def _lengths_of(self, positions: Positions) -> dict[int, float]:
        """A sample that has not been measured counts as a usual one."""
        return {at: self._lengths.get(at, 1.0) for at in chain.from_iterable(positions)}

    def _with_length(self, assigned: Assignment) -> Assignment:
        if not self._lengths or count(assigned.positions) > MEASURED_MAX:
            return assigned
        lengths = self._lengths_of(assigned.positions)
        return replace(assigned, length=statistics.fmean(lengths.values()))

    def _peers_for_rate(self, steps: int, shares: Mapping[str, int]) -> int:
        """The value of `Assignment.peers`."""
        if self._graph.optimizer.type != MUON or not self._graph.rules.scales_muon_by_batch:
            return len(shares)
        batches = sum(shares.values()) / steps / self._batch_size
        return min(len(shares), max(1, round(batches)))

    def _planned_gradients(
        self, after: int, untrained: Positions, speeds: Speeds, started: Plan
    ) -> Plan:
        """Like `_planned`, for a round in which the peers share the job's next batch."""
        if started:
            return started
        # What stragglers have left is spread over the remaining steps.
        size = math.ceil(count(untrained) / max(1, self._job.last_step - after))
        lengths = self._lengths_of(first(untrained, size))
        shares = batch_sizes(1, speeds, self.slots)
        samples_max = min(RANGES_MAX, BATCH_FACTOR_MAX * self._batch_size)
        taken = divide_by_tokens(lengths, shares, samples_max, self.backlogs)
        return {
            peer: self._with_length(replace(Assignment.of(own, 1, span=1), is_gradient=True))
            for peer, own in taken.items()
        }

    def note_for(self, peers: int) -> str:
        if self._graph.plans_steps:
            machines = max(peers, self._conditions.machines)
            choice = self._choice(0 if machines == self._conditions.machines else peers)
            if (idle := machines - choice.machines) <= 0:
                return ""
            stay = "machine stays" if idle == 1 else "machines stay"
            why = f"the limit is {LIMITS[choice.limit]}"
            return f"{idle} {stay} idle, as more would not end the job sooner: {why}"
        peers, samples = min(peers, TRAINERS_MAX), int(self._work.in_step_max)
        if peers * self._batch_size <= self._work.in_step_max:
            return ""
        idle = peers - samples
        text = f"the job is short, so the peers share {samples} samples per step"
        return f"{text}, and --batch-size leaves {idle} of them idle" if idle > 0 else text

    def _shares(self, left: int, speeds: Speeds) -> tuple[int, dict[str, int]]:
        """Returns a round's inner steps, and each peer's samples in all of them.

        The `left` samples are divided into rounds of equal length.
        """
        steps, in_step_max = self._work.steps, self._work.in_step_max
        if steps:
            sizes = batch_sizes(self._batch_size, speeds)
        else:
            choice = self._choice()
            # Rounds that alternate between two numbers of trainers keep the same length.
            if not choice.trainers - 1 < len(speeds) < self._conditions.trainers + 1:
                choice = self._choice(len(speeds))
            sizes = batch_sizes(choice.batch, speeds, math.ceil(choice.trainers))
            steps, in_step_max = choice.steps, math.inf
        in_step = max(1.0, min(math.fsum(sizes.values()), in_step_max))
        steps_left = math.ceil(left / in_step)
        rounds_left = math.ceil(steps_left / steps)
        if not self._work.steps:  # a round that trained less than a batch would skip the rest
            rounds_left = max(1, min(rounds_left, left // self._batch_size))
        shares = divide_batch(math.ceil(left / rounds_left), sizes, most=int(in_step))
        return math.ceil(steps_left / rounds_left), shares


def _usual_batch(units: Sequence[pnode_pb2.Unit]) -> float:
    return statistics.median([samples_of(unit) / unit.steps for unit in units] or [0.0])


def batch_sizes(batch_size: float, speeds: Speeds, most: int = TRAINERS_MAX) -> dict[str, float]:
    """Each peer's samples per step in a long job of a packed network: the median has a batch."""
    usual = statistics.median([speed for speed in speeds.values() if speed > 0] or [1.0])
    factors = {peer: min(BATCH_FACTOR_MAX, (speeds[peer] or usual) / usual) for peer in speeds}
    fastest = sorted(sorted(factors), key=lambda peer: -factors[peer])[:most]
    return {peer: batch_size * factors[peer] for peer in fastest}


def planner_for(
    graph: CompiledGraph, job: Job, commit: log_pb2.Commit | None = None, *, keeps_work: bool = True
) -> RoundPlanner:
    """The planner for a network's job, which continues from its last commit."""
    if graph.is_packed:
        return WholeBatches(graph, job, commit, keeps_work=keeps_work)
    return DividedBatches(graph, job, keeps_work=keeps_work)
