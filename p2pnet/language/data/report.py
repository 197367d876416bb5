"""What happened to the records of a dataset that are not trained on as they are, and where."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from p2pnet.base.text import counted, printable

SKIPPED, SHORTENED, CHANGED = "skipped", "shortened", "changed"
PLACES_MAX, FILES_NAMED_MAX = 5000, 50  # per remark
PLACES_SHOWN = 8
KEYS_MAX = 16
_LONGER_THAN = "longer than"


class Remark(NamedTuple):
    """What happened to a record (SKIPPED, SHORTENED or CHANGED), and why."""

    kind: str
    reason: str


def longer_than(tokens: int) -> str:
    """The words of every reason that is about a record's length."""
    return f"{_LONGER_THAN} {tokens:,} tokens"


def too_long_lines(lines: Iterable[str], kinds: Sequence[str]) -> list[str]:
    """Those of `Report.lines` that have such a reason, and one of these kinds."""
    return [line for line in lines if line.startswith(tuple(kinds)) and _LONGER_THAN in line]


class Place(NamedTuple):
    """Where a record is. `unit` is "line", or "row" in a file without lines."""

    file: str
    unit: str
    number: int

    def __str__(self) -> str:
        return f"{self.file}, {self.unit} {self.number}"


@dataclass(slots=True)
class _Tally:
    """The number of records with one remark, and the first ones' numbers, by file and unit."""

    count: int = 0
    first: dict[tuple[str, str], list[int]] = field(default_factory=dict)

    def listed(self, name: str) -> str:
        """Names the very first. Their files are named unless they are `name`."""
        found, left = [], PLACES_SHOWN
        for (file, unit), numbers in self.first.items():
            if shown := numbers[:left]:
                of = "" if file == name else f" of {file}"
                found.append(f"{unit}{'s' * (len(shown) > 1)} {', '.join(map(str, shown))}{of}")
                left -= len(shown)
        more = self.count - (PLACES_SHOWN - left)
        return "; ".join(found) + (f" and {more:,} more" if more else "")


class Report:
    """The remarks on some records.

    Attributes:
        records: how many were read.
    """

    def __init__(self) -> None:
        self.records = 0
        self._tallies: dict[Remark, _Tally] = {}
        self._unused: list[str] = []

    def add(self, remark: Remark, place: Place) -> None:
        """Notes a remark on a record."""
        tally = self._tallies.setdefault(remark, _Tally())
        tally.count += 1
        if tally.count <= PLACES_MAX and len(tally.first) < FILES_NAMED_MAX:
            tally.first.setdefault(place[:2], []).append(place.number)

    def add_unused(self, keys: list[str]) -> None:
        """Notes a record's keys that were not read."""
        if keys:
            self._unused = list(dict.fromkeys([*self._unused, *(key[:40] for key in keys)]))
            del self._unused[KEYS_MAX:]

    def lines(self, name: str) -> list[str]:
        """A sentence for each remark on the data `name`."""
        found = [
            f"{'in' if kind == CHANGED else kind} {counted(tally.count, 'record')} "
            f"({tally.listed(name)}): {reason}"
            for (kind, reason), tally in self._tallies.items()
        ]
        found += [f"keys that are not read: {', '.join(self._unused)}"] * bool(self._unused)
        return list(map(printable, found))

    def to_json(self) -> dict[str, Any]:
        """The report as `p2pnet data preview --json` prints it."""
        remarks = [
            {
                **remark._asdict(),
                "count": tally.count,
                "lines": {file: numbers for (file, _), numbers in tally.first.items()},
            }
            for remark, tally in self._tallies.items()
        ]
        totals = {
            kind: sum(tally.count for remark, tally in self._tallies.items() if remark.kind == kind)
            for kind in (SKIPPED, SHORTENED)
        }
        return {"records": self.records, **totals, "remarks": remarks, "unused_keys": self._unused}
