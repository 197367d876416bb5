"""Keeps account of what a job's rounds have assigned and trained. Sans-I/O.

A ledger holds the state between two plans, and decides nothing about them:

    view ─► the planner ─► begin ─► accepts, for each update ─► conclude ─► view
"""

from __future__ import annotations

import math
import random
import statistics
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.entries import UNTRAINED_MAX
from p2pnet.log.jobs import GRPO, Job
from p2pnet.orchestrator.placement.cost_model import Samples
from p2pnet.rounds.algorithm.assignments import (
    LOOP_STEPS_MAX,
    RANGES_MAX,
    Assignment,
    Positions,
    assignment_of,
    count,
    first,
    merged,
    samples_of,
    without,
)
from p2pnet.rounds.algorithm.update_weights import targets_of
from p2pnet.rounds.planning.job_view import JobView
from p2pnet.rounds.planning.round_plan import RoundPlan
from p2pnet.rounds.planning.round_planner import MEASURED_MAX, Assignments, assign
from p2pnet.rounds.planning.round_sizes import Conditions, Workload
from p2pnet.rounds.planning.sample_shares import BATCH_FACTOR_MAX, Speeds
from p2pnet.v1 import log_pb2, pnode_pb2

MEASURED_BATCHES = 16  # enough for the next round of a short job


