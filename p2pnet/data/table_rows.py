"""Streams the rows of a table in any file type, with their cells as they were written."""

from __future__ import annotations

import json
import logging
import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, time
from functools import lru_cache
from itertools import islice, pairwise
from pathlib import Path
from typing import IO, Any, NamedTuple

from p2pnet.base.text import counted, listed, printable
from p2pnet.data.column_selection import column_key as column_key
from p2pnet.data.files import read_errors
from p2pnet.data.record_files import (
    JSON_SUFFIXES,
    LINE,
    ROW,
    Header,
    IsHeader,
    check_line,
    check_width,
    csv_header,
    csv_rows,
    first_header,
    json_records,
    named_cells,
    open_decoded,
    parquet_records,
    plain_suffix,
)
from p2pnet.data.sheets import SHEETS, Cell, Sheet, column_letters, read_sheets
from p2pnet.errors import UsageError

log = logging.getLogger(__name__)

CSV, PARQUET = (".csv", ".tsv"), ".parquet"
TABLE_ROW_SUFFIXES = (*JSON_SUFFIXES, *CSV, PARQUET, *SHEETS)
FIRST_ROWS = 100  # which show what a table has
_START_CHARS = 4096
_FORMATS_SHOWN = 3
_TOP_ROWS = 32  # of a sheet, which has its header among them


class TableRow(NamedTuple):
    """A row's unit (LINE or ROW), its number, and its cells by column."""

    unit: str
    number: int
    cells: dict[str, Any]


