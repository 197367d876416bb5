"""Log compaction: which entries a checkpoint must retain when the others are dropped.

A checkpoint is an ordinary log entry, which replicas accept only if it matches their own history.
It embeds the earlier entries that the current state depends on, and new readers start from it.

It also embeds the reconfigurations, since only their chain proves which replicas may decide the
next slot. A checkpoint that would be too large omits each cycle in that chain: the reconfigurations
from a replica set back to the same set.

A checkpoint omits lifted and expired verdicts, and all job statements that the state does not
depend on, so its size is bounded however long the network trains. It keeps what a resumed job has
*inherited*: the scores and commits of the jobs before it. Stored logs have two more formats.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from enum import Enum, auto

from p2pnet.log.entries import ENTRY_BYTES_MAX
from p2pnet.log.jobs import SCORES_KEPT, Job, TrainingTerms, resumes
from p2pnet.v1 import common_pb2, log_pb2

ENTRIES_MAX = 1000  # since the last checkpoint; a reader verifies about this many per second
TAIL_BYTES_MAX = 4 << 20  # of those entries
CHECKPOINT_BYTES_MAX = ENTRY_BYTES_MAX // 2  # with its cycles; stored logs depend on this value
# Replicas store it with the proofs of its reconfigurations, which may be as large, in 8 MiB.
WRITTEN_BYTES_MAX = ENTRY_BYTES_MAX * 7 // 8

ParsedEntries = Sequence[tuple[common_pb2.Signed, log_pb2.LogEntry]]


class Format(Enum):
    """What a checkpoint keeps. Only `CURRENT` is written; stored logs may have the others."""

    CURRENT = auto()
    NOT_INHERITING = auto()  # it drops what a resumed job has inherited
    UNTRIMMED = auto()  # likewise, and it keeps the `untrimmed_statements`


def untrimmed_statements(
    entries: ParsedEntries,
    verdicts: Sequence[log_pb2.Verdict],
    job: Job | None,
    terms: TrainingTerms,
) -> frozenset[int]:
    """The slots of the verdicts and job statements that an `UNTRIMMED` checkpoint keeps."""
    kept = {verdict.SerializeToString() for verdict in verdicts}
    return frozenset(
        entry.slot
        for _, entry in entries
        if (entry.HasField("verdict") and entry.verdict.SerializeToString() in kept)
        or (entry.HasField("job") and job is not None and job.follows_from(entry.job.terms))
        or (entry.HasField("job") and entry.job.terms in terms.signed)
    )


def trimmed_statements(
    entries: ParsedEntries,
    verdicts: Sequence[log_pb2.Verdict],
    job: Job | None,
    terms: TrainingTerms,
) -> frozenset[int]:
    """The slots of exactly these verdicts, and of the statements that `job` and `terms` need."""
    slots, wanted = set[int](), list(verdicts)
    for _, entry in reversed(entries):
        if wanted and entry.HasField("verdict") and entry.verdict == wanted[-1]:
            slots.add(entry.slot)
            wanted.pop()
    logged = [entry for _, entry in entries if entry.HasField("job")]
    last = {entry.job.terms.signature: entry.slot for entry in logged}
    slots.update(last[signed.signature] for signed in terms.signed if signed.signature in last)
    if job is None:
        return frozenset(slots)
    start = last.get(job.signed.signature, 0)
    since = [
        (entry.slot, log_pb2.JobTerms.FromString(entry.job.terms.payload))
        for entry in logged
        if entry.slot > start
    ]
    scores = [(slot, each.score) for slot, each in since if each.HasField("score")]
    slots.update((start, *(slot for slot, each in since if each.HasField("end"))))
    slots.update(slot for slot, _ in scores[-SCORES_KEPT:])
    if job.best is not None:
        loss, commit = job.best
        best = [slot for slot, score in scores if (score.step, score.loss) == (commit.step, loss)]
        slots.update(best[-1:])
    return frozenset(slots)


def inherited_statements(entries: ParsedEntries, job: Job) -> frozenset[int]:
    """The slots of the scores that a job has inherited, and of the first job that it resumes."""
    inherited = job.inherited
    still_shown = job.all_scores[: len(job.all_scores) - len(job.scores)]
    wanted = {score.step for score in still_shown}
    if inherited.best is not None:
        wanted.add(inherited.best[1].step)
    logged = [entry for _, entry in entries if entry.HasField("job")]
    start = max(entry.slot for entry in logged if entry.job.terms == job.signed)
    slots, first, begin = set[int](), start, job.begin
    for entry in reversed(logged):
        if entry.slot >= start:
            continue
        terms = log_pb2.JobTerms.FromString(entry.job.terms.payload)
        if terms.HasField("begin"):
            if not resumes(begin, terms.begin):
                break
            first, begin = entry.slot, terms.begin
        elif terms.HasField("score") and terms.score.step in wanted:
            wanted.remove(terms.score.step)
            slots.add(entry.slot)
    return frozenset({first, *slots})


def still_needed(
    entries: ParsedEntries,
    *,
    commits: Mapping[int, log_pb2.Commit],
    access: common_pb2.Signed | None,
    statements: Container[int],
    omit_cycles: bool,
) -> list[common_pb2.Signed]:
    """Selects the valid entries that the log's current state depends on, and the reconfigurations.

    Args:
        entries: the valid entries, in order.
        commits: the commits whose states are retained, by step.
        access: the current access terms.
        statements: the slots of the verdicts and job statements to keep.
    """
    last: dict[str, int] = {}  # slots of the last claim and of each step's last commit
    for _, entry in entries:
        if entry.HasField("claim"):
            last["claim"] = entry.slot
        elif entry.HasField("commit") and commits.get(entry.commit.step) == entry.commit:
            last[f"commit {entry.commit.step}"] = entry.slot
    slots = dict.fromkeys(last.values())
    needed: list[common_pb2.Signed] = []
    chain: list[Sequence[str]] = []  # the replica sets named by the last entries in `needed`
    for signed, entry in entries:
        named = tuple(entry.log_replicas)
        if (
            not needed
            or entry.slot in slots
            or (entry.HasField("access") and entry.access.terms == access)
            or entry.slot in statements
        ):
            needed.append(signed)
            chain = [named]  # no cycle may span this entry
        elif omit_cycles and named in chain:
            while chain[-1] != named:
                del chain[-1], needed[-1]
        elif named != chain[-1]:
            needed.append(signed)
            chain.append(named)
    return needed


def handovers(
    checkpoint: log_pb2.Checkpoint, first: Sequence[str]
) -> Iterator[tuple[int, common_pb2.Signed, tuple[str, ...]]]:
    """Yields a checkpoint's reconfigurations as (slot, entry, the replicas that decided it).

    `first` is the replica set of slot 1.
    """
    log_replicas = tuple(first)
    for signed in checkpoint.entries:
        entry = log_pb2.LogEntry.FromString(signed.payload)
        if tuple(entry.log_replicas) != log_replicas:
            yield entry.slot, signed, log_replicas
            log_replicas = tuple(entry.log_replicas)
