"""Reads tables of numbers: .csv, .tsv, .xlsx, .ods and .parquet.

The header names the columns, one of which has the labels. The reader tolerates what spreadsheets
and their users produce: empty rows and columns, semicolons and decimal commas, and a title above
the header.
"""

from __future__ import annotations

import logging
import re
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

from p2pnet.data.column_selection import (
    LABELS,
    ColumnsError,
    Selection,
    chosen_columns,
    columns_flag,
    reject_text_columns,
    unique_names,
)
from p2pnet.data.columns import Array, Column
from p2pnet.data.labels import finite, is_missing, normalize_name
from p2pnet.data.sheets import SHEETS, Cell
from p2pnet.data.table_rows import Table, check_cell, column_key, row_width
from p2pnet.errors import UsageError

Rows = list[tuple[int, tuple[str, ...]]]
"""Each row's line number and cells."""

TABLE_SUFFIXES = (".csv", ".tsv", ".parquet", *SHEETS)
TEXT_BYTES_MAX = 1 << 30
_BETWEEN_THOUSANDS = re.compile(r"(?<=\d)[\s'’](?=\d{3}(\D|$))")
_TOTALS = ("total", "sum", "grand total", "totals", "summe", "gesamt", "gesamtsumme")
_NUMBERING = ("id", "index", "row", "no", "nr", "number")
# Booleans as spreadsheets write them in English, German, French, Spanish, Italian, Portuguese and
# Dutch.
_TRUE = ("true", "wahr", "vrai", "verdadero", "vero", "verdadeiro", "waar")
_FALSE = ("false", "falsch", "faux", "falso", "onwaar")
_BOOLEANS = dict.fromkeys(_TRUE, 1.0) | dict.fromkeys(_FALSE, 0.0)
_LIKE_NUMBER = re.compile(r"[-+\u2212]?[\d\s'’.,]+(e[-+]?\d+)?", re.IGNORECASE)
_CELLS_TRIED = 1000  # before a column counts as text
log = logging.getLogger(__name__)


def table_in(path: Path, file: BinaryIO, choice: Selection) -> dict[str, Column]:
    """Opens a table's numeric features `x`, and its labels `y`, which may be text.

    Raises:
        UsageError: it cannot be read, or a cell is not a number; the message names the line.
    """
    if path.suffix.lower() == ".parquet":
        return _parquet(path, file, choice)
    if path.stat().st_size > TEXT_BYTES_MAX:
        raise UsageError(f"{path} has over {TEXT_BYTES_MAX >> 30} GiB: save it as .npz")
    wanted = (*choice.columns, choice.label)
    table = Table(path, "", wanted, partial(_is_header, choice), choice.sheet, choice.has_names)
    header = table.header.names
    names = unique_names([normalize_name(name) for name in header[: row_width(header)]])
    rows = _rows(table, len(names))
    marks = _decimal_marks(path, rows, table.separator)
    taken, label_at = chosen_columns(path, names, choice)

    def numbers(at: int) -> Array:
        """Parses a column. Raises ColumnsError for a cell that is not a number."""
        cells = [row[at] for _, row in rows]
        if marks[at] == "." and "_" not in "".join(cells):  # the common case, 3 times faster
            with suppress(ValueError):
                found = np.array(cells, np.float64)
                if np.isfinite(found).all():
                    return found
        return np.array([number(line, row[at], at) for line, row in rows])

    def number(line: int, cell: str, at: int) -> float:
        try:
            return _number(cell, marks[at])
        except ValueError as error:
            check_cell(path, cell)
            instead = "" if choice.columns else " (--columns selects others)"
            raise ColumnsError(
                f"{path}, line {line}, column {names[at]}: {error}{instead}"
            ) from None

    def label(line: int, cell: str) -> str:
        """Returns a cell's label. A number is normalized, so that `1,5` becomes `1.5`."""
        check_cell(path, cell)
        if cell.isdecimal():
            return cell
        if not cell:
            raise UsageError(
                f"{path}, line {line}, column {names[label_at]}: the cell is empty: leave such "
                "rows out, or fill them"
            )
        try:
            return repr(_number(cell, marks[label_at]))
        except ValueError:
            return cell

    if not choice.columns:
        texts = {at: repr(rows[0][1][at][:20]) for at in taken if _is_text(rows, at, marks[at])}
        reject_text_columns(path, names, taken, texts)
    samples = np.column_stack([numbers(at) for at in taken])
    columns = tuple(names[at] for at in taken)
    if not choice.columns:
        _warn_of_row_ids(path, columns, samples)
    found = {"x": Column.of(samples, columns)}
    if not choice.needs_labels:
        return found
    labels = [label(line, row[label_at]) for line, row in rows]
    return found | {"y": Column.of(np.array(_as_written(labels, rows, label_at)))}


