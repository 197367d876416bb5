"""What a peer states about an inner loop that it has run: its own, or a replay. Sans-I/O."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from p2pnet.errors import MalformedError
from p2pnet.log.entries import FINGERPRINT_CHARS_MAX
from p2pnet.rounds.algorithm.assignments import assignment_of, samples_of
from p2pnet.rounds.algorithm.precision import Rounding, allows_float16, mixes_precisions
from p2pnet.v1 import common_pb2, pnode_pb2

STATEMENT_BYTES_MAX = 16 << 10
METRIC_MAX = 2**40  # so that sums of losses and counts cannot overflow
LOSS_DISTANCE_MAX = 0.05  # relative
LOSS_SLACK = 1e-3  # absolute, for losses near 0
CORRECT_NOISE = 2  # the predictions that rounding may flip, however few there are


@dataclass(frozen=True, slots=True)
class Result:
    """A peer's signed result of an inner loop. The pseudo-gradient is fetched separately.

    Attributes:
        group: who answered for the peer when it sent this; see `Trust.group_of`.
        digest: of the pseudo-gradient.
        fingerprint: identifies the floating-point rounding of the peer's machine.
        rollouts: its serialized `RolloutTotals`, which are the same on every machine.
        length: see `Assignment`.
        allows_float16: see `algorithm.precision`.
        is_mixed: it is an update, whose round was planned for machines that mix precisions.
    """

    peer: str
    group: str
    digest: bytes
    fingerprint: str = ""
    loss: float = 0.0
    answers: int = 0
    correct: int = 0
    signed: common_pb2.Signed = field(default_factory=common_pb2.Signed)
    software: str = ""
    samples: int = 0
    rollouts: bytes = b""
    length: float = 1.0
    allows_float16: bool = False
    is_mixed: bool = False

    @property
    def load(self) -> float:
        """Its work, in samples of the usual length."""
        return self.samples * self.length

    @property
    def report(self) -> pnode_pb2.UpdateReport:
        """The statement that the peer has signed."""
        return pnode_pb2.UpdateReport.FromString(self.signed.payload)

    @property
    def rounding(self) -> Rounding:
        """As the peer states it."""
        return Rounding(self.fingerprint, self.software)

    def inputs(self) -> pnode_pb2.UpdateReport:
        """What a verifier is told. Without the results, only an accomplice can skip the work."""
        report = self.report
        return pnode_pb2.UpdateReport(
            start_digest=report.start_digest,
            trainer=self.peer,
            steps=report.steps,
            samples=report.samples,
            assignment=assignment_of(report).to_proto(),
        )

    def has_metrics_of(self, other: Result) -> bool:
        """Whether the stated metrics agree, which the update's digest does not cover."""
        flipped_max = CORRECT_NOISE + LOSS_DISTANCE_MAX * self.answers
        return (
            math.isclose(self.loss, other.loss, rel_tol=LOSS_DISTANCE_MAX, abs_tol=LOSS_SLACK)
            and self.answers == other.answers
            and self.rollouts == other.rollouts
            and abs(self.correct - other.correct) <= flipped_max
        )

    def is_computed_like(self, other: Result) -> bool:
        """Whether neither rounding nor other software could explain a difference between them."""
        return self.rounding == other.rounding

    def is_reproducible_with(self, rounding: Rounding) -> bool:
        """False for a precision that an update's bits and steps were not planned for."""
        if self.is_mixed or not self.allows_float16:
            return True
        return not mixes_precisions((self.rounding, rounding))


def result_of(
    signed: common_pb2.Signed, report: pnode_pb2.UpdateReport, peer: str, group: str
) -> Result:
    """Converts a statement with a valid signature. Raises MalformedError if it is impossible."""
    is_possible = (
        signed.ByteSize() <= STATEMENT_BYTES_MAX
        and max(len(report.fingerprint), len(report.software)) <= FINGERPRINT_CHARS_MAX
        and abs(report.loss) <= METRIC_MAX
        and report.correct <= report.answers <= METRIC_MAX
        and all(0 <= total <= METRIC_MAX for _, total in report.rollouts.ListFields())
    )
    if not is_possible:
        raise MalformedError("its result states impossible metrics")
    return Result(
        peer=peer,
        group=group,
        digest=report.update.digest,
        fingerprint=report.fingerprint,
        loss=report.loss,
        answers=report.answers,
        correct=report.correct,
        signed=signed,
        software=report.software,
        samples=samples_of(report),
        rollouts=report.rollouts.SerializeToString(deterministic=True),
        allows_float16=allows_float16(assignment_of(report), report.steps),
    )