class Table:
    """A file's rows, which can be read any number of times. Everything raises UsageError.

    Cells are texts in CSV files and workbooks, and otherwise JSON values. A text is a `Cell` if it
    shows a number, a date or an error.

    Args:
        name: the file's, for messages.
        wanted: some columns, by which the header is found below a title.
        is_header: recognizes the header instead, if more is known about the rows. Then any
            `wanted` only chooses among a workbook's sheets.
        sheet: chooses among them instead.
        has_names: if False, the first row below any title is data, and the columns get letters.

    Attributes:
        columns: their names; of JSON, the keys of the first rows.
        header: of a CSV file or a workbook.
        sheet, sheets: the name of the one that is read, and those of all visible ones.
        share_read: how far `rows` has come, from 0 to 1.
    """

    def __init__(
        self,
        path: Path,
        name: str = "",
        wanted: Sequence[str] = (),
        is_header: IsHeader | None = None,
        sheet: str = "",
        has_names: bool = True,
    ) -> None:
        self._path, self.name, self._suffix = path, name or str(path), plain_suffix(path)
        self._sheet: Sheet | None = None
        self._notes: list[str] = []
        self.share_read, self.separator, self.sheet, self.sheets = 0.0, ",", "", list[str]()
        self.has_header = self._suffix in (*CSV, *SHEETS)
        if self._suffix in SHEETS:
            has_wanted = _has_all(wanted if has_names else ())
            self._choose_sheet(sheet, is_header if is_header and not wanted else has_wanted)
        elif sheet:
            raise UsageError(f"{self.name} is not a workbook: leave out sheet=")
        if self.has_header:
            self.header = self._find_header(wanted, is_header) if has_names else self._letters()
            self.columns = [column for column in self.header.numbered_names() if column]
            self.separator = self.header.separator
        elif self._suffix in TABLE_ROW_SUFFIXES:
            first = islice(self.rows(), FIRST_ROWS)
            self.columns = list(dict.fromkeys(key for row in first for key in row.cells))
        else:
            raise UsageError(f"{self.name} is not a table: give a .csv, .xlsx, .jsonl or .parquet")

    def rows(self, used: Collection[str] = ()) -> Iterator[TableRow]:
        """Yields the rows that are not empty.

        Args:
            used: the columns that must be unambiguous, and free of errors.
        """
        for row, _ in self.whole_rows(used):
            if not self._sheet or any(cell.strip() for cell in row.cells.values()):
                yield row

    def whole_rows(self, used: Collection[str] = ()) -> Iterator[tuple[TableRow, list[str]]]:
        """Like `rows`, each with the cells under all of the header's `headings`, if it has one."""
        if not self.has_header:
            yield from ((row, []) for row in self._records())
            return
        self.header.check_unique(self.name, used)
        keys, unit = self.header.numbered_names(), ROW if self._sheet else LINE
        checked = [key for key in self.columns if column_key(key) in set(map(column_key, used))]
        for number, cells in self._cell_lists():
            where = f"{self.name}, {unit} {number}"
            check_width(where, self.header, cells)
            named = named_cells(where, self.header, keys, cells)
            for key in checked:
                check_cell(self.name, named[key])
            yield TableRow(unit, number, named), cells

    def cell_lists(self) -> Iterator[tuple[int, list[str]]]:
        """Like `rows` of a CSV file or a workbook, for columns whose names may be absent or equal.

        Yields each row's number, and however many cells it has. Numbers have their full precision,
        whatever a sheet shows.
        """
        for number, cells in self._cell_lists():
            if row_width(cells := _unformatted(self._sheet, cells) if self._sheet else cells):
                yield number, cells

    def hidden_rows(self) -> int:
        """How many filled rows a sheet does not show."""
        return self._sheet.hidden_rows if self._sheet else 0

    def unsupported_formats(self) -> list[str]:
        """The number formats of a sheet whose cells are read as plain values instead."""
        return self._sheet.unsupported_formats if self._sheet else []

    def hidden_columns(self) -> list[int]:
        """The indexes of the `headings` that a sheet does not show."""
        return self._sheet.hidden if self._sheet else []

    def _cell_lists(self) -> Iterator[tuple[int, list[str]]]:
        if self._sheet:
            _warn_once(self.name, *self._notes)
            for number, cells in self._sheet.rows():
                self.share_read = number / self._sheet.last_row
                if number > self.header.line:
                    yield number, cells
            return
        with read_errors(Path(self.name)), self._path.open("rb") as raw:
            size = max(1, self._path.stat().st_size)
            for row in csv_rows(self._path, raw, self.name, self.header):
                self.share_read = min(1.0, raw.tell() / size)
                yield row

    def _records(self) -> Iterator[TableRow]:
        with read_errors(Path(self.name)), self._path.open("rb") as raw:
            size = max(1, self._path.stat().st_size)
            read = _parquet_rows if self._suffix == PARQUET else self._json_rows
            for row in read(raw, self.name):
                self.share_read = min(1.0, raw.tell() / size)
                yield row

    def _json_rows(self, raw: IO[bytes], name: str) -> Iterator[TableRow]:
        for unit, number, text in json_records(self._path, raw, name):
            where = f"{name}, {unit} {number}"
            yield TableRow(unit, number, _json_object(where, check_line(text, number)))

    def _choose_sheet(self, name: str, is_header: IsHeader) -> None:
        with read_errors(Path(self.name)):
            sheets = read_sheets(self._path)
        if not sheets:
            raise UsageError(f"{self.name} has no visible cells: fill or unhide a sheet")
        self.sheets = [sheet.name for sheet in sheets]
        if name:
            fitting = (sheet for sheet in sheets if column_key(sheet.name) == column_key(name))
        else:
            fitting = (sheet for sheet in sheets if _sheet_header(sheet, is_header))
        self._sheet = next(fitting, None if name else sheets[0])
        if self._sheet is None:
            raise UsageError(
                f"{self.name} has no visible cells in a sheet {name!r}: choose among "
                f"{listed(self.sheets)}"
            )
        self.sheet = self._sheet.name
        if len(sheets) > 1 and not name:
            self._notes.append(
                f"using the sheet {self.sheet} of {listed(self.sheets)}; #sheet=NAME after the "
                "file's name chooses another"
            )
        if self._sheet.hidden_rows:
            self._notes.append(f"leaving out {counted(self._sheet.hidden_rows, 'hidden row')}")
        if formats := self._sheet.unsupported_formats:
            self._notes.append(
                "reading plain values and ISO dates where the number format is not supported: "
                f"{listed(formats, _FORMATS_SHOWN)}"
            )

    def _find_header(self, wanted: Sequence[str], is_header: IsHeader | None) -> Header:
        usual: list[IsHeader] = [_has_all(wanted), _fits_rows_below, lambda names, _: any(names)]
        tests = [is_header] if is_header else usual
        with read_errors(Path(self.name)), self._path.open("rb") as raw:
            if sheet := self._sheet:
                found = (_sheet_header(sheet, test) for test in tests)
            else:
                found = (csv_header(self._path, raw, test) for test in tests)
            if header := next(filter(None, found), None):
                return header
            if self._suffix in CSV:  # a wrong encoding is the likelier cause
                with open_decoded(self._path, raw) as file:
                    check_line(file.read(_START_CHARS), 1)
        raise UsageError(f"{self.name} needs a first line with the columns' names")

    def _letters(self) -> Header:
        """A header above the first row, with the letters that a spreadsheet program shows."""
        first = self._find_header((), _is_no_title)
        if sheet := self._sheet:
            numbers, lines = sheet.columns, 1
        else:
            numbers = list(range(1, len(first.headings) + 1))
            lines = 1 + "".join(first.headings).count("\n")
        letters, hidden = list(map(column_letters, numbers)), self.hidden_columns()
        names = ["" if at in hidden else letter for at, letter in enumerate(letters)]
        return first._replace(line=first.line - lines, names=names, headings=letters)


def _has_all(wanted: Sequence[str]) -> IsHeader:
    keys = {column_key(name) for name in wanted if name}
    return lambda names, _: bool(keys) and keys <= set(map(column_key, names))


def _fits_rows_below(names: list[str], below: list[list[str]]) -> bool:
    """Above a blank row, a line such as "Exported:,May 2026" is a title if names follow."""
    following = first_filled(below)
    if not row_width(below[0]) and _are_names(following) and not _are_names(names):
        return False
    return sum(map(bool, names)) > 1 and 0 < row_width(following) <= row_width(names)


def _is_no_title(cells: list[str], below: list[list[str]]) -> bool:
    return any(cells) and (sum(map(bool, cells)) > 1 or max(map(row_width, below)) <= 1)


