"""Receives a spreadsheet from `upload.js`, and shows what a choice of its columns would share."""

from __future__ import annotations

import asyncio
import json
import re
import unicodedata
from contextlib import suppress
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Any

from aiohttp import StreamReader

from p2pnet.base.command_advice import UnclearSpellingsError
from p2pnet.base.tasks import cancellable, check_cancelled
from p2pnet.base.units import format_size
from p2pnet.dashboard.governing.files import SPREADSHEET_BYTES_MAX, TemporaryFolders
from p2pnet.dashboard.governing.preselection import certain_columns, starts_with_example
from p2pnet.dashboard.record_view import fields_json
from p2pnet.data.column_selection import Selection
from p2pnet.data.references import Reference
from p2pnet.data.table_rows import FIRST_ROWS, TABLE_ROW_SUFFIXES, Table
from p2pnet.errors import UsageError, file_errors
from p2pnet.language.data.sources import RecordSource
from p2pnet.language.data.table_records import (
    has_text_inputs,
    merged_spellings,
    open_table,
    table_names,
    unclear_tables,
)

SPREADSHEET_COLUMNS_MAX = 200
SPREADSHEET_IDLE_S = 60.0
PREVIEWED_ROWS = 5
_STEM_CHARS_MAX = 40
_CELL_CHARS_SHOWN = 40


async def receive(
    folders: TemporaryFolders, name: str, body: StreamReader, sheet: str, has_names: bool | None
) -> dict[str, Any]:
    """Stores a file, and returns what `describe` finds.

    Raises:
        UsageError: it is too large, or is not a table. Nothing is kept then.
    """
    name = _file_name(name)
    with folders.new() as (upload, folder):
        await _write(folder / name, body)
        found = await cancellable(describe, folder / name, sheet, has_names)
        return {"upload": upload, "file": name} | found


def _file_name(given: str) -> str:
    """A name that means nothing special in a path or a reference."""
    path = PurePosixPath(unicodedata.normalize("NFC", given))
    if (suffix := path.suffix.lower()) not in TABLE_ROW_SUFFIXES:
        raise UsageError("this file is not a spreadsheet: save your table as .xlsx, .ods or .csv")
    return (re.sub(r"\W+", "-", path.stem).strip("-")[:_STEM_CHARS_MAX] or "table") + suffix


async def _write(path: Path, body: StreamReader) -> None:
    data = bytearray()
    while chunk := await asyncio.wait_for(body.readany(), SPREADSHEET_IDLE_S):
        data += chunk
        if len(data) > SPREADSHEET_BYTES_MAX:
            raise UsageError(
                f"the page takes files of up to {format_size(SPREADSHEET_BYTES_MAX)}: split this "
                "one, or use `p2pnet data register`"
            )
    if not data:
        raise UsageError("this file is empty: save it again, or choose another")
    with file_errors("there is no space for this file"):
        await asyncio.to_thread(path.write_bytes, data)


def describe(path: Path, sheet: str = "", has_names: bool | None = None) -> dict[str, Any]:
    """The columns of a table or of one of its sheets. Blocks, and raises UsageError.

    Unless a sheet is named, it is the first with examples. Unless `has_names` is given, the first
    row's form decides that.
    """
    for other in () if sheet else Table(path, path.name).sheets:
        with suppress(UsageError):
            return _describe_sheet(path, other, has_names)
    return _describe_sheet(path, sheet, has_names)


def _describe_sheet(path: Path, sheet: str, has_names: bool | None) -> dict[str, Any]:
    table = Table(path, path.name, sheet=sheet)
    if has_names is None:
        has_names = not starts_with_example(table)
    if not has_names and table.has_header:
        table = Table(path, path.name, sheet=sheet, has_names=False)
    if len(table.columns) > SPREADSHEET_COLUMNS_MAX:
        raise UsageError(
            f"this table has over {SPREADSHEET_COLUMNS_MAX} columns: delete those that you do "
            "not need"
        )
    rows = [row.cells for row in islice(table.rows(), FIRST_ROWS)]
    if len(table.columns) < 2 or not rows:
        raise UsageError(
            "this table needs a column of inputs and one of replies, with their names in the "
            "first row and the examples below"
        )
    chosen = certain_columns(rows)
    found: dict[str, Any] = {
        "columns": table.columns,
        "inputs": chosen.inputs,
        "reply": chosen.reply,
    }
    if table.has_header:
        found["has_names"] = has_names
    if table.sheet:
        found |= {"sheet": table.sheet, "sheets": table.sheets, "hidden_rows": table.hidden_rows()}
    if formats := table.unsupported_formats():
        found["unsupported_formats"] = formats
    if table.has_header and not has_names:  # a letter alone says nothing
        found["first_cells"] = {name: cell[:_CELL_CHARS_SHOWN] for name, cell in rows[0].items()}
    return found


def preview(path: Path, choice: Selection) -> dict[str, Any]:
    """Reads the rows as registering them will. Blocks, and raises UsageError."""
    chosen = Reference(path.name, choice=choice, files={path.name: path})
    source = open_table(chosen)
    has_text = has_text_inputs(chosen)
    # A single column of numbers may have codes, such as postcodes.
    if source is None or not (has_text or len(choice.columns) == 1):
        raise UsageError("these inputs have only numbers or empty cells: choose a column with text")
    total, incomplete, shown = 0, 0, list[dict[str, Any]]()
    for row in source.rows():
        check_cancelled()
        total += 1
        if not all(json.loads(row.text).values()):
            incomplete += 1
        elif len(shown) < PREVIEWED_ROWS:
            shown.append({"place": f"Row {row.place.number}", "fields": fields_json(row.text)})
    if not shown:
        raise UsageError("no row has both an input and a reply: choose other columns")
    is_unclear = bool(unclear_tables([source])) or (not has_text and choice.is_task is None)
    found = {"total": total, "incomplete": incomplete, "shown": shown, "is_unclear": is_unclear}
    return found | _task_json(source)


def _task_json(source: RecordSource) -> dict[str, Any]:
    """Whether a table is a task, and its labels' spellings that are merged or need a choice."""
    try:
        (names,) = table_names([source])
    except UnclearSpellingsError as error:
        return {"is_task": True, "unclear_spellings": error.spellings}
    merged = merged_spellings(source) if names.classes else {}
    return {"is_task": names.is_task} | ({"merged": list(merged.items())} if merged else {})
