"""Which of a log's verdicts against faulty hosts still matter. Sans-I/O.

A verdict against a community's volunteer has a `version`, which is its time, and lasts 30 days.
Other verdicts last a number of steps. A *lift* ends a volunteer's earlier verdicts. It is logged as
a verdict without evidence.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate

from p2pnet.v1.log_pb2 import Verdict

QUARANTINE_STEPS = 1000  # quarantine of a faulty host; quadruples with each further verdict
REMEMBERED_STEPS = 100_000  # how long an ended quarantine still lengthens the next one
QUARANTINE_MS = 30 * 86_400_000
VERDICTS_BYTES_MAX = 1 << 20  # of the verdicts in a checkpoint, besides the newest


def lift_of(verdict: Verdict) -> Verdict:
    """The lift that ends a volunteer's verdict, and its earlier ones."""
    return Verdict(host=verdict.host, version=verdict.version)


def is_lift(verdict: Verdict) -> bool:
    return bool(verdict.version) and not (verdict.ip_group or verdict.reports)


def unlifted(verdicts: Sequence[Verdict]) -> list[Verdict]:
    """The verdicts without the lifts, and without those that they end."""
    lifted: dict[str, int] = {}
    for lift in filter(is_lift, verdicts):
        lifted[lift.host] = max(lift.version, lifted.get(lift.host, 0))
    return [each for each in verdicts if not 0 < each.version <= lifted.get(each.host, 0)]


def quarantine_ends(verdicts: Sequence[Verdict]) -> dict[str, int]:
    """Maps each faulty host to the step at which its quarantine ends."""
    times: dict[str, int] = {}
    until: dict[str, int] = {}
    for verdict in unlifted(verdicts):
        times[verdict.host] = min(times.get(verdict.host, 0) + 1, 16)
        steps = QUARANTINE_STEPS * 4 ** (times[verdict.host] - 1)
        until[verdict.host] = max(until.get(verdict.host, 0), verdict.step + steps)
    return until


def unexpired(verdicts: Sequence[Verdict], step: int, now_ms: int) -> tuple[Verdict, ...]:
    """The verdicts that a checkpoint or a successor keeps; the newest, if there are too many."""
    found = unlifted(verdicts)
    sizes = accumulate(each.ByteSize() for each in reversed(found[:-1]))
    found = found[-1 - sum(size <= VERDICTS_BYTES_MAX for size in sizes) :]
    until = quarantine_ends(found)

    def matters(verdict: Verdict) -> bool:
        if verdict.version:
            return now_ms < verdict.version + QUARANTINE_MS
        return step < until[verdict.host] + REMEMBERED_STEPS

    return tuple(filter(matters, found))


def last_unexpired_ms(verdicts: Iterable[Verdict]) -> int:
    """The last time at which none of these verdicts has expired."""
    oldest = min((each.version for each in verdicts if each.version), default=2**64)
    return oldest + QUARANTINE_MS - 1
