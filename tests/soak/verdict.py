"""Judges a soak run by its recording. Sans-I/O.

Growth is judged per process, after its warm-up. The rest of its life is divided into windows, each
represented by its lowest reading, which ignores work in progress. The trend is the median change
from one window to the next, which ignores single steps, such as loading torch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median

from p2pnet.log import compaction
from p2pnet.node.event_bus import EVENTS_FILE_BYTES_MAX
from soak.recording import Record
from soak.schedule import MORTAL, NODES
from soak.workload import OPERATIONS, TRAINED

MIB = 1 << 20
LONG_LIFE = 0.5  # of the run's duration: shorter lives are not judged
WARM_UP = 0.25  # of a life
WINDOWS = 6
COLD_S = 600.0  # in a shorter life, libraries are still being loaded and pools filled
# These entries of the data directory grow for hours before they reach their limits.
EVENTS, LOGS = "events", "keeper"
LOG_FILES_PER_IMPORT = 8  # the log of a cancelled network stays until its space is needed


@dataclass(frozen=True, slots=True)
class Measure:
    """A series of the samples. It may grow by `noise` (`cold` in a short life), plus `per_hour`."""

    name: str
    of: Callable[[Record], float | None]
    noise: float = 0.0
    cold: float = 0.0
    per_hour: float = 0.0


def _other_disk_mib(sample: Record) -> float:
    return sum(size for name, size in sample["disk"].items() if name not in (EVENTS, LOGS)) / MIB


MEASURES = (
    Measure("memory, MiB", lambda sample: sample["memory"] / MIB, 24, 200, per_hour=6),
    Measure("open files", lambda sample: sample["files"], 12, 40),
    Measure("threads", lambda sample: sample["threads"], 8, 16),
    Measure("tasks", lambda sample: sample.get("tasks"), 30, 150),
    Measure("disk without logs and events, MiB", _other_disk_mib, 24, 48),
)


@dataclass(frozen=True, slots=True)
class Growth:
    """How much a measure grew in one process after its warm-up."""

    measure: Measure
    node: int
    amount: float
    over_s: float

    @property
    def allowed(self) -> float:
        """The most that is not a leak."""
        noise = self.measure.cold if self.over_s < COLD_S else self.measure.noise
        return noise + self.measure.per_hour * self.over_s / 3600


def failures(records: Sequence[Record]) -> list[str]:
    """Everything that went wrong; empty if the run has passed."""
    found = [f"at {r['at_s']:.0f} s: {r['what']}" for r in of_kind(records, "failure")]
    found += [*_lost_commits(records), *_faulty_processes(records)]
    found += [
        f"node {growth.node} leaks: {growth.measure.name} grew by {growth.amount:.1f} in "
        f"{growth.over_s / 60:.0f} min; at most {growth.allowed:.1f} is allowed"
        for growth in growths(records)
        if growth.amount > growth.allowed
    ]
    return found + list(_gaps(records))


def of_kind(records: Sequence[Record], kind: str) -> list[Record]:
    """The records of one kind."""
    return [record for record in records if record["kind"] == kind]


def lives(records: Sequence[Record]) -> list[list[Record]]:
    """The samples of each process."""
    by_process = defaultdict(list)
    for sample in of_kind(records, "sample"):
        by_process[sample["node"], sample["pid"]].append(sample)
    return list(by_process.values())


def growths(records: Sequence[Record]) -> Iterator[Growth]:
    """The growth of each measure in each long-lived process."""
    for life in _long_lives(records):
        warm = life[round(WARM_UP * len(life)) :]
        over_s = warm[-1]["at_s"] - warm[0]["at_s"]
        for measure in MEASURES:
            values = [value for value in map(measure.of, warm) if value is not None]
            if len(values) >= WINDOWS:
                edges = [n * len(values) // WINDOWS for n in range(WINDOWS + 1)]
                floors = [min(values[start:stop]) for start, stop in pairwise(edges)]
                trend = median(after - before for before, after in pairwise(floors))
                yield Growth(measure, life[0]["node"], trend * WINDOWS, over_s)


def _long_lives(records: Sequence[Record]) -> list[list[Record]]:
    least_s = LONG_LIFE * min(records[0]["duration_s"], records[-1]["at_s"])
    return [life for life in lives(records) if life[-1]["at_s"] - life[0]["at_s"] >= least_s]


def _lost_commits(records: Sequence[Record]) -> Iterator[str]:
    newest: dict[str, Record] = {}
    digests: dict[tuple[str, int], str] = {}
    for commit in of_kind(records, "commit"):
        name, step = commit["network"], commit["step"]
        before = newest.get(name, commit)
        if commit["term"] < before["term"] and "digest" not in commit:
            continue  # from a superseded orchestrator, which has not noticed that yet
        newest[name] = commit
        lost = f"at {commit['at_s']:.0f} s: {name} has lost a commit"
        if step < before["step"]:
            yield f"{lost}: it is back at step {step} from {before['step']}"
        if (digest := commit.get("digest")) and digests.setdefault((name, step), digest) != digest:
            yield f"{lost}: the weights of step {step} have changed"


def _faulty_processes(records: Sequence[Record]) -> Iterator[str]:
    imports = sum(o["name"] == "import_and_cancel" for o in of_kind(records, "operation"))
    files_max = (len(TRAINED) + 1) * compaction.ENTRIES_MAX + LOG_FILES_PER_IMPORT * imports
    for life in lives(records):
        node = f"node {life[0]['node']}"
        if errors := [s["last_internal_error"] for s in life if s.get("internal_errors")]:
            yield f"{node} had an internal error: {errors[-1]}"
        if (
            size := max(sample["disk"].get(EVENTS, 0) for sample in life)
        ) > 2 * EVENTS_FILE_BYTES_MAX:
            yield f"{node} does not rotate its event files: they have {size / MIB:.1f} MiB"
        if (files := max(sample["disk_files"].get(LOGS, 0) for sample in life)) > files_max:
            yield f"{node} does not compact its logs: they have {files:,} entries"


def _gaps(records: Sequence[Record]) -> Iterator[str]:
    """A run that has shown nothing must not pass."""
    if records[-1]["kind"] != "end" or records[-1]["interrupted"]:
        yield "the run has not reached its end"
        return
    if len({growth.node for growth in growths(records)}) < NODES - len(MORTAL):
        yield "too few processes lived long enough to judge their growth"
    done = {operation["name"] for operation in of_kind(records, "operation")}
    yield from (f"{name} never succeeded" for name in OPERATIONS if name not in done)
    last = {commit["network"]: commit for commit in of_kind(records, "commit")}
    for name in TRAINED:
        if "digest" not in last.get(name, {}):
            yield f"the last weights of {name} were not read"
