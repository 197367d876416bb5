"""The rows that a model is to answer, from files or from a program."""

from __future__ import annotations

import os
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import chain, islice
from pathlib import Path
from typing import Any

from p2pnet.base.tasks import check_cancelled
from p2pnet.base.text import encoding_of
from p2pnet.data.column_selection import Selection
from p2pnet.data.downloads import URLS, check_digest, downloaded
from p2pnet.data.files import read_errors
from p2pnet.data.labels import Names
from p2pnet.data.record_files import COMPRESSED
from p2pnet.data.references import Reference, files_of, is_pattern, parse_reference
from p2pnet.data.sheets import SHEETS
from p2pnet.data.split_files import with_files
from p2pnet.data.table_rows import FIRST_ROWS, TABLE_ROW_SUFFIXES, Table
from p2pnet.data.table_writers import TableLayout
from p2pnet.errors import UsageError
from p2pnet.language.data.columns import PROGRAM_DATA, choose_columns
from p2pnet.net.object_store import path_of


class InputTable:
    """The rows of a reference. Reads them all, so that a bad one raises UsageError before any work.

    Args:
        names: what the model remembers.
        downloads: deletes any downloaded file.
    """

    def __init__(self, ref: str, names: Names, downloads: ExitStack) -> None:
        named = with_files(parse_reference(ref), held_out=True)
        files, wanted = _files(named, downloads), named.choice.columns or names.columns
        self._paths, self._range = list(files.values()), named.rows or slice(None)
        self._tables = [Table(path, name, wanted) for name, path in files.items()]
        with read_errors(first := self._paths[0]), first.open("rb") as file:
            check_digest(first, named.sha256, named.place)
            is_marked = encoding_of(file.read(4)) != "utf-8"
        choice = replace(named.choice, needs_labels=False)
        rows = list(islice(self.rows(), FIRST_ROWS))
        self.columns = choose_columns(named.place, rows, choice, names)
        self.layout = TableLayout(separator=self._tables[0].separator.replace("\t", ","))
        if is_marked or first.suffix.lower() in SHEETS:  # without a mark, Excel misreads UTF-8
            self.layout.encoding = "utf-8-sig"
        for cells in self.rows():
            check_cancelled()
            self.layout.add(cells)

    def rows(self) -> Generator[dict[str, Any], None, None]:
        """Yields each row's cells."""
        cells = (row.cells for table in self._tables for row in table.rows())
        yield from islice(cells, self._range.start, self._range.stop)

    def is_in(self, path: Path) -> bool:
        """Whether this is one of its files."""
        return os.path.exists(path) and any(map(path.samefile, self._paths))


def _files(named: Reference, downloads: ExitStack) -> Mapping[str, Path]:
    """The local files, by their names in messages."""

    def local(place: str) -> Path:
        if place.startswith(URLS):
            return downloads.enter_context(downloaded(place))
        return path_of(place) if place.startswith("file:") else Path(place).expanduser()

    if named.files:
        return named.files
    if not is_pattern(named.place):
        return {named.place: local(named.place)}
    places = files_of(named.place, (*TABLE_ROW_SUFFIXES, *COMPRESSED))
    return {place: local(place) for place in places}


def questions_in(rows: Iterable[Any], columns: Sequence[str], names: Names) -> Iterator[str]:
    """The question in each of a program's texts or dicts. Raises UsageError."""
    if isinstance(rows, str | Mapping | Path):
        raise UsageError("give a list of texts or of dicts; for a file, call infer_table")
    if hasattr(rows, "iterrows"):  # a DataFrame iterates over its columns' names
        rows = rows.to_dict("records")  # type: ignore[attr-defined]
    rest = map(_cells, rows)
    if first := list(islice(rest, FIRST_ROWS)):
        choice = Selection(columns=tuple(columns), needs_labels=False)
        chosen = choose_columns(PROGRAM_DATA, first, choice, names)
        yield from map(chosen.prompt, chain(first, rest))


def _cells(row: Any) -> Mapping[str, Any]:
    return row if isinstance(row, Mapping) else {"input text": row}
