"""The sheets of Excel's and LibreOffice's workbooks, as their users see them.

A small file can make a parser take any amount of memory. So another process parses it, and this one
holds only the compressed rows.
"""

from __future__ import annotations

import base64
import gzip
import io
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from datetime import time as time_of_day
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from p2pnet.base.tasks import check_cancelled
from p2pnet.errors import MalformedError

SHEETS = (".xlsx", ".xlsm", ".xls", ".ods")
WORKER_MEMORY_MAX = 1 << 30
WORKER_TIMEOUT_S = 600.0
_WORKER = "p2pnet.data.workbooks.worker"
_WORKER_POLL_S = 0.02
_AS_CSV = "save the sheet that you need as .csv"


class Cell(str):
    """The text that a cell shows, if the cell is more than a text.

    Attributes:
        value: a number, a boolean, a date or a time; None if it has a problem.
        number_format: as Excel writes it; "" for the default of the value's type.
        problem: such as "cell B3 has the error #N/A", and what to do.
    """

    value: Any
    number_format: str
    problem: str

    def __new__(
        cls, text: str, value: Any = None, number_format: str = "", problem: str = ""
    ) -> Cell:
        cell = super().__new__(cls, text)
        cell.value, cell.number_format, cell.problem = value, number_format, problem
        return cell


class Sheet(NamedTuple):
    """A visible sheet, without its hidden or empty rows and its empty columns.

    Attributes:
        columns: their numbers in the sheet, from 1.
        hidden: the indexes of those that are hidden.
        hidden_rows: how many were left out for that reason.
        unsupported_formats: those whose cells have their plain values instead.
        packed: the rows, as compressed JSON lines.
    """

    name: str
    columns: list[int]
    hidden: list[int]
    hidden_rows: int
    unsupported_formats: list[str]
    last_row: int
    packed: bytes

    def rows(self) -> Iterator[tuple[int, list[str]]]:
        """Yields each row's number, and a cell for each of `columns`."""
        with gzip.open(io.BytesIO(self.packed)) as lines:
            for number, cells in map(json.loads, lines):
                for at, cell in enumerate(cells):
                    if not isinstance(cell, str):
                        cells[at] = self._cell(number, at, *cell[:4])
                yield number, cells

    def _cell(self, row: int, at: int, text: str, value: Any, code: str, problem: str) -> Cell:
        if isinstance(value, str):
            value = (datetime if "T" in value else time_of_day).fromisoformat(value)
        if problem:
            problem = (
                f"sheet {self.name}, cell {column_letters(self.columns[at])}{row}, has {problem}"
            )
        return Cell(text, value, code, problem)


def column_letters(number: int) -> str:
    """A for 1, and AA for 27."""
    before, last = divmod(number - 1, 26)
    return (column_letters(before) if before else "") + chr(ord("A") + last)


def read_sheets(path: Path) -> list[Sheet]:
    """The visible sheets that are not empty. Raises OSError or MalformedError."""
    status = path.stat()
    found = _parsed(path.absolute(), (status.st_ino, status.st_size, status.st_mtime_ns))
    if isinstance(found, str):
        raise MalformedError(found)
    return found


@lru_cache(maxsize=8)
def _parsed(path: Path, version: object) -> list[Sheet] | str:
    """The sheets, or why the file is refused. Most commands open a file several times."""
    command = [sys.executable, "-P", "-m", _WORKER]
    with (
        path.open("rb") as file,
        subprocess.Popen(
            command,
            stdin=file,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            creationflags=getattr(subprocess, "CREATE_NO_WINDOW", 0),
        ) as worker,
    ):
        try:
            found = _answer(worker)
        finally:
            for process in reversed(_with_children(worker)):
                with suppress(psutil.Error):
                    process.kill()
    if isinstance(found, str):
        return found
    return [Sheet(**each | {"packed": base64.b64decode(each["packed"])}) for each in found]


def _answer(worker: subprocess.Popen[bytes]) -> Any:
    deadline = time.monotonic() + WORKER_TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(subprocess.TimeoutExpired):
            output, _ = worker.communicate(timeout=_WORKER_POLL_S)
            if worker.returncode:
                raise MalformedError(f"its reader has ended unexpectedly: try again, or {_AS_CSV}")
            return json.loads(output)
        check_cancelled()
        with suppress(psutil.Error):
            if sum(each.memory_info().rss for each in _with_children(worker)) > WORKER_MEMORY_MAX:
                return f"it needs over {WORKER_MEMORY_MAX >> 20:,} MiB of memory: {_AS_CSV}"
    return f"it takes over {WORKER_TIMEOUT_S / 60:.0f} minutes: {_AS_CSV}"


def _with_children(worker: subprocess.Popen[bytes]) -> list[psutil.Process]:
    """A running worker's processes. On Windows, a virtual environment's Python is a launcher."""
    with suppress(psutil.Error):
        if worker.poll() is None:
            process = psutil.Process(worker.pid)
            return [process, *(process.children() if psutil.WINDOWS else ())]
    return []