def _are_names(cells: list[str]) -> bool:
    return not any(re.search(r"\b\d+\b|[:.?!]$", cell.strip()) for cell in cells)


def first_filled(rows: list[list[str]]) -> list[str]:
    """The first row that is not blank; [] if there is none."""
    return next(filter(row_width, rows), [])


def check_cell(file: object, cell: str) -> None:
    """Raises UsageError if a cell shows an error, or is a formula without a result."""
    if isinstance(cell, Cell) and cell.problem:
        raise UsageError(f"{file}, {cell.problem}")


def cell_text(value: Any) -> str:
    """A cell as text: empty for a null, and JSON for a list or an object."""
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        return str(int(value))  # pandas makes floats of the integers beside an empty cell
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def row_width(cells: Sequence[str]) -> int:
    """The number of cells up to the last one that is not empty."""
    return max((at for at, cell in enumerate(cells, start=1) if cell.strip()), default=0)


def _json_object(where: str, text: str) -> dict[str, Any]:
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        why = getattr(error, "msg", "it is nested too deeply")
        raise UsageError(f"{where}, is not JSON: {why}") from None
    if not isinstance(found, dict):
        raise UsageError(f'{where}, has no columns: write an object, such as {{"text": "..."}}')
    return found


# Workbooks


@lru_cache(maxsize=64)
def _warn_once(file: str, *notes: str) -> None:
    for note in notes:
        log.warning("%s: %s", file, printable(note))


def _sheet_header(sheet: Sheet, is_header: IsHeader) -> Header | None:
    top = list(islice(sheet.rows(), _TOP_ROWS))

    def below(at: int) -> Iterator[list[str]]:
        for (before, _), (number, cells) in pairwise(top[at:]):
            yield from [[]] * (number > before + 1)
            yield _unformatted(sheet, cells)

    def header(number: int, cells: list[str]) -> Header:
        names = ["" if at in hidden else cell.strip() for at, cell in enumerate(cells)]
        return Header(number, names, cells)

    hidden = set(sheet.hidden)
    return first_header(((header(*row), below(at)) for at, row in enumerate(top)), is_header)


def _unformatted(sheet: Sheet, cells: list[str]) -> list[str]:
    """A row with all digits of its numbers, and with blanks in its hidden columns."""
    found = [
        cell_text(cell.value)
        if isinstance(cell, Cell) and type(cell.value) in (int, float)
        else cell
        for cell in cells
    ]
    for at in sheet.hidden:
        found[at] = ""
    return found


# Arrow


def _parquet_rows(raw: IO[bytes], name: str) -> Iterator[TableRow]:
    from pyarrow import parquet

    schema, classes = None, {}
    for number, row in enumerate(parquet_records(raw, name), start=1):
        if schema is None:  # by now it is known to be Parquet
            schema = parquet.read_schema(raw)
            classes = _class_names(schema)
        yield TableRow(ROW, number, with_class_names(json_values(row, schema), classes))


def _class_names(schema: Any) -> dict[str, list[str]]:
    """Hugging Face stores classes as numbers, and their names in the file's metadata."""
    try:
        features = json.loads(schema.metadata[b"huggingface"])["info"]["features"]
        return {
            column: list(map(str, feature["names"]))
            for column, feature in features.items()
            if isinstance(feature, dict) and feature.get("_type") == "ClassLabel"
        }
    except (AttributeError, KeyError, TypeError, ValueError, RecursionError):
        return {}


def with_class_names(cells: dict[str, Any], classes: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    """Replaces the numbers of classes by their names. A row without a class has -1."""
    return cells | {
        column: names[number] if 0 <= number < len(names) else None
        for column, names in classes.items()
        if isinstance(number := cells.get(column), int)
    }


def json_values(row: Mapping[str, Any], schema: Any = None) -> dict[str, Any]:
    """Converts a row of an Arrow table. With its schema, values of the JSON type are decoded."""
    return {key: _plain(value, _type_of(schema, key)) for key, value in row.items()}


def _type_of(fields: Any, name: str) -> Any:
    """The type of a field of an Arrow schema or struct; None if it is unknown."""
    at = fields.get_field_index(name) if hasattr(fields, "get_field_index") else -1
    return fields.field(at).type if at >= 0 else None


def _plain(value: Any, kind: Any) -> Any:
    """Converts a value of the Arrow type `kind` to JSON's types, without nulls in its objects.

    All objects of a column have the same fields there, so each tool and each call has gained the
    parameters of all others, as nulls.
    """
    if getattr(kind, "extension_name", "") == "arrow.json" and isinstance(value, str):
        with suppress(ValueError, RecursionError):
            return json.loads(value)
    if isinstance(value, dict):
        items = ((key, item) for key, item in value.items() if item is not None)
        return {key: _plain(item, _type_of(kind, key)) for key, item in items}
    if isinstance(value, list | tuple):
        return [_plain(item, getattr(kind, "value_type", None)) for item in value]
    if isinstance(value, bytes):
        return {"bytes": len(value)}
    if isinstance(value, date | time):
        return Cell(str(value), value)
    return value if value is None or isinstance(value, str | int | float) else str(value)
