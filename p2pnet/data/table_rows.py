"""Streams the rows of a table in any file type, with their cells as they were written."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import IO, Any, NamedTuple

from p2pnet.data.files import read_errors
from p2pnet.data.labels import normalize_name
from p2pnet.data.record_files import (
    JSON_SUFFIXES,
    LINE,
    ROW,
    Header,
    IsHeader,
    check_line,
    csv_header,
    csv_records,
    csv_rows,
    first_header,
    json_records,
    open_decoded,
    parquet_records,
    plain_suffix,
)
from p2pnet.data.sheets import SHEETS, sheet_rows
from p2pnet.errors import UsageError

CSV, PARQUET = (".csv", ".tsv"), ".parquet"
TABLE_ROW_SUFFIXES = (*JSON_SUFFIXES, *CSV, PARQUET, *SHEETS)
FIRST_ROWS = 100  # which show what a table has
_START_CHARS = 4096


class TableRow(NamedTuple):
    """A row's unit (LINE or ROW), its number, and its cells by column."""

    unit: str
    number: int
    cells: dict[str, Any]


class Table:
    """A file's rows, which can be read any number of times. Everything raises UsageError.

    Cells are texts in CSV files and workbooks, and otherwise JSON values. Only a workbook is held
    in memory.

    Args:
        name: the file's, for messages.
        wanted: some columns, by which the header is found below a title.
        is_header: recognizes the header instead, if more is known about the rows. Then `wanted`
            only chooses among a workbook's sheets.

    Attributes:
        columns: their names; of JSON, the keys of the first rows.
        header: of a CSV file or a workbook.
        share_read: how far `rows` has come, from 0 to 1.
    """

    def __init__(
        self,
        path: Path,
        name: str = "",
        wanted: Sequence[str] = (),
        is_header: IsHeader | None = None,
    ) -> None:
        self._path, self.name, self._suffix = path, name or str(path), plain_suffix(path)
        self._sheet: list[list[str]] = []
        self.share_read, self.separator = 0.0, ","
        if self._suffix in (*CSV, *SHEETS):
            self.header = self._find_header(wanted, is_header)
            self.columns = [column for column in self.header.names if column]
            self.separator = self.header.separator
        elif self._suffix in TABLE_ROW_SUFFIXES:
            first = islice(self.rows(), FIRST_ROWS)
            self.columns = list(dict.fromkeys(key for row in first for key in row.cells))
        else:
            raise UsageError(f"{self.name} is not a table: give a .csv, .xlsx, .jsonl or .parquet")

    def rows(self) -> Iterator[TableRow]:
        """Yields the rows that are not empty."""
        if self._suffix in SHEETS:
            for row in sheet_records(self._sheet, self.name, self.header):
                self.share_read = row.number / len(self._sheet)
                yield row
            return
        with read_errors(Path(self.name)), self._path.open("rb") as raw:
            size = max(1, self._path.stat().st_size)
            for row in self._rows_in(raw):
                self.share_read = min(1.0, raw.tell() / size)
                yield row

    def cell_lists(self) -> Iterator[tuple[int, list[str]]]:
        """Like `rows` of a CSV file or a workbook, for columns whose names may be absent or equal.

        Yields each row's number, and however many cells it has.
        """
        if self._suffix in SHEETS:
            yield from _sheet_cells(self._sheet, self.header)
            return
        with read_errors(Path(self.name)), self._path.open("rb") as raw:
            yield from csv_rows(self._path, raw, self.name, self.header)

    def _rows_in(self, raw: IO[bytes]) -> Iterator[TableRow]:
        if self._suffix in CSV:
            for line, cells in csv_records(self._path, raw, self.name, self.header):
                yield TableRow(LINE, line, cells)
        elif self._suffix == PARQUET:
            yield from _parquet_rows(raw, self.name)
        else:
            for unit, number, text in json_records(self._path, raw, self.name):
                where = f"{self.name}, {unit} {number}"
                yield TableRow(unit, number, _json_object(where, check_line(text, number)))

    def _find_header(self, wanted: Sequence[str], is_header: IsHeader | None) -> Header:
        keys = {column_key(name) for name in wanted if name}

        def has_wanted(names: list[str], _: object) -> bool:
            return bool(keys) and keys <= set(map(column_key, names))

        def fits_next_row(names: list[str], below: list[list[str]]) -> bool:
            return sum(map(bool, names)) > 1 and 0 < row_width(below[0]) <= row_width(names)

        usual: list[IsHeader] = [has_wanted, fits_next_row, lambda names, _: any(names)]
        tests = [is_header] if is_header else usual
        with read_errors(Path(self.name)), self._path.open("rb") as raw:
            if self._suffix in SHEETS:
                self._sheet = sheet_rows(self._path, lambda rows: sheet_header(rows, has_wanted))
                found = (sheet_header(self._sheet, test) for test in tests)
            else:
                found = (csv_header(self._path, raw, test) for test in tests)
            if header := next(filter(None, found), None):
                return header
            if self._suffix in CSV:  # a wrong encoding is the likelier cause
                with open_decoded(self._path, raw) as file:
                    check_line(file.read(_START_CHARS), 1)
        raise UsageError(f"{self.name} needs a first line with the columns' names")


def column_key(name: str) -> str:
    """What is equal for two spellings of a column's name."""
    return normalize_name(name).casefold()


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


def sheet_header(rows: Sequence[list[str]], is_header: IsHeader) -> Header | None:
    """`first_header` of the result of `sheet_rows`."""
    candidates = (
        (Header(number, ",", [cell.strip() for cell in row], False), islice(rows, number, None))
        for number, row in enumerate(rows, start=1)
        if any(row)
    )
    return first_header(candidates, is_header)


def _sheet_cells(rows: Sequence[list[str]], header: Header) -> Iterator[tuple[int, list[str]]]:
    below = enumerate(rows[header.line :], start=header.line + 1)
    return ((number, row) for number, row in below if row_width(row))


def sheet_records(rows: Sequence[list[str]], name: str, header: Header) -> Iterator[TableRow]:
    """Like `csv_records`, for the result of `sheet_rows`."""
    header.check_unique(name)
    for number, row in _sheet_cells(rows, header):
        cells = {column: cell for column, cell in zip(header.names, row, strict=True) if column}
        if list(cells) == list(cells.values()):
            raise UsageError(f"{name}, row {number}, repeats the columns' names: leave it out")
        if any(cell.strip() for cell in cells.values()):
            yield TableRow(ROW, number, cells)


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
    return value if value is None or isinstance(value, str | int | float) else str(value)
