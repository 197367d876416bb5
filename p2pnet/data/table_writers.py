"""Writes a table row by row, in constant memory. A spreadsheet runs no cell as a formula."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from datetime import date, datetime, time
from pathlib import Path
from typing import Any

from p2pnet.base.text import cell
from p2pnet.data.sheets import Cell, column_letters
from p2pnet.data.table_rows import cell_text
from p2pnet.errors import UsageError

WriteRow = Callable[[Sequence[Any]], None]

WRITTEN_SUFFIXES = (".csv", ".tsv", ".xlsx", ".jsonl", ".parquet")
EXCEL_ROWS_MAX, EXCEL_CHARS_MAX = 1 << 20, 32_767
_EXACT_BELOW = 10**15  # a spreadsheet keeps 15 digits
_ROW_GROUP = 1024
_ARROW_TYPES: dict[type, str] = {
    bool: "bool",
    int: "int64",
    date: "date32",
    datetime: "timestamp[us]",
    time: "time64[us]",
}
_NEGATIVE = re.compile(r"-[$€£¥]? ?\d[\d.,]*([eE][-+]?\d+)? ?[%$€£¥]?")
# The number formats of codes, such as 00000, and of durations, whose texts are their values.
_TEXT_FORMAT = re.compile(r"(?:[^.\[]|\[\$[^]]*\])*(00|\[[hms])")
# XML cannot hold these characters. A workbook writes them as _xHHHH_, and so escapes that form too.
_NOT_XML = re.compile(r"[\x00-\x08\x0b-\x1f\ufffe\uffff]|_(?=x[0-9A-Fa-f]{4}_)")


@dataclass(slots=True)
class TableLayout:
    """What must be known of a table before its first row is written.

    Attributes:
        types: of each column's values, without nulls.
        headings: of the columns whose keys in `types` differ, since they must be unique.
        hidden: the keys of the columns that a workbook hides.
        separator, encoding: for a .csv file.
    """

    types: dict[str, set[type]] = field(default_factory=dict)
    headings: dict[str, str] = field(default_factory=dict)
    hidden: set[str] = field(default_factory=set)
    rows: int = 0
    longest_cell: int = 0
    separator: str = ","
    encoding: str = "utf-8"

    def add(self, cells: Mapping[str, Any]) -> None:
        """Counts a row."""
        self.rows += 1
        for column, value in cells.items():
            types = self.types.setdefault(column, set())
            if (typed := _typed(value)) is not None:
                is_huge = isinstance(typed, int) and abs(typed) >= _EXACT_BELOW
                types.add(str if is_huge else type(typed))
                self.longest_cell = max(self.longest_cell, len(cell_text(value)))

    def header(self) -> list[str]:
        """The first row of a CSV file or a workbook."""
        return [self.headings.get(column, column) for column in self.types]


def _typed(value: Any) -> Any:
    """A `Cell`'s value, for a file that has types but no number formats."""
    if not isinstance(value, Cell):
        return value
    is_code = isinstance(value.value, int | float) and _TEXT_FORMAT.match(value.number_format)
    is_text = value.value is None or is_code or getattr(value.value, "tzinfo", None)
    return str(value) if is_text else value.value


def table_writer(path: Path, layout: TableLayout) -> AbstractContextManager[WriteRow]:
    """A context that replaces a file, which is a valid table however the context ends.

    Raises:
        UsageError: the file's type cannot hold the table.
        OSError: from the context.
    """
    match path.suffix.lower():
        case ".csv":
            return _csv_writer(path, layout, layout.separator)
        case ".tsv":
            return _csv_writer(path, layout, "\t")
        case ".jsonl":
            return _json_writer(path, layout)
        case ".parquet":
            return _parquet_writer(path, layout)
        case ".xlsx" if layout.rows < EXCEL_ROWS_MAX and layout.longest_cell <= EXCEL_CHARS_MAX:
            return _workbook_writer(path, layout)
        case ".xlsx":
            raise _too_large(path)
    raise UsageError(f"{path} is not a table: let it end in one of {', '.join(WRITTEN_SUFFIXES)}")


