"""Loss, accuracy and duration of each epoch of a training job. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pnet.log.jobs import Job, add_rollouts, extends
from p2pnet.orchestrator.training.step_ledger import Decide
from p2pnet.v1.orchestrator_pb2 import EpochFigures
from p2pnet.v1.pnode_pb2 import RolloutTotals

ROUNDS_KEPT = 200  # whose rollouts a status has


@dataclass(slots=True)
class JobMetrics:
    """Totals by epoch, since this orchestrator took the network.

    Steps that a recovery rolls back are dropped, because they will be decided again.
    """

    _job: Job | None = None
    _committed: dict[int, EpochFigures] = field(default_factory=dict)  # by epoch
    _uncommitted: dict[int, EpochFigures] = field(default_factory=dict)  # by step
    _rollouts: list[RolloutTotals] = field(default_factory=list)  # by round
    _last_at: float | None = None

    def began(self, job: Job, now: float | None) -> None:
        """Resets the totals if the job is new; its first step is timed from `now`."""
        if self._job is None or job.signed != self._job.signed:
            if not self._are_of(job):
                self._committed, self._uncommitted, self._rollouts = {}, {}, []
            self._job, self._last_at = job, now

    def _are_of(self, job: Job) -> bool:
        """Whether the totals belong to a job. Its extension keeps them."""
        known = self._job
        return known is not None and (job.signed == known.signed or extends(job.begin, known))

    def decided(self, job: Job, step: Decide, now: float) -> None:
        """Records a step's result."""
        self.began(job, None)
        steps_per_epoch = max(1, int(job.begin.steps // job.begin.epochs))
        self._uncommitted[step.step] = EpochFigures(
            epoch=(step.step - int(job.begin.after_step) - 1) // steps_per_epoch + 1,
            steps=1,
            loss=step.loss * step.samples,
            correct=step.correct,
            answers=step.samples,
            seconds=0.0 if self._last_at is None else now - self._last_at,
        )
        self._last_at = now

    def sampled(self, step: int, parts: Iterable[RolloutTotals]) -> None:
        """Records the rollouts of the round that ends with `step`, if it has any."""
        totals = RolloutTotals()
        for part in parts:
            add_rollouts(totals, part)
        if totals.groups and totals.replies:
            totals.step = step
            earlier = [each for each in self._rollouts if each.step < step]
            self._rollouts = [*earlier, totals][-ROUNDS_KEPT:]

    def rollouts(self, job: Job) -> list[RolloutTotals]:
        """The totals of a job's last rounds, in order."""
        return self._rollouts if self._are_of(job) else []

    def spread_time(self) -> None:
        """Gives the uncommitted steps equal shares of their time, as they were trained together."""
        steps = self._uncommitted.values()
        seconds = sum(step.seconds for step in steps)
        for step in steps:
            step.seconds = seconds / len(steps)

    def committed(self, step: int) -> None:
        """Makes the steps up to this one permanent."""
        done = [self._uncommitted.pop(at) for at in list(self._uncommitted) if at <= step]
        _add(self._committed, done)

    def undone(self) -> None:
        """Drops the steps after the last commit."""
        self._uncommitted, self._last_at = {}, None

    def rows(self, job: Job) -> list[EpochFigures]:
        """A job's totals, in order of epochs."""
        if not self._are_of(job):  # they are those of the job before
            return []
        rows: dict[int, EpochFigures] = {}
        _add(rows, [*self._committed.values(), *self._uncommitted.values()])
        return [rows[epoch] for epoch in sorted(rows)]


def _add(rows: dict[int, EpochFigures], parts: list[EpochFigures]) -> None:
    for part in parts:
        row = rows.setdefault(part.epoch, EpochFigures(epoch=part.epoch))
        row.steps += part.steps
        row.loss += part.loss
        row.correct += part.correct
        row.answers += part.answers
        row.seconds += part.seconds