def _as_written(labels: list[str], rows: Rows, at: int) -> list[str]:
    """Beside words, a label such as "true" or "+1" is a class's name, and not a number.

    Fractions beside words stay numbers, for `read_labels` to refuse.
    """
    numbers = [finite(label) for label in set(labels)]
    has_fractions = any(number is not None and not number.is_integer() for number in numbers)
    cells = [row[at] for _, row in rows]
    has_gaps = any(map(is_missing, set(cells)))
    return cells if None in numbers and not (has_fractions or has_gaps) else labels


def _is_header(choice: Selection, names: list[str], below: list[list[str]]) -> bool:
    """Whether a row is the header of a table of numbers.

    It has a selected column or one named like `LABELS`, or it has only words and is as wide as the
    rows below it.
    """
    wanted, width = [name for name in (choice.label, *choice.columns) if name], row_width(names)
    if width > 1 and {*map(column_key, names)} & {*map(column_key, wanted or LABELS)}:
        return True
    is_words = any(names) and all(re.match(r"[^\W\d]", column_key(name)) for name in names if name)
    is_widest = width >= max(map(row_width, below))
    return is_words and is_widest and (width > 1 or not choice.needs_labels)


def _rows(table: Table, width: int) -> Rows:
    """Reads the rows, which must have `width` cells, and strips those."""
    rows: Rows = []
    for line, cells in table.cell_lists():
        if len(cells) < width or (len(cells) > width and row_width(cells) > width):
            count = len(cells) if len(cells) < width else row_width(cells)
            raise UsageError(
                f"{table.name}, line {line}, has {count} columns, not {width} as their names"
            )
        rows.append((line, tuple(map(_stripped, cells[:width]))))
    if not rows:
        raise UsageError(f"{table.name} has no rows below the columns' names")
    line, last = rows[-1]
    if any(cell.lower().rstrip(":") in _TOTALS for cell in last) and len(rows) > 1:
        raise UsageError(f"{table.name}, line {line}, is a total of the others: leave it out")
    return rows


def _stripped(cell: str) -> str:
    return cell if isinstance(cell, Cell) else cell.strip()


def _is_text(rows: Rows, at: int, decimal: str) -> bool:
    """Whether none of a column's first cells is a number."""
    for _, row in rows[:_CELLS_TRIED]:
        if isinstance(cell := row[at], Cell) and cell.problem:  # which is reported with its place
            return False
        with suppress(ValueError):
            _number(row[at], decimal)
            return False
    return True


def _warn_of_row_ids(path: Path, columns: Sequence[str], samples: Array) -> None:
    """Warns if a feature column looks like a row id, from which nothing can be learned."""
    for name, values in zip(columns, samples.T, strict=True):
        is_number = re.split(r"[\W_]+", name.lower())[-1] in _NUMBERING and len(values) > 1
        if is_number and len(np.unique(values)) == len(values):
            log.warning(
                "%s: the column %s is used as a feature, but looks like a row id: "
                "%s leaves it out",
                path, name, columns_flag([column for column in columns if column != name]),
            )  # fmt: skip


def _decimal_marks(path: Path, rows: Rows, separator: str) -> list[str]:
    """Infers each column's decimal mark.

    If every mark in a column could be a thousands separator, the other columns decide.

    Raises:
        UsageError: it remains ambiguous.
    """
    width = len(rows[0][1])
    if separator == "," and not any("," in "".join(row) for _, row in rows):
        return ["."] * width  # the common case
    marked = [
        [
            (line, row[at])
            for line, row in rows
            if ("," in row[at] or "." in row[at]) and _LIKE_NUMBER.fullmatch(row[at])
        ]
        for at in range(width)
    ]
    if separator == "," and not any("," in cell for cells in marked for _, cell in cells):
        return ["."] * width
    proven = [
        [mark for mark in ",." if any(_has_fraction(cell, mark) for _, cell in cells)]
        for cells in marked
    ]
    elsewhere = {mark for marks in proven for mark in marks}
    for cells, marks in zip(marked, proven, strict=True):
        marks += [] if marks or len(elsewhere) != 1 else elsewhere
        for line, cell in cells if not marks else ():
            if any(_has_thousands(cell, mark) for mark in ",."):
                raise UsageError(
                    f"{path}, line {line}: {cell} may be a fraction or thousands: save it as "
                    f"{cell.replace(',', '.')}0, or without a mark"
                )
    return ["," if marks == [","] else "." for marks in proven]


