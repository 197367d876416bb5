"""Plans the rounds of a job: who trains what, and how far that advances the job. Sans-I/O."""

from __future__ import annotations

import math
import statistics
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from p2pnet.features.diloco.assignments import (
    RANGES_MAX,
    TRAINERS_MAX,
    Assignment,
    Positions,
    assignment_of,
    count,
    first,
    samples_of,
    without,
)
from p2pnet.features.diloco.rounds import divide_batch
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.jobs import Job
from p2pnet.v1 import pnode_pb2

BATCH_FACTOR_MAX = 2  # a fast peer's batch, relative to the job's batch size
SEQUENTIAL_STEPS_MIN = 1000  # batches grow with the peers only while a job keeps this many steps

Speeds = Mapping[str, float]  # of the peers that can train now; 0 means unknown
Plan = dict[str, Assignment]  # by peer


@dataclass(frozen=True, slots=True)
class Conditions:
    """What an orchestrator knows before a round. A 0 means unknown.

    Attributes:
        machines: how many peers could work on the job, including those that would verify.
        trainers: how many of them could train in a round, on average.
        speed: the median trainer's samples per second.
        overhead_s: by how much recent rounds took longer than their inner loops.
        overhead_trainers: how many peers trained in those rounds.
        up_bytes_per_s, down_bytes_per_s: of the aggregator, or without one of the slowest peer.
        has_aggregator: one peer applies the outer step for all, as in a community.
    """

    machines: int = 1
    trainers: float = 1.0
    speed: float = 0.0
    overhead_s: float = 0.0
    overhead_trainers: float = 0.0
    up_bytes_per_s: float = 0.0
    down_bytes_per_s: float = 0.0
    has_aggregator: bool = False


class RoundPlanner(ABC):
    """Plans one job's rounds. A shallow copy continues independently, as overlapping rounds need.

    Args:
        keeps_work: inner loops count that began under an earlier plan or orchestrator. That lets
            their peers choose them, so a community does without it.

    Attributes:
        steps: the inner steps of the current round.
        patience: see `Round`.
        is_last: the current round would end the job.
        note: why the current round gains less from its peers than it could; may be empty.
    """

    def __init__(self, graph: CompiledGraph, job: Job, *, keeps_work: bool = True) -> None:
        self._graph, self._job, self._batch_size = graph, job, int(job.begin.batch_size)
        self._keeps_work = keeps_work
        self._after, self._conditions = -1, Conditions()
        self.steps = 0
        self.patience: float | None = None
        self.is_last = False
        self.note = ""

    @property
    @abstractmethod
    def places(self) -> int:
        """The most peers that can have a share of a round."""

    @property
    def untrained(self) -> Positions:
        """After `conclude`: what the round's commit must record for a later orchestrator."""
        return ()

    def adapt(self, conditions: Conditions) -> None:
        """Takes the conditions of the next round, before `places` and `begin`."""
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


