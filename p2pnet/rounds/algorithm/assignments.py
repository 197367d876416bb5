"""Assignments: the inner loop that one peer is asked to train in a round. Sans-I/O.

In a packed network an assignment names its samples, by their *positions* in the sequence of the
job's shuffled epochs. Step n of the job stands for the n-th `batch_size` positions.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import pairwise

from p2pnet.errors import MalformedError
from p2pnet.v1 import pnode_pb2

LOOP_STEPS_MAX, ASSIGNED_MAX = 10_000, 1 << 20  # of one inner loop, and of one of its steps
RANGES_MAX = 256
TRAINERS_MAX = 64

Positions = tuple[range, ...]  # none of them empty


def count(positions: Positions) -> int:
    return sum(each.stop - each.start for each in positions)


def first(positions: Positions, wanted: int) -> Positions:
    """The first `wanted` positions, or all."""
    found = []
    for each in positions:
        if part := each[:wanted]:
            found.append(part)
            wanted -= len(part)
    return tuple(found)


def without(positions: Positions, others: Iterable[range]) -> Positions:
    """The positions that are not among `others`, in the same order."""
    for other in others:
        positions = tuple(
            part
            for each in positions
            for part in (
                range(each.start, min(each.stop, other.start)),
                range(max(each.start, other.stop), each.stop),
            )
            if part
        )
    return positions


def ranges_of(numbers: Iterable[int]) -> Positions:
    """Single positions as ranges, in the same order."""
    found: list[range] = []
    for number in numbers:
        start = found.pop().start if found and found[-1].stop == number else number
        found.append(range(start, number + 1))
    return tuple(found)


def merged(positions: Positions, most: int) -> Positions:
    """Sorted positions as at most `most` ranges, by filling the smallest gaps between them."""
    gaps = [range(before.stop, after.start) for before, after in pairwise(positions)]
    widest = sorted(gaps, key=len, reverse=True)[: most - 1]
    whole = (range(positions[0].start, positions[-1].stop),) if positions else ()
    return without(whole, widest) if len(positions) > most else positions


@dataclass(frozen=True, slots=True)
class Assignment:
    """An inner loop of `steps` steps with `samples` samples each.

    Attributes:
        positions: in a packed network, its samples. The last steps may have one fewer.
        span: in a packed network, the job's steps that the whole round is expected to train.
        peers: in a packed network, how many train in the round, as far as that raises the rate.
        is_gradient: it has one step, and its update is that step's gradient.
        has_8_bits: its update has 8 bits instead of 4. Either no other peer trains in the round,
            so that no averaging cancels rounding errors, or the round mixes precisions.
        length: the mean length of its samples, relative to the job's. It is not sent.
    """

    steps: int
    samples: int
    positions: Positions = ()
    span: int = 0
    peers: int = 1
    is_gradient: bool = False
    has_8_bits: bool = False
    length: float = field(default=1.0, compare=False)

    @classmethod
    def of(cls, positions: Positions, steps: int, span: int, peers: int = 1) -> Assignment:
        """An assignment in a packed network."""
        return cls(steps, -(-count(positions) // steps), positions, span, peers)

    @classmethod
    def from_proto(cls, given: pnode_pb2.Assignment) -> Assignment:
        """Parses an assignment in a packed network. Raises MalformedError."""
        bounds = given.positions[: 2 * RANGES_MAX]
        positions = tuple(map(range, bounds[::2], bounds[1::2]))
        is_valid = (
            len(given.positions) == 2 * len(positions)
            and all(positions)
            and 0 < given.steps <= min(LOOP_STEPS_MAX, count(positions))
            and count(positions) <= given.steps * ASSIGNED_MAX
            and given.span > 0
            and 0 < given.peers <= TRAINERS_MAX
            and (given.steps == 1 or not given.is_gradient)
        )
        if not is_valid:
            raise MalformedError("an assignment has invalid steps or samples")
        parsed = cls.of(positions, given.steps, given.span, given.peers)
        return replace(parsed, is_gradient=given.is_gradient, has_8_bits=given.has_8_bits)

    def to_proto(self) -> pnode_pb2.Assignment | None:
        """The wire format; None unless the network is packed."""
        if not self.positions:
            return None
        bounds = [bound for each in self.positions for bound in (each.start, each.stop)]
        return pnode_pb2.Assignment(
            steps=self.steps,
            positions=bounds,
            span=self.span,
            peers=self.peers,
            is_gradient=self.is_gradient,
            has_8_bits=self.has_8_bits,
        )

    def samples_in(self, steps: int) -> int:
        """The number of samples in the first `steps` steps."""
        if not self.positions:
            return steps * self.samples
        each, rest = divmod(count(self.positions), self.steps)
        return steps * each + min(steps, rest)

    def step_of(self, number: int) -> int:
        """The step of the round, from 1, whose learning rate inner step `number`, from 0, uses."""
        return 1 + number * (self.span or self.steps) // self.steps


def assignment_in(message: pnode_pb2.RoundRequest | pnode_pb2.UpdateReport) -> Assignment | None:
    """The inner loop that a request asks for, or that a report states. Raises MalformedError."""
    if message.HasField("assignment"):
        return Assignment.from_proto(message.assignment)
    return Assignment(message.steps, message.samples) if message.samples else None


def next_assignment_in(request: pnode_pb2.RoundRequest) -> Assignment | None:
    """The inner loop that may start before the commit. Raises MalformedError."""
    if request.HasField("next_assignment"):
        return Assignment.from_proto(request.next_assignment)
    return Assignment(request.steps, request.next_samples) if request.next_samples else None


def assignment_of(report: pnode_pb2.UpdateReport) -> Assignment:
    """The inner loop that a report states. Raises MalformedError."""
    found = assignment_in(report)
    if found is None or not 0 < report.steps <= found.steps or found.samples != report.samples:
        raise MalformedError("a peer has trained no steps, or too many")
    return found


def samples_of(report: pnode_pb2.UpdateReport) -> int:
    """The number of samples that a valid report has trained."""
    return assignment_of(report).samples_in(report.steps)
