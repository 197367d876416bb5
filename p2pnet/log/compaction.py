"""Summaries of a log: which entries still matter when the others are forgotten.

A checkpoint is an entry like any other, which keepers accept only if it says what they know. It
has those earlier entries that something later follows from; whoever reads the log begins with it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from p2pnet.log.jobs import Job, TrainingTerms
from p2pnet.v1 import common_pb2, log_pb2

ENTRIES_MAX = 1000  # after a checkpoint; a reader checks as many in a second
BYTES_MAX = 4 << 20  # of these

Told = Sequence[tuple[common_pb2.Signed, log_pb2.LogEntry]]


def still_needed(
    told: Told,
    *,
    commits: Mapping[int, log_pb2.Commit],
    access: common_pb2.Signed | None,
    verdicts: Sequence[log_pb2.Verdict],
    job: Job | None,
    terms: TrainingTerms,
) -> list[common_pb2.Signed]:
    """The entries that count and that the state of a log still follows from.

    Besides, it needs those that name other keepers: only they show who may decide the next one.

    Args:
        told: the entries, in order.
        commits: those with states that are kept, by step.
        access, verdicts, job, terms: what holds now.
    """
    last: dict[str, int] = {}  # the slots of the last claim, and the last commit of each step
    for _, entry in told:
        if entry.HasField("claim"):
            last["claim"] = entry.slot
        elif entry.HasField("commit") and commits.get(entry.commit.step) == entry.commit:
            last[f"commit {entry.commit.step}"] = entry.slot
    slots = dict.fromkeys(last.values())
    log_replicas: Sequence[str] = ()
    needed: list[common_pb2.Signed] = []
    for signed, entry in told:
        named = list(entry.keepers)
        if (
            not needed
            or named != log_replicas
            or entry.slot in slots
            or (entry.HasField("access") and entry.access.terms == access)
            or (entry.HasField("verdict") and entry.verdict in verdicts)
            or (entry.HasField("job") and job is not None and job.follows_from(entry.job.terms))
            or (entry.HasField("job") and entry.job.terms in terms.signed)
        ):
            needed.append(signed)
        log_replicas = named
    return needed


def handovers(
    checkpoint: log_pb2.Checkpoint, first: Sequence[str]
) -> Iterator[tuple[int, common_pb2.Signed, tuple[str, ...]]]:
    """The entries that name other keepers: slot, entry, and who has decided it.

    `first`: the keepers of slot 1.
    """
    log_replicas = tuple(first)
    for signed in checkpoint.entries:
        entry = log_pb2.LogEntry.FromString(signed.payload)
        if tuple(entry.keepers) != log_replicas:
            yield entry.slot, signed, log_replicas
            log_replicas = tuple(entry.keepers)
