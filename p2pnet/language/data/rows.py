"""Streams the rows of JSON, Parquet, CSV and Excel files, each as JSON text with its line."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any, NamedTuple

from p2pnet.data.files import read_errors
from p2pnet.data.labels import finite
from p2pnet.data.record_files import (
    JSON_SUFFIXES,
    LINE,
    ROW,
    Numbered,
    check_line,
    csv_header,
    csv_records,
    json_records,
    parquet_records,
    plain_suffix,
)
from p2pnet.data.sheets import SHEETS
from p2pnet.data.table_rows import CSV, PARQUET, Table, first_filled, json_values
from p2pnet.errors import MalformedError, UsageError
from p2pnet.language.data.messages import decoded
from p2pnet.language.data.questions import PROMPT_KEYS
from p2pnet.language.data.records import (
    AMBIGUOUS_NUMBER,
    ANSWER_KEYS,
    FLAG_KEYS,
    READ_KEYS,
    TEXT,
    form_of,
)
from p2pnet.language.data.report import Place

JSON = JSON_SUFFIXES
RECORD_SUFFIXES = (*JSON, *CSV, PARQUET, *SHEETS)
_ROWS_SAMPLED = 200  # of a CSV file, to find its decimal mark
_USED_KEYS = (*READ_KEYS, *FLAG_KEYS)
_ZERO_LABEL = re.compile(r'"(?:label|Label|LABEL)": ?"?0')
_AMBIGUOUS = re.compile(r"\D*[1-9]\d{0,2}[.,]\d{3}\D*")


class Row(NamedTuple):
    """A record's JSON text, and where it is.

    Attributes:
        date: only if it is older than its dataset.
        saved: only for a contributed example: when it was saved in a chat.
    """

    place: Place
    text: str
    date: datetime | None = None
    saved: datetime | None = None


def read_rows(path: Path, raw: IO[bytes], name: str, sheet: str = "") -> Iterator[Row]:
    """Yields the rows of the file `path`, which is open as `raw`. Raises UsageError."""
    suffix = plain_suffix(path)
    reader = _parquet_rows if suffix == PARQUET else _csv_rows if suffix in CSV else json_records
    if suffix in SHEETS or sheet:
        reader = partial(_sheet_rows, sheet=sheet)
    with read_errors(Path(name)):
        for unit, number, text in reader(path, raw, name):
            yield Row(
                Place(name, unit, number), text if suffix not in JSON else check_line(text, number)
            )


def has_records(path: Path, sheet: str = "") -> bool:
    """Whether a file holds conversations or texts rather than a numeric table."""
    if plain_suffix(path) in SHEETS:
        with suppress(UsageError):
            return Table(path, is_header=_is_record_header, sheet=sheet).has_header
    if plain_suffix(path) not in (*CSV, PARQUET):
        return plain_suffix(path) in JSON
    with suppress(OSError), path.open("rb") as raw:  # the table reader reports any error
        return is_table_of_records(path, raw)
    return False


def is_table_of_records(path: Path, raw: IO[bytes]) -> bool:
    """`has_records` for a CSV or Parquet file that is open as `raw`. Reads little of it."""
    if plain_suffix(path) in CSV:
        with suppress(MalformedError, UsageError):
            return csv_header(path, raw, _is_record_header) is not None
        return False
    from pyarrow import ArrowException, parquet, types

    try:
        columns = {column.name.lower(): column.type for column in parquet.read_schema(raw)}
    except (OSError, ArrowException):
        return False
    numeric = [name for name, kind in columns.items() if types.is_primitive(kind)]
    return are_record_columns(columns, numeric)


def are_record_columns(names: Collection[str], numeric: Collection[str]) -> bool:
    """Whether a table with these lowercase columns, of which some are numeric, holds records."""
    form = form_of(names)
    if form and form != TEXT:
        return form[0] not in numeric
    prompts = [key for key in PROMPT_KEYS if key in names and key not in numeric]
    if prompts and any(key in names for key in ANSWER_KEYS):
        return True
    if "label" in names:
        return False
    if form == TEXT:
        return form[0] not in numeric
    # Some rewards need no answer.
    return "prompt" in prompts or (bool(prompts) and {*names} <= {*prompts, "system", "id", ""})


def without_class_labels(read: Callable[[], Iterator[Row]]) -> Iterator[Row]:
    """Yields the rows of `read`. A `label` of 0 marks a bad example, unless others have classes."""
    has_classes = None
    for row in read():
        if not _ZERO_LABEL.search(row.text):
            yield row
            continue
        if has_classes is None:
            has_classes = any(_is_class(_split_label(each)[1]) for each in read())
        yield _split_label(row)[0] if has_classes else row


def _split_label(row: Row) -> tuple[Row, Any]:
    """A row without its label, and that label. A plain text keeps it, since it is no flag there."""
    record = decoded(row.text)
    keys = {key.strip().lower(): key for key in record} if isinstance(record, dict) else {}
    if "label" not in keys or form_of(keys) == TEXT:
        return row, None
    label = record.pop(keys["label"])
    return row._replace(text=json.dumps(record, ensure_ascii=False)), label


def _is_class(label: Any) -> bool:
    return (finite(str(label)) or 0) > 1


# Tables


def _parquet_rows(path: Path, raw: IO[bytes], name: str) -> Iterator[Numbered]:
    schema = None
    for number, row in enumerate(parquet_records(raw, name), start=1):
        if schema is None:  # by now it is known to be Parquet
            from pyarrow import parquet

            schema = parquet.read_schema(raw)
        yield ROW, number, table_row_json(row, schema)


def table_row_json(row: Mapping[str, Any], schema: Any = None) -> str:
    """Serializes a row of an Arrow table. With its schema, values of the JSON type are decoded."""
    return json.dumps(json_values(row, schema), ensure_ascii=False)


def _sheet_rows(path: Path, raw: IO[bytes], name: str, sheet: str) -> Iterator[Numbered]:
    table = Table(path, name, is_header=_is_record_header, sheet=sheet)
    for unit, number, cells in table.rows(_USED_KEYS):
        yield unit, number, json.dumps(cells, ensure_ascii=False)


def _csv_rows(path: Path, raw: IO[bytes], name: str) -> Iterator[Numbered]:
    if (header := csv_header(path, raw, _is_record_header)) is None:
        raise UsageError(
            f"{name} needs a first line with the columns' names, such as prompt,completion"
        )
    header.check_unique(name, _USED_KEYS)
    rows = csv_records(path, raw, name, header)
    columns = [column for column in header.names if column.lower() in ANSWER_KEYS]
    first = list(islice(rows, _ROWS_SAMPLED))
    answers = [row[column] for _, row in first for column in columns]
    is_doubtful = _may_have_decimal_commas(answers, header.separator)
    for line, row in chain(first, rows):
        is_ambiguous = is_doubtful and any(_AMBIGUOUS.fullmatch(row[column]) for column in columns)
        record = {**row, AMBIGUOUS_NUMBER: True} if is_ambiguous else row
        yield LINE, line, json.dumps(record, ensure_ascii=False)


def _may_have_decimal_commas(cells: list[str], separator: str) -> bool:
    """Spreadsheets separate columns by semicolons where the comma is the decimal mark."""
    clear = [cell for cell in cells if not _AMBIGUOUS.fullmatch(cell)]
    if any(re.fullmatch(r"\W?\d[\d.]*,\d+\D*", cell) for cell in clear):
        return True
    has_decimal_points = any(re.fullmatch(r"\W?\d[\d,]*\.\d+\D*", cell) for cell in clear)
    return separator == ";" and not has_decimal_points


def _is_record_header(names: list[str], rows: list[list[str]]) -> bool:
    """Whether these are the keys of records, unless the table may as well be one of numbers."""
    if form_of(names) == TEXT and not {*names} <= {*TEXT, "id", ""}:
        return False
    below = first_filled(rows)
    is_title = sum(map(bool, names)) == 1 and form_of([cell.strip().lower() for cell in below])
    numeric = [name for name, cell in zip(names, below, strict=False) if _is_number(cell)]
    return not is_title and are_record_columns(names, numeric)


def _is_number(cell: str) -> bool:
    return re.fullmatch(r"[-+]?[\d.,]+(e[-+]?\d+)?", cell.strip(), re.IGNORECASE) is not None