class RoundLedger(ABC):
    """One job's progress. A shallow copy continues independently, as overlapping rounds need.

    Args:
        lr: see `JobView`.
        keeps_work: inner loops count that began under an earlier plan or orchestrator. That lets
            their peers choose them, so a community does without it.

    Attributes:
        wraps_up: inner loops can end early, and their finished steps count.
    """

    wraps_up = False

    def __init__(
        self, graph: CompiledGraph, job: Job, *, lr: float | None = None, keeps_work: bool = True
    ) -> None:
        self._graph, self._job, self._batch_size = graph, job, int(job.begin.batch_size)
        self._lr, self._keeps_work = lr, keeps_work
        self._work = Workload.of(graph, self._batch_size, int(job.begin.steps) * self._batch_size)
        if job.begin.objective.kind == GRPO:
            self._work = replace(self._work, is_on_policy=True)
        self._plan: RoundPlan | None = None
        self._measured_batch = 0.0  # of the last round that has ended
        self._mean_tokens = 1.0  # of a sample
        self._lengths: Mapping[int, float] = {}  # of the `upcoming` samples, relative to that

    def view(self, after: int, conditions: Conditions) -> JobView:
        """The planner's input for the round after a step."""
        return JobView(
            graph=self._graph,
            work=self._work,
            conditions=conditions,
            after=after,
            last_step=self._job.last_step,
            lr=self._lr,
            measured_batch=self._measured_batch,
            lengths=self._lengths,
        )

    def begin(self, plan: RoundPlan) -> None:
        """Makes a plan the current round."""
        self._plan = plan

    @property
    def plan(self) -> RoundPlan:
        """The current round's plan, once one has begun."""
        assert self._plan is not None
        return self._plan

    @property
    def untrained(self) -> Positions:
        """After `conclude`: what the round's commit must record for a later orchestrator."""
        return ()

    @property
    def upcoming(self) -> list[int]:
        """At first, and after `conclude`: the samples whose lengths the next plan needs."""
        return []

    def measured(self, lengths: Sequence[int]) -> None:
        """Takes the tokens of the `upcoming` samples. The first ones stand for the whole job."""
        tokens = dict(zip(self.upcoming, lengths, strict=False))
        if tokens and self._plan is None:
            self._mean_tokens = max(1.0, statistics.fmean(tokens.values()))
            kind = Samples(round(self._mean_tokens))
            self._work = Workload.of(self._graph, self._batch_size, self._work.samples, kind)
        self._lengths = {at: max(1, each) / self._mean_tokens for at, each in tokens.items()}

    def loses_samples(self, reports: Sequence[pnode_pb2.UpdateReport]) -> bool:
        """Whether these reports lack samples of the round, and no later step could train those."""
        return False

    @abstractmethod
    def accepts(self, assigned: Assignment, report: pnode_pb2.UpdateReport) -> bool:
        """Whether a valid report counts as the result of an assignment."""

    @abstractmethod
    def conclude(self, reports: Sequence[pnode_pb2.UpdateReport], speeds: Speeds) -> int:
        """Returns the step that the round reaches with these reports. It may be called again."""

    @abstractmethod
    def ahead(self, speeds: Speeds) -> Assignments:
        """The next round's inner loops that may start before the commit."""

    @abstractmethod
    def request(self, own: Assignment | None, ahead: Assignment | None) -> pnode_pb2.RoundRequest:
        """The fields of a request that assign a peer's inner loop, and its next one."""

    @abstractmethod
    def trial(self, steps: int, rng: random.Random) -> Assignment:
        """An inner loop with the smallest batches, whose update will not count."""

    def micro_batches_max(self, assigned: Assignment) -> int:
        """The most progress that a peer can report, so that none can pretend for ever."""
        samples, objective = assigned.samples_in(assigned.steps), self._job.begin.objective
        if not objective.kind:  # a rehearsed conversation has a pass of the reference, too
            return samples * (1 + 2 * -(-self._job.begin.rehearsal.per_step // self._batch_size))
        # Each reply is also scored or prefilled, and GRPO has a pass for each of its tokens.
        replies = objective.group_size if objective.kind == GRPO else 2
        return samples * replies * (objective.reply_tokens + 2)


class DividedBatches(RoundLedger):
    """Each inner step is a step of the job, so only steps are counted."""

    def accepts(self, assigned: Assignment, report: pnode_pb2.UpdateReport) -> bool:
        """See `RoundLedger`. An earlier orchestrator may have assigned fewer samples."""
        is_whole = report.steps == assigned.steps and not report.HasField("assignment")
        is_smaller = self._keeps_work and report.samples < assigned.samples
        return is_whole and (report.samples == assigned.samples or is_smaller)

    def conclude(self, reports: Sequence[pnode_pb2.UpdateReport], speeds: Speeds) -> int:
        self._measured_batch = _median_batch(reports)
        return self.plan.job.after + self.plan.steps

    def ahead(self, speeds: Speeds) -> Assignments:
        """See `RoundLedger`. Only a round of the same length starts early."""
        job = self.plan.job
        return assign(job, speeds, {}) if 2 * self.plan.steps <= job.steps_left else {}

    def request(self, own: Assignment | None, ahead: Assignment | None) -> pnode_pb2.RoundRequest:
        return pnode_pb2.RoundRequest(
            steps=self.plan.steps,
            samples=own.samples if own else 0,
            next_samples=ahead.samples if ahead else 0,
        )

    def trial(self, steps: int, rng: random.Random) -> Assignment:
        return Assignment(steps, self._graph.micro_batches)


@dataclass(frozen=True, slots=True)
class _NextRound:
    """Where the next round starts, and its inner loops that start before the commit."""

    after: int = -1
    untrained: Positions = ()
    ahead: Assignments = field(default_factory=dict)


class WholeBatches(RoundLedger):
    """Each peer trains batches of its own, so every sample is accounted for.

    Samples that a peer did not train are assigned again. Commits record them, so that a new
    orchestrator neither skips nor repeats any.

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
        lr: float | None = None,
        keeps_work: bool = True,
    ) -> None:
        super().__init__(graph, job, lr=lr, keeps_work=keeps_work)
        self._end = self._work.samples
        self._next = _NextRound()  # known after `conclude`
        self._was_gradient: bool | None = None  # of the last round that has ended
        self._adopts = False  # inner loops that an earlier orchestrator has assigned count
        self._adopted: Mapping[Assignment, Positions] = {}  # what was trained instead of each
        # A commit at the job's first step is an earlier job's, and a later one has the same terms.
        if commit is not None and commit.untrained and commit.step > job.begin.after_step:
            recorded = map(range, commit.untrained[::2], commit.untrained[1::2])
            everything = (range(self._end),)
            if untrained := without(everything, without(everything, recorded)):
                self._next = _NextRound(int(commit.step), untrained)

    def view(self, after: int, conditions: Conditions) -> JobView:
        previous: Mapping[str, Assignment]
        if self._plan is not None and after == self._plan.job.after == self._job.last_step - 1:
            untrained, previous = self._plan.job.untrained, {}  # none may stay with an absent peer
        elif after == self._next.after:
            untrained, previous = self._next.untrained, self._next.ahead
        elif self._plan is not None and after == self._plan.job.after:  # the round is repeated
            untrained, previous = self._plan.job.untrained, self._plan.assignments
        else:
            start = (after - int(self._job.begin.after_step)) * self._batch_size
            untrained, previous = (range(start, self._end),), {}
        return replace(
            super().view(after, conditions),
            was_gradient=self._was_gradient,
            untrained=untrained,
            previous=previous,
            started=previous if self._keeps_work else {},
        )

    def begin(self, plan: RoundPlan) -> None:
        is_first = self._plan is None or (self._adopts and plan.job.after == self._plan.job.after)
        self._adopts, self._adopted = is_first and self._keeps_work, {}
        super().begin(plan)

    @property
    def untrained(self) -> Positions:
        is_over = self._next.after >= self._job.last_step
        return () if is_over else merged(self._next.untrained, UNTRAINED_MAX)

    @property
    def upcoming(self) -> list[int]:
        if self._job.begin.objective.kind == GRPO:
            return []  # its time depends on replies that are yet to be sampled
        if not self._work.has_gradients or self._next.after >= self._job.last_step:
            return []
        most = min(MEASURED_MAX, max(RANGES_MAX, MEASURED_BATCHES * self._batch_size))
        if self._plan is None:
            return list(range(min(most, self._end)))
        if self._was_gradient or self._plan.samples <= most:
            return list(chain.from_iterable(first(self._next.untrained, most)))
        return []

    def loses_samples(self, reports: Sequence[pnode_pb2.UpdateReport]) -> bool:
        return self.plan.job.steps_left <= 1 and sum(map(samples_of, reports)) < self.plan.samples

    def accepts(self, assigned: Assignment, report: pnode_pb2.UpdateReport) -> bool:
        """See `RoundLedger`. Of two orchestrators' inner loops that overlap, the first counts."""
        sequences = samples_of(report) * max(1, self._job.begin.objective.group_size)
        if assigned.is_gradient and targets_of(report) > sequences * self._graph.max_length:
            return False  # it would dilute the others' gradients
        stated = assignment_of(report)
        is_possible = (
            0 < max((each.stop for each in stated.positions), default=0) <= self._end
            and stated.is_gradient == assigned.is_gradient
            and stated.steps <= (self._work.steps or LOOP_STEPS_MAX)
            and stated.samples <= BATCH_FACTOR_MAX * self._batch_size + 1  # rounded up
        )
        is_valid = stated == assigned or (self._adopts and is_possible)
        if not (is_valid and self._adopts):
            return is_valid
        trained = first(stated.positions, samples_of(report))
        others = (positions for each, positions in self._adopted.items() if each != assigned)
        if without(trained, without(self.plan.job.untrained, chain.from_iterable(others))):
            return False
        self._adopted = {**self._adopted, assigned: trained}
        return True

    def conclude(self, reports: Sequence[pnode_pb2.UpdateReport], speeds: Speeds) -> int:
        job = self.plan.job
        trained = (first(assignment_of(report).positions, samples_of(report)) for report in reports)
        left = without(job.untrained, chain.from_iterable(trained))
        step = max(job.after + 1, job.last_step - math.ceil(count(left) / self._batch_size))
        self._measured_batch = _median_batch(reports)
        if not job.times_machines:  # which leaves the planner free to choose either kind
            self._was_gradient = any(report.assignment.is_gradient for report in reports)
        self._next = _NextRound(step, left)
        if step < job.last_step and speeds:
            following = replace(self.view(step, job.conditions), previous=self.plan.assignments)
            self._next = _NextRound(step, left, assign(following, speeds, {}))
        return step

    def ahead(self, speeds: Speeds) -> Assignments:
        return self._next.ahead

    def request(self, own: Assignment | None, ahead: Assignment | None) -> pnode_pb2.RoundRequest:
        return pnode_pb2.RoundRequest(
            assignment=own.to_proto() if own else None,
            next_assignment=ahead.to_proto() if ahead else None,
            new_step=max(self.plan.job.after, self._next.after),
            keep_work=self._adopts,
        )

    def trial(self, steps: int, rng: random.Random) -> Assignment:
        own = range(rng.randrange(self._end), self._end)[:steps]
        return Assignment.of((own,), len(own), span=1)


def _median_batch(reports: Sequence[pnode_pb2.UpdateReport]) -> float:
    return statistics.median([samples_of(report) / report.steps for report in reports] or [0.0])


def ledger_for(
    graph: CompiledGraph,
    job: Job,
    commit: log_pb2.Commit | None = None,
    *,
    lr: float | None = None,
    keeps_work: bool = True,
) -> RoundLedger:
    """The ledger for a network's job, which continues from its last commit."""
    if graph.is_packed:
        return WholeBatches(graph, job, commit, lr=lr, keeps_work=keeps_work)
    return DividedBatches(graph, job, lr=lr, keeps_work=keeps_work)