def _too_large(path: Path) -> UsageError:
    return UsageError(
        f"a workbook holds {EXCEL_ROWS_MAX:,} rows, and {EXCEL_CHARS_MAX:,} characters in a cell: "
        f"write to {path.with_suffix('.csv')}"
    )


@contextmanager
def _csv_writer(path: Path, layout: TableLayout, separator: str) -> Iterator[WriteRow]:
    with path.open("w", encoding=layout.encoding, errors="replace", newline="") as file:
        table = csv.writer(file, delimiter=separator)

        def write(values: Sequence[Any]) -> None:
            table.writerow(_csv_cell(value, separator) for value in values)
            file.flush()

        write(layout.header())
        yield write


def _csv_cell(value: Any, separator: str) -> str:
    text = cell_text(value)
    if isinstance(value, float) and separator == ";":  # there, the comma is the decimal mark
        return text.replace(".", ",")
    start = text.lstrip()
    return text if cell(start) == start or _NEGATIVE.fullmatch(start) else f"'{text}"


@contextmanager
def _json_writer(path: Path, layout: TableLayout) -> Iterator[WriteRow]:
    with path.open("w", encoding="utf-8", errors="backslashreplace", newline="") as file:

        def write(values: Sequence[Any]) -> None:
            row = dict(zip(layout.types, map(_json_value, values), strict=True))
            print(json.dumps(row, ensure_ascii=False), file=file, flush=True)

        yield write


def _json_value(value: Any) -> Any:
    return value if isinstance(typed := _typed(value), date | time) else typed


@contextmanager
def _parquet_writer(path: Path, layout: TableLayout) -> Iterator[WriteRow]:
    import pyarrow as pa
    from pyarrow import parquet

    kinds = {column: _arrow_type(types) for column, types in layout.types.items()}
    schema, group = pa.schema(kinds.items()), list[dict[str, Any]]()
    with path.open("wb") as file, parquet.ParquetWriter(file, schema) as table:

        def flush() -> None:
            table.write_table(pa.Table.from_pylist(group, schema))
            group.clear()

        def write(values: Sequence[Any]) -> None:
            row = dict(zip(kinds, values, strict=True))
            for column, value in row.items():
                if value is not None and kinds[column] == "string":
                    row[column] = cell_text(value).encode(errors="replace")
                else:
                    row[column] = _typed(value)
            group.append(row)
            if len(group) == _ROW_GROUP:
                flush()

        try:
            yield write
        finally:
            flush()


def _arrow_type(types: set[type]) -> str:
    if len(types) == 1 and (found := _ARROW_TYPES.get(next(iter(types)))):
        return found
    return "float64" if types and types <= {int, float} else "string"


@contextmanager
def _workbook_writer(path: Path, layout: TableLayout) -> Iterator[WriteRow]:
    from openpyxl import Workbook
    from openpyxl.cell import WriteOnlyCell

    book = Workbook(write_only=True)  # its rows wait in a temporary file
    sheet = book.create_sheet()

    for number, column in enumerate(layout.types, start=1):
        if column in layout.hidden:
            sheet.column_dimensions[column_letters(number)].hidden = True

    def cell_of(value: Any) -> Any:
        stored = value.value if isinstance(value, Cell) else value
        is_number = isinstance(stored, int | float) and abs(stored) < _EXACT_BELOW
        code = getattr(value, "number_format", "")
        if is_number or (stored is not None and code) or isinstance(_typed(value), date | time):
            made = WriteOnlyCell(sheet, stored)
            made.number_format = code or made.number_format
            return made
        if len(text := cell_text(value)) > EXCEL_CHARS_MAX:  # a reply, which was not known before
            raise _too_large(path)
        if not text:
            return None
        text = _NOT_XML.sub(lambda found: f"_x{ord(found[0]):04X}_", text)
        made = WriteOnlyCell(sheet)
        # Setting `value` would make a formula of some texts, and cut off those with many escapes.
        made.data_type, made._value = "s", text.encode(errors="replace").decode()
        return made

    def write(values: Sequence[Any]) -> None:
        sheet.append(list(map(cell_of, values)))

    with path.open("wb") as file:
        write(layout.header())
        try:
            yield write
        finally:
            book.save(file)
