"""Published tasks, from the folder that `BENCH_TASKS` names.

It has `train.csv` and `test.csv` in each of these folders:

    banking77   Casanueva et al., 2020: github.com/PolyAI-LDN/task-specific-datasets
    viggo       Juraska et al., 2019: github.com/jjuraska/data2text-nlg
"""

from __future__ import annotations

import csv
import os
import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.processes import Skipped
from benchmarks.runtime.results import Run

Row = tuple[str, str]  # an input, and its reply


@dataclass(frozen=True)
class Task:
    """A folder, and the columns of its files."""

    folder: str
    input: str
    reply: str

    @property
    def flags(self) -> tuple[str, ...]:
        """Those that name its columns."""
        return "--columns", self.input, "--label", self.reply

    def rows(self, split: str, run: Run) -> list[Row]:
        """Those of a file, shuffled; in a smoke run, invented ones. Raises `processes.Skipped`."""
        if run.smoke:
            # With fewer words of its own, an input could be the key of a fact.
            return [(f"{split} a{n} b{n} c{n} d{n}", f"class_{n % 2}") for n in range(16)]
        path = Path(os.environ.get("BENCH_TASKS", ""), self.folder, f"{split}.csv")
        if not path.is_file():
            raise Skipped(f"set BENCH_TASKS to a folder that has {self.folder}/{split}.csv")
        with path.open(newline="", encoding="utf-8-sig") as file:
            found = [(row[self.input], row[self.reply]) for row in csv.DictReader(file)]
        random.Random(0).shuffle(found)
        return found

    def write(self, path: Path, rows: Iterable[Row]) -> Path:
        """Writes rows with its columns."""
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows([(self.input, self.reply), *rows])
        return path

    def added_replies(self, path: Path) -> list[str]:
        """The replies that `p2pnet infer` has written after its two columns."""
        with path.open(newline="", encoding="utf-8-sig") as file:
            return [row[2] for row in csv.reader(file)][1:]


BANKING, VIGGO = Task("banking77", "text", "category"), Task("viggo", "ref", "mr")


def percent_right(rows: Sequence[Row], replies: Sequence[str]) -> float:
    """How many replies are exactly their row's."""
    pairs = zip(rows, replies, strict=True)
    return 100 * sum(wanted == reply.strip() for (_, wanted), reply in pairs) / len(rows)