def _has_fraction(cell: str, mark: str) -> bool:
    """Whether a number is only valid with `mark` as its decimal mark."""
    whole, found, fraction = cell.lstrip("-+\u2212").rpartition(mark)
    other = "." if mark == "," else ","
    if cell.count(other) > 1 and not found:
        return _has_thousands(cell, other)
    digits, _, power = fraction.lower().partition("e")
    if not found or not (digits + power.lstrip("-+") or "0").isdecimal() or mark in whole:
        return False
    is_number = re.fullmatch(rf"[\d\s'’{other}]*", whole) is not None
    return is_number and (len(digits) != 3 or whole in ("", "0") or other in whole)


def _has_thousands(cell: str, mark: str) -> bool:
    return re.fullmatch(rf"[-+\u2212]?\d{{1,3}}(\{mark}\d{{3}})+", cell) is not None


def _number(cell: str, decimal: str) -> float:
    """Parses a cell. Raises ValueError with the reason."""
    if decimal == "." or "." not in cell:  # the common case
        found = finite(cell if decimal == "." else cell.replace(",", "."))
        if found is not None:
            return found
    if not cell:
        raise ValueError("the cell is empty")
    if cell.lower() in _BOOLEANS:
        return _BOOLEANS[cell.lower()]
    plain = unicodedata.normalize("NFKC", cell.replace("\u2212", "-"))
    plain = _BETWEEN_THOUSANDS.sub("", plain)
    other = "." if decimal == "," else ","
    whole, mark, fraction = plain.partition(decimal)
    if other in whole and _has_thousands(whole, other):
        whole = whole.replace(other, "")
    found = finite(f"{whole}.{fraction}" if mark else whole)
    if found is None:
        raise ValueError(f"{cell[:40]!r} is not a number")
    return found


def _parquet(path: Path, file: BinaryIO, choice: Selection) -> dict[str, Column]:
    """Opens numeric columns, or one column of lists, for reading by row group."""
    from pyarrow import parquet

    table = parquet.ParquetFile(file)
    # pandas stores its index under that name.
    fields = [field for field in table.schema_arrow if not field.name.startswith("__index_level_")]
    names = [normalize_name(field.name) for field in fields]
    taken, label_at = chosen_columns(path, names, choice)
    texts = {at: str(fields[at].type) for at in taken if not _has_numbers(fields[at])}
    reject_text_columns(path, names, taken, texts)
    sizes = [table.metadata.row_group(group).num_rows for group in range(table.num_row_groups)]
    ends = np.cumsum([0, *sizes])

    def read(wanted: list[int], start: int, stop: int) -> list[Array]:
        first = max(0, int(np.searchsorted(ends, start, "right")) - 1)
        groups = list(range(first, int(np.searchsorted(ends, stop, "left"))))
        part = table.read_row_groups(groups, [fields[at].name for at in wanted])
        part = part.slice(start - ends[first], stop - start)
        found = []
        for at in wanted:
            column = part[fields[at].name]
            if column.null_count:
                row = start + column.is_null().to_pylist().index(True)
                raise UsageError(
                    f"{path}, sample {row}, column {names[at]}: the cell is empty: leave such rows "
                    "out, or fill them"
                )
            found.append(_array(column))
        return found

    def samples(start: int, stop: int) -> Array:
        found = read(taken, start, stop)
        for at, column in zip(taken, found, strict=True):
            if column.dtype.kind not in "fiub":
                raise UsageError(f"{path}, column {names[at]}: it has lists of several lengths")
        return found[0] if len(found) == 1 else np.column_stack(found)

    shape = (int(ends[-1]),)
    columns = tuple(names[at] for at in taken) if len(taken) > 1 else ()
    found = {"x": Column(np.dtype("f4"), shape, samples, columns)}
    if not choice.needs_labels:
        return found
    dtype = np.dtype("i8" if _has_numbers(fields[label_at]) else "U1")
    return found | {"y": Column(dtype, shape, lambda *rows: read([label_at], *rows)[0])}


def _has_numbers(field: Any) -> bool:
    """Whether a column of a Parquet file has numbers, or lists of them."""
    import pyarrow as pa

    kind = field.type
    while hasattr(kind, "value_type"):  # of lists, and of pandas' categoricals
        kind = kind.value_type
    return bool(pa.types.is_decimal(kind) or _is_plain(kind))


def _is_plain(kind: Any) -> bool:
    import pyarrow as pa

    return bool(pa.types.is_primitive(kind) and not pa.types.is_temporal(kind))


def _array(column: Any) -> Array:
    """Converts a Parquet column to numbers, lists of numbers, or text (also for dates)."""
    import pyarrow as pa

    if pa.types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    if pa.types.is_decimal(column.type):
        column = column.cast(pa.float64())
    if pa.types.is_temporal(column.type):
        column = column.cast(pa.string())
    return column.to_numpy() if _is_plain(column.type) else _listed(column.to_pylist())


def _listed(values: list[Any]) -> Array:
    try:
        return np.asarray(values)
    except ValueError:  # lists of several lengths
        return np.asarray(values, object)
