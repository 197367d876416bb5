"""The planner's answer: a plan or a reason to wait, and why machines are idle. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property

from p2pnet.rounds.algorithm.assignments import Assignment, count
from p2pnet.rounds.planning.job_view import JobView


class Idle(Enum):
    """Why a machine gets no samples in a round. The planner checks these roughly in order."""

    NOT_READY = "it is loading the job, has refused it, or has no right to train"
    NEWCOMER = "it must first pass a trial"
    BACKED_OFF = "it sits out some rounds, because its work was late, unusable or interrupted"
    UNTESTED_BUILD = "its software or device differs from the trusted nodes'"
    UNSTABLE_JOB = (
        "the job is unstable: rounding alone changes its updates, so only machines that round like "
        "a trusted node train; stop it, and use a lower --lr"
    )
    TOO_SLOW = (
        "a few much faster machines end the job sooner alone, and only they can verify each other"
    )
    ONE_TRAINER = "a second trainer would not end the job sooner, so a trusted node trains alone"
    LACKS_WEIGHTS = "it is still fetching the round's weights, or was not drawn to prefetch them"
    REPLAYING = "it is busy verifying earlier updates"
    ROUND_WAITS = "the round cannot begin yet"
    NO_SLOT = "it waits for its turn, since more machines would not shorten the job"
    KEPT_FOR_REPLAYS = "only some machines train, so that the others are free to verify"
    NO_SAMPLES = "the round has too few samples, or the others finish them sooner without it"
    TIMING_TRUSTED_NODE = "a trusted node takes its place, since deadlines need that node's speed"


class WaitsFor(Enum):
    """What must happen before a round can begin."""

    TRUSTED_NODE = "a trusted node to become ready"
    TRIAL = "a newcomer's trial to be verified"
    FREE_MACHINE = "any machine to finish its replays"
    TRUSTED_SPEED = "a trusted node to finish its replays, since its speed sets the deadlines"
    MORE_MACHINES = "more machines to finish their replays"


@dataclass(frozen=True, slots=True)
class Wait:
    """No round begins now. `idle` has every machine."""

    reason: WaitsFor
    idle: Mapping[str, Idle]


@dataclass(frozen=True)
class RoundPlan:
    """A round. Every machine is either in `assignments` or in `idle`.

    Attributes:
        job: the view from which it was planned.
        note: for `p2pnet status`: why it gains less from its peers than it could; may be empty.
        delays_s: how long trainers still replay first, where their shares allow for that.
    """

    job: JobView
    assignments: Mapping[str, Assignment]
    idle: Mapping[str, Idle]
    note: str
    delays_s: Mapping[str, float] = field(default_factory=dict)

    @property
    def steps(self) -> int:
        """The steps of its longest inner loop."""
        return max(each.steps for each in self.assignments.values())

    @cached_property
    def samples(self) -> int:
        """The samples of all inner loops together."""
        return sum(each.samples_in(each.steps) for each in self.assignments.values())

    @cached_property
    def is_gradient(self) -> bool:
        """Whether it is a round of gradients."""
        return any(each.is_gradient for each in self.assignments.values())

    @cached_property
    def is_last(self) -> bool:
        """Whether it ends the job, if all trainers finish."""
        if self.job.graph.is_packed:
            return self.samples == count(self.job.untrained)
        return self.steps >= self.job.steps_left

    @cached_property
    def waits_for_all_steps(self) -> bool:
        """Whether stragglers may finish, instead of reporting the steps that they have done.

        Only a packed network can assign their other samples again, and after the last round those
        would need a round of their own. A gradient has just one step.
        """
        return not self.job.graph.is_packed or self.is_last or self.is_gradient

    @property
    def seconds_left(self) -> float:
        """From its start until the job ends; 0 until a speed is known."""
        job = self.job
        job_steps = job.work.samples // job.work.batch_size
        return job.choice.seconds * job.steps_left / job_steps if job.conditions.speed else 0.0

    @property
    def outlook(self) -> str:
        """How many machines help, and what limits the job; empty until a speed is known."""
        given = self.job.conditions
        return self.job.choice.outlook(given.machines) if given.speed else ""
