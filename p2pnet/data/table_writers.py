"""Writes a table row by row, in constant memory. A spreadsheet runs no cell as a formula."""

from __future__ import annotations

import csv
import json
import re
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from html import escape
from pathlib import Path
from typing import Any

from p2pnet.base.text import cell
from p2pnet.data.table_rows import cell_text
from p2pnet.errors import UsageError

WriteRow = Callable[[Sequence[Any]], None]

WRITTEN_SUFFIXES = (".csv", ".tsv", ".xlsx", ".jsonl", ".parquet")
EXCEL_ROWS_MAX, EXCEL_CHARS_MAX = 1 << 20, 32_767
_EXACT_BELOW = 10**15  # a spreadsheet keeps 15 digits
_ROW_GROUP = 1024
_NEGATIVE = re.compile(r"-\d[\d.,]*([eE][-+]?\d+)?")
# XML cannot hold these characters. A workbook writes them as _xHHHH_, and so escapes that form too.
_NOT_XML = re.compile(r"[\x00-\x08\x0b-\x1f\ufffe\uffff]|_(?=x[0-9A-Fa-f]{4}_)")


@dataclass(slots=True)
class TableLayout:
    """What must be known of a table before its first row is written.

    Attributes:
        types: of each column's values, without nulls.
        separator, encoding: for a .csv file.
    """

    types: dict[str, set[type]] = field(default_factory=dict)
    rows: int = 0
    longest_cell: int = 0
    separator: str = ","
    encoding: str = "utf-8"

    def add(self, cells: Mapping[str, Any]) -> None:
        """Counts a row."""
        self.rows += 1
        for column, value in cells.items():
            types = self.types.setdefault(column, set())
            if value is not None:
                is_huge = isinstance(value, int) and abs(value) >= _EXACT_BELOW
                types.add(str if is_huge else type(value))
                self.longest_cell = max(self.longest_cell, len(cell_text(value)))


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
            raise UsageError(
                f"a workbook holds {EXCEL_ROWS_MAX:,} rows, and {EXCEL_CHARS_MAX:,} characters in "
                f"a cell: write to {path.with_suffix('.csv')}"
            )
    raise UsageError(f"{path} is not a table: let it end in one of {', '.join(WRITTEN_SUFFIXES)}")


@contextmanager
def _csv_writer(path: Path, layout: TableLayout, separator: str) -> Iterator[WriteRow]:
    with path.open("w", encoding=layout.encoding, errors="replace", newline="") as file:
        table = csv.writer(file, delimiter=separator)

        def write(values: Sequence[Any]) -> None:
            table.writerow(_csv_cell(value, separator) for value in values)
            file.flush()

        write(list(layout.types))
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
            row = dict(zip(layout.types, values, strict=True))
            print(json.dumps(row, ensure_ascii=False), file=file, flush=True)

        yield write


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
            group.append(row)
            if len(group) == _ROW_GROUP:
                flush()

        try:
            yield write
        finally:
            flush()


def _arrow_type(types: set[type]) -> str:
    if types == {bool}:
        return "bool"
    if types == {int}:
        return "int64"
    return "float64" if types and types <= {int, float} else "string"


# Workbooks: the smallest package of ECMA-376, with inline strings

_SCHEMAS = "http://schemas.openxmlformats.org"
_MAIN = f"{_SCHEMAS}/spreadsheetml/2006/main"
_RELATIONS = f"{_SCHEMAS}/officeDocument/2006/relationships"
_CONTENT = "application/vnd.openxmlformats-officedocument.spreadsheetml"
_SHEET = "xl/worksheets/sheet1.xml"


def _relationship(kind: str, target: str) -> str:
    return (
        f'<Relationships xmlns="{_SCHEMAS}/package/2006/relationships">'
        f'<Relationship Id="rId1" Type="{_RELATIONS}/{kind}" Target="{target}"/></Relationships>'
    )


_PACKAGE = {
    "[Content_Types].xml": (
        f'<Types xmlns="{_SCHEMAS}/package/2006/content-types"><Default Extension="rels" '
        'ContentType="application/vnd.openxmlformats-package.relationships+xml"/>'
        f'<Override PartName="/xl/workbook.xml" ContentType="{_CONTENT}.sheet.main+xml"/>'
        f'<Override PartName="/{_SHEET}" ContentType="{_CONTENT}.worksheet+xml"/></Types>'
    ),
    "_rels/.rels": _relationship("officeDocument", "xl/workbook.xml"),
    "xl/_rels/workbook.xml.rels": _relationship("worksheet", "worksheets/sheet1.xml"),
    "xl/workbook.xml": (
        f'<workbook xmlns="{_MAIN}" xmlns:r="{_RELATIONS}"><sheets>'
        '<sheet name="Sheet1" sheetId="1" r:id="rId1"/></sheets></workbook>'
    ),
}


@contextmanager
def _workbook_writer(path: Path, layout: TableLayout) -> Iterator[WriteRow]:
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as package:
        for name, content in _PACKAGE.items():
            package.writestr(name, content)
        with package.open(_SHEET, "w") as sheet:

            def write(values: Sequence[Any]) -> None:
                cells = "".join(map(_workbook_cell, values))
                sheet.write(f"<row>{cells}</row>".encode(errors="replace"))

            sheet.write(f'<worksheet xmlns="{_MAIN}"><sheetData>'.encode())
            write(list(layout.types))
            try:
                yield write
            finally:
                sheet.write(b"</sheetData></worksheet>")


def _workbook_cell(value: Any) -> str:
    if type(value) in (int, float) and abs(value) < _EXACT_BELOW:
        return f"<c><v>{value}</v></c>"
    text = _NOT_XML.sub(lambda found: f"_x{ord(found[0]):04X}_", cell_text(value))
    content = f'<is><t xml:space="preserve">{escape(text, quote=False)}</t></is>'
    return f'<c t="inlineStr">{content}</c>' if text else "<c/>"
