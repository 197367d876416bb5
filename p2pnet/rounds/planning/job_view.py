"""What the planner knows about a job before a round. Sans-I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.rounds.algorithm.assignments import Assignment, Positions
from p2pnet.rounds.planning.round_sizes import Choice, Conditions, Workload, choose


@dataclass(frozen=True, kw_only=True)
class JobView:
    """A job at the start of a round.

    Attributes:
        after: the network's step from which the round starts.
        last_step: the network's step at which the job ends.
        lr: the learning rate that replaces the spec's, if this job or an earlier one has set any.
        expects_peers: more peers will soon be ready, so the round should be short.
        has_newcomers: likewise, since the next one must wait for most of its updates' replays.
        awaits_downloads: more machines could train, if they had recent weights.
        measured_batch: the median trainer's samples per step in the last round; 0 before the first.
        was_gradient: whether that was a round of gradients; None before the first.

    A packed network's assignments name their samples, so its view also has these:

        untrained: the positions of the samples that are left.
        lengths: by position, the next samples' tokens relative to the job's mean, if measured.
        previous: what each peer was last assigned. It has the shards of those samples.
        started: the inner loops that peers may have begun already, and therefore keep.
    """

    graph: CompiledGraph
    work: Workload
    conditions: Conditions
    after: int
    last_step: int
    lr: float | None = None
    expects_peers: bool = False
    has_newcomers: bool = False
    awaits_downloads: bool = False
    measured_batch: float = 0.0
    was_gradient: bool | None = None
    untrained: Positions = ()
    lengths: Mapping[int, float] = field(default_factory=dict)
    previous: Mapping[str, Assignment] = field(default_factory=dict)
    started: Mapping[str, Assignment] = field(default_factory=dict)

    @property
    def steps_left(self) -> int:
        """The job's remaining steps, including those of this round."""
        return self.last_step - self.after

    @cached_property
    def choice(self) -> Choice:
        """The size of rounds that ends the job soonest."""
        return self._choose(self.work, self.conditions)

    def choice_for(self, trainers: int) -> Choice:
        """Like `choice`, if only this many peers can train."""
        work, given = self.work, self.conditions
        machines = round(trainers * max(1.0, given.machines / max(1.0, given.trainers)))
        if work.has_gradients:  # the kind of round does not depend on who is free
            work = replace(work, has_gradients=self.choice.is_gradient)
        return self._choose(work, replace(given, machines=machines, trainers=trainers))

    @property
    def slots(self) -> int:
        """The most trainers in this round.

        That is as many as can have a sample in each step. If the user has left the rounds' length
        to the planner (`plans_steps`), it is only as many as end the job sooner.
        """
        if self.graph.plans_steps and not self.times_machines:
            best, given = self.choice.trainers, self.conditions
            # With a single volunteer both are 1, since the trusted node replays all of its work.
            is_alone = best == 1 and given.machines > 1
            if best < given.trainers or is_alone:
                return math.ceil(best)
        return self.work.slots

    @property
    def plans_gradients(self) -> bool:
        """Whether this round is one step, in which the peers share a batch."""
        is_short = self.expects_peers or self.times_machines
        return self.work.has_gradients and (is_short or self.choice.is_gradient)

    @property
    def times_machines(self) -> bool:
        """Whether it is a community's first round: one step, which shows everybody's speed."""
        work, given = self.work, self.conditions
        is_first = self.steps_left * work.batch_size == work.samples and not given.speed
        return is_first and work.has_gradients and given.has_aggregator and given.trainers > 1

    @property
    def trains_after_replays(self) -> bool:
        """Whether verifiers train too, for the rest of the round after their replays.

        They do if all trainers share one batch and that is faster, and once the rounds shrink.
        Otherwise machines take turns, which gives trainers larger batches and halves the traffic.
        """
        if not (self.graph.plans_steps and self.conditions.has_aggregator) or self.plans_gradients:
            return False
        shares_batch = self.work.in_step_max <= self.work.batch_size
        return self.is_ending or (shares_batch and not self.choice.takes_turns)

    @property
    def is_ending(self) -> bool:
        """Whether the rest of the job would fill at most two rounds of the usual size."""
        choice = self.choice
        in_round = choice.steps * choice.trainers * choice.batch
        return self.steps_left * self.work.batch_size <= 2 * in_round

    @property
    def allows_for_replays(self) -> bool:
        """Whether a trainer's share is less by what it must replay first."""
        return self.plans_gradients or self.trains_after_replays

    @property
    def has_rough_speeds(self) -> bool:
        """Whether the job has timed its machines only on single steps, with all their overhead."""
        return self.work.has_gradients and self.was_gradient is not False

    def _choose(self, work: Workload, given: Conditions) -> Choice:
        return choose(work, given, self.measured_batch, was_gradient=self.was_gradient)
