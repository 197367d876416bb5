"""Log compaction: which entries a checkpoint must retain when the others are dropped.

A checkpoint is an ordinary log entry, which replicas accept only if it matches their own history.
It embeds the earlier entries that the current state depends on, and new readers start from it.

It also embeds the reconfigurations, since only their chain proves which replicas may decide the
next slot. A checkpoint that would be too large omits each cycle in that chain: the reconfigurations
from a replica set back to the same set. Version 0.1.0 does not compact such a log at all, and
refuses that checkpoint as its next entry. But it can skip ahead, so a second checkpoint follows.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from p2pnet.log.entries import ENTRY_BYTES_MAX
from p2pnet.log.jobs import Job, TrainingTerms
from p2pnet.v1 import common_pb2, log_pb2

ENTRIES_MAX = 1000  # since the last checkpoint; a reader verifies about this many per second
BYTES_MAX = 4 << 20  # of those entries
CHECKPOINT_BYTES_MAX = ENTRY_BYTES_MAX // 2

ParsedEntries = Sequence[tuple[common_pb2.Signed, log_pb2.LogEntry]]


def still_needed(
    entries: ParsedEntries,
    *,
    commits: Mapping[int, log_pb2.Commit],
    access: common_pb2.Signed | None,
    verdicts: Sequence[log_pb2.Verdict],
    job: Job | None,
    terms: TrainingTerms,
    omit_cycles: bool,
) -> list[common_pb2.Signed]:
    """Selects the valid entries that the log's current state depends on, and the reconfigurations.

    Args:
        entries: the valid entries, in order.
        commits: the commits whose states are retained, by step.
        access, verdicts, job, terms: the current values in the history.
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
        named = tuple(entry.keepers)
        if (
            not needed
            or entry.slot in slots
            or (entry.HasField("access") and entry.access.terms == access)
            or (entry.HasField("verdict") and entry.verdict in verdicts)
            or (entry.HasField("job") and job is not None and job.follows_from(entry.job.terms))
            or (entry.HasField("job") and entry.job.terms in terms.signed)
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
        if tuple(entry.keepers) != log_replicas:
            yield entry.slot, signed, log_replicas
            log_replicas = tuple(entry.keepers)
