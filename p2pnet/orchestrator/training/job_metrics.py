"""What the epochs of a training job have come to, for people. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pnet.log.jobs import Job
from p2pnet.v1 import orchestrator_pb2


@dataclass(frozen=True, slots=True)
class _Step:
    epoch: int
    loss: float  # summed over answers
    correct: int
    answers: int
    seconds: float


@dataclass(slots=True)
class JobMetrics:
    """Totals by epoch, since this orchestrator took the network.

    Steps that a failure undoes do not count: they are decided again.
    """

    _began: bytes = b""  # the job's statement
    _rows: dict[int, orchestrator_pb2.EpochFigures] = field(default_factory=dict)
    _uncommitted: dict[int, _Step] = field(default_factory=dict)
    _last_at: float | None = None

    def began(self, job: Job, now: float) -> None:
        """Its first steps begin now, many at a time."""
        if job.signed.payload != self._began:
            self._reset(job, now)

    def _reset(self, job: Job, now: float | None) -> None:
        self._began, self._last_at = job.signed.payload, now
        self._rows.clear()
        self._uncommitted.clear()

    def decided(
        self, job: Job, step: int, loss: float, correct: int, answers: int, now: float
    ) -> None:
        """Takes a step's result."""
        if job.signed.payload != self._began:
            self._reset(job, None)
        in_epoch = max(1, int(job.begin.steps // job.begin.epochs))
        epoch = (step - int(job.begin.after_step) - 1) // in_epoch + 1
        seconds = 0.0 if self._last_at is None else now - self._last_at
        self._last_at = now
        self._uncommitted[step] = _Step(epoch, loss * answers, correct, answers, seconds)

    def committed(self, step: int) -> None:
        """The steps up to this one are committed for good."""
        for number in [number for number in self._uncommitted if number <= step]:
            done = self._uncommitted.pop(number)
            _add(self._rows, done)

    def undone(self) -> None:
        """The network returns to its last commit."""
        self._uncommitted.clear()
        self._last_at = None

    def rows(self) -> list[orchestrator_pb2.EpochFigures]:
        """The totals, by epoch."""
        rows = {epoch: _copy(row) for epoch, row in self._rows.items()}
        for done in self._uncommitted.values():
            _add(rows, done)
        return [rows[epoch] for epoch in sorted(rows)]


def _copy(row: orchestrator_pb2.EpochFigures) -> orchestrator_pb2.EpochFigures:
    other = orchestrator_pb2.EpochFigures()
    other.CopyFrom(row)
    return other


def _add(rows: dict[int, orchestrator_pb2.EpochFigures], done: _Step) -> None:
    row = rows.setdefault(done.epoch, orchestrator_pb2.EpochFigures(epoch=done.epoch))
    row.steps += 1
    row.loss += done.loss
    row.correct += done.correct
    row.answers += done.answers
    row.seconds += done.seconds