class DividedBatches(RoundPlanner):
    """Each inner step is a step of the job, whose batch is divided among the peers."""

    @property
    def places(self) -> int:
        """See `RoundPlanner`."""
        return min(TRAINERS_MAX, max(1, self._batch_size // self._graph.micro_batches))

    def begin(self, after: int, speeds: Speeds) -> Plan:
        """See `RoundPlanner`."""
        self._after, self.steps = after, min(self._graph.rounds, self._job.last_step - after)
        self.is_last = after + self.steps >= self._job.last_step
        return self._divided(speeds)

    def accepts(self, assigned: Assignment, unit: pnode_pb2.Unit) -> bool:
        """See `RoundPlanner`. An earlier orchestrator may have assigned fewer samples."""
        is_whole = unit.steps == assigned.steps and not unit.HasField("assignment")
        is_smaller = self._keeps_work and unit.samples < assigned.samples
        return is_whole and (unit.samples == assigned.samples or is_smaller)

    def conclude(self, units: Sequence[pnode_pb2.Unit], speeds: Speeds) -> int:
        """See `RoundPlanner`."""
        return self._after + self.steps

    def ahead(self, speeds: Speeds) -> Plan:
        """See `RoundPlanner`. Only a round of the same length starts early."""
        return self._divided(speeds) if self._after + 2 * self.steps <= self._job.last_step else {}

    def request(self, own: Assignment | None, ahead: Assignment | None) -> pnode_pb2.RoundRequest:
        """See `RoundPlanner`."""
        return pnode_pb2.RoundRequest(
            steps=self.steps,
            samples=own.samples if own else 0,
            next_samples=ahead.samples if ahead else 0,
        )

    def _divided(self, speeds: Speeds) -> Plan:
        shares = divide_batch(self._batch_size, speeds, self._graph.micro_batches)
        return {peer: Assignment(self.steps, share) for peer, share in shares.items()}


class WholeBatches(RoundPlanner):
    """Each peer trains batches of its own, and the job's steps count all of them.

    Samples that a peer did not train are assigned again. Only this orchestrator knows them: after
    a takeover they are skipped, and equally many are trained twice.
    """

    def __init__(self, graph: CompiledGraph, job: Job, *, keeps_work: bool = True) -> None:
        super().__init__(graph, job, keeps_work=keeps_work)
        self._end = int(job.begin.steps) * self._batch_size
        self._untrained: Positions = ()
        self._plan: Plan = {}
        self._adopts = False  # inner loops that an earlier orchestrator has assigned count
        self._next: tuple[int, Positions, Plan] = -1, (), {}  # the same three, after `conclude`

    @property
    def places(self) -> int:
        """See `RoundPlanner`."""
        return min(TRAINERS_MAX, int(self._in_step_max))

    def begin(self, after: int, speeds: Speeds) -> Plan:
        """See `RoundPlanner`. Peers keep the inner loops that they may have started."""
        is_first = self._after < 0 or (self._adopts and after == self._after)
        self._adopts = is_first and self._keeps_work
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
        assigned = sum(count(each.positions) for each in self._plan.values())
        # What the last round leaves would need a round of its own, so it waits for stragglers.
        self.is_last = assigned == count(self._untrained)
        self.patience = float(self.is_last)
        self.note = self.note_for(len(speeds))
        return self._plan

    def accepts(self, assigned: Assignment, unit: pnode_pb2.Unit) -> bool:
        """See `RoundPlanner`."""
        stated = assignment_of(unit)
        is_possible = (
            0 < max((each.stop for each in stated.positions), default=0) <= self._end
            and stated.steps <= self._graph.rounds
            and stated.samples <= BATCH_FACTOR_MAX * self._batch_size + 1  # rounded up
        )
        return stated == assigned or (self._adopts and is_possible)

    def conclude(self, units: Sequence[pnode_pb2.Unit], speeds: Speeds) -> int:
        """See `RoundPlanner`."""
        trained = (first(assignment_of(unit).positions, samples_of(unit)) for unit in units)
        left = without(self._untrained, chain.from_iterable(trained))
        step = max(self._after + 1, self._job.last_step - math.ceil(count(left) / self._batch_size))
        has_next = step < self._job.last_step and speeds
        self._next = step, left, self._planned(step, left, speeds, {}) if has_next else {}
        return step

    def ahead(self, speeds: Speeds) -> Plan:
        """See `RoundPlanner`."""
        return self._next[2]

    def request(self, own: Assignment | None, ahead: Assignment | None) -> pnode_pb2.RoundRequest:
        """See `RoundPlanner`."""
        return pnode_pb2.RoundRequest(
            assignment=own.to_proto() if own else None,
            next_assignment=ahead.to_proto() if ahead else None,
            new_step=max(self._after, self._next[0]),
            keep_work=self._adopts,
        )

    def _planned(self, after: int, untrained: Positions, speeds: Speeds, started: Plan) -> Plan:
        """Assigns the next samples to the peers that have not `started`."""
        steps, shares = self._shares(count(untrained), speeds)
        # Beyond the job's last step, its schedule would not apply.
        span = min(math.ceil(sum(shares.values()) / self._batch_size), self._job.last_step - after)
        free = without(untrained, chain.from_iterable(each.positions for each in started.values()))
        others = [peer for peer in shares if peer not in started][: TRAINERS_MAX - len(started)]
        taken: dict[str, Positions] = dict.fromkeys(others, ())
        # A peer first continues with the rest of its last assignment, whose shards it has.
        for peer in filter(self._plan.__contains__, others):
            rest = without(free, without(free, self._plan[peer].positions))
            taken[peer] = first(rest, shares[peer])
            free = without(free, taken[peer])
        plan = dict(started)
        for peer, own in taken.items():
            positions = (*own, *first(free, shares[peer] - count(own)))[:RANGES_MAX]
            free = without(free, positions)
            if positions:
                plan[peer] = Assignment.of(
                    positions, min(steps, count(positions)), span, len(shares)
                )
        return plan

    @property
    def _in_step_max(self) -> float:
        """The most samples in one inner step of all peers together."""
        return max(self._batch_size, self._end / SEQUENTIAL_STEPS_MIN)

    def note_for(self, peers: int) -> str:
        """See `RoundPlanner`."""
        peers = min(peers, TRAINERS_MAX)
        if peers * self._batch_size <= self._in_step_max:
            return ""
        samples, idle = int(self._in_step_max), peers - int(self._in_step_max)
        text = f"the job is short, so the peers share {samples} samples per step"
        return f"{text}, and --batch-size leaves {idle} of them idle" if idle > 0 else text

    def _shares(self, left: int, speeds: Speeds) -> tuple[int, dict[str, int]]:
        """Returns a round's inner steps, and each peer's samples in all of them.

        The `left` samples are divided into rounds of equal length.
        """
        sizes = batch_sizes(self._batch_size, speeds)
        in_step = max(1.0, min(math.fsum(sizes.values()), self._in_step_max))
        steps_left = math.ceil(left / in_step)
        rounds_left = math.ceil(steps_left / self._graph.rounds)
        shares = divide_batch(math.ceil(left / rounds_left), sizes, most=int(in_step))
        return math.ceil(steps_left / rounds_left), shares


def batch_sizes(batch_size: int, speeds: Speeds) -> dict[str, float]:
    """Each peer's samples per step in a long job of a packed network: the median has a batch."""
    usual = statistics.median([speed for speed in speeds.values() if speed > 0] or [1.0])
    factors = {peer: min(BATCH_FACTOR_MAX, (speeds[peer] or usual) / usual) for peer in speeds}
    fastest = sorted(sorted(factors), key=lambda peer: -factors[peer])[:TRAINERS_MAX]
    return {peer: batch_size * factors[peer] for peer in fastest}


def planner_for(graph: CompiledGraph, job: Job, *, keeps_work: bool = True) -> RoundPlanner:
    """The planner for a network's job."""
    return (WholeBatches if graph.max_length else DividedBatches)(graph, job, keeps_work=keeps_work)
