"""The rows that a model is to answer, from files or from a program."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from p2pnet.base.output_files import check_output, is_same_file
from p2pnet.base.tasks import check_cancelled
from p2pnet.base.text import encoding_of
from p2pnet.data.column_selection import Selection, unique_names
from p2pnet.data.downloads import URLS, check_digest, downloaded
from p2pnet.data.files import read_errors
from p2pnet.data.labels import Names
from p2pnet.data.record_files import COMPRESSED, LINE
from p2pnet.data.references import Reference, files_of, is_pattern, parse_reference
from p2pnet.data.sheets import SHEETS
from p2pnet.data.split_files import with_files
from p2pnet.data.table_rows import FIRST_ROWS, TABLE_ROW_SUFFIXES, Table
from p2pnet.data.table_writers import TableLayout
from p2pnet.errors import UsageError
from p2pnet.language.data.columns import PROGRAM_DATA, choose_columns, columns_in, table_for
from p2pnet.net.object_store import path_of
from p2pnet.training.tasks.journal import journal_path


class InputRow(NamedTuple):
    """A row to answer.

    Attributes:
        cells: those that have a name, and are not hidden.
        copied: all of them, by their keys in the output's layout.
        blanks_before: the blank or hidden rows directly above it.
    """

    place: str
    cells: dict[str, Any]
    copied: dict[str, Any]
    blanks_before: int = 0


class InputTable:
    """The rows of a reference. Reads them all, so that a bad one raises UsageError before any work.

    Args:
        names: what the model remembers.
        output, overwrite: see `check_output`.
        downloads: deletes any downloaded file.

    Attributes:
        names: the model's table that these rows belong to.
    """

    def __init__(
        self, ref: str, names: Names, output: Path, downloads: ExitStack, overwrite: bool
    ) -> None:
        named = with_files(parse_reference(ref), held_out=True)
        files = _inputs_for(output, _files(named, downloads), overwrite=overwrite)
        wanted, self._range = named.choice.columns or names.columns, named.rows or slice(None)
        self._tables = [
            Table(path, name, wanted, sheet=named.choice.sheet, has_names=named.choice.has_names)
            for name, path in files.items()
        ]
        with read_errors(first := next(iter(files.values()))), first.open("rb") as file:
            check_digest(first, named.sha256, named.place)
            is_marked = encoding_of(file.read(4)) != "utf-8"
        choice = replace(named.choice, needs_labels=False)
        rows = [row.cells for row in islice(self._rows(()), FIRST_ROWS)]
        self.names = table_for(named.place, columns_in(rows), choice, names)
        self.columns = choose_columns(named.place, rows, choice, self.names)
        self.layout = self._empty_layout()
        if is_marked or first.suffix.lower() in SHEETS:  # without a mark, Excel misreads UTF-8
            self.layout.encoding = "utf-8-sig"
        for row in self.rows():
            check_cancelled()
            self.layout.add(row.copied)
            self.layout.rows += row.blanks_before

    def rows(self) -> Generator[InputRow, None, None]:
        """Yields the rows that are not blank."""
        yield from self._rows(self.columns.inputs)

    def _rows(self, used: Sequence[str]) -> Iterator[InputRow]:
        rows = (row for table in self._tables for row in _rows_of(table, used))
        return islice(rows, self._range.start, self._range.stop)

    def _empty_layout(self) -> TableLayout:
        layout = TableLayout(separator=self._tables[0].separator.replace("\t", ","))
        for table in self._tables:
            if table.has_header:
                keys = _keys(table)
                layout.types |= {key: set() for key in keys}
                layout.headings |= zip(keys, table.header.headings, strict=True)
                layout.hidden.update(keys[at] for at in table.hidden_columns())
        return layout


def _keys(table: Table) -> list[str]:
    return unique_names([heading.strip() for heading in table.header.headings])


def _rows_of(table: Table, used: Sequence[str]) -> Iterator[InputRow]:
    keys, end = (_keys(table), table.header.line) if table.has_header else ([], 0)
    for (unit, number, cells), whole in table.whole_rows(used):
        place = f"{table.name}, {unit} {number}"
        if table.has_header:
            yield InputRow(place, cells, dict(zip(keys, whole, strict=False)), number - end - 1)
            end = number + (sum(cell.count("\n") for cell in whole) if unit == LINE else 0)
        else:
            yield InputRow(place, cells, cells)


def _inputs_for(output: Path, files: Mapping[str, Path], *, overwrite: bool) -> Mapping[str, Path]:
    """Checks the output. That of an unfinished run is written again, and a pattern skips it."""
    if is_unfinished := journal_path(output).exists():
        others = {name: path for name, path in files.items() if not is_same_file(output, path)}
        files = others or files
    check_output(output, overwrite=overwrite or is_unfinished, inputs=files.values())
    return files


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


def questions_in(
    rows: Iterable[Any], columns: Sequence[str], label: str, names: Names
) -> tuple[Iterator[str], Names]:
    """The question in each of a program's texts or dicts, and the model's table for them.

    Raises:
        UsageError: the columns are missing or unclear.
    """
    if isinstance(rows, str | Mapping | Path):
        raise UsageError("give a list of texts or of dicts; for a file, call infer_table")
    if hasattr(rows, "iterrows"):  # a DataFrame iterates over its columns' names
        rows = rows.to_dict("records")  # type: ignore[attr-defined]
    text_column = columns[0] if len(columns) == 1 else "input text"
    rest = (row if isinstance(row, Mapping) else {text_column: row} for row in rows)
    if not (first := list(islice(rest, FIRST_ROWS))):
        return iter(()), names
    choice = Selection(label, tuple(columns), needs_labels=False)
    table = table_for(PROGRAM_DATA, columns_in(first), choice, names)
    chosen = choose_columns(PROGRAM_DATA, first, choice, table)
    return map(chosen.prompt, chain(first, rest)), table
