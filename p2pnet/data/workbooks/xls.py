"""Reads the .xls files of Excel 97 to 2003, with xlrd."""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import IO, Any

import xlrd

from p2pnet.data.workbooks.format_codes import BUILT_IN, GENERAL
from p2pnet.data.workbooks.grid import (
    Budget,
    Entry,
    Grid,
    boolean_entry,
    error_entry,
    number_entry,
    text_entry,
)

_SYSTEM_DATES = (14, 22)


def read_xls(file: IO[bytes], budget: Budget) -> Iterator[Grid]:
    """Yields the visible sheets."""
    book = xlrd.open_workbook(
        file_contents=file.read(),
        logfile=io.StringIO(),
        formatting_info=True,
        on_demand=True,
        ragged_rows=True,
    )
    for at, sheet in enumerate(book):
        if not sheet.visibility:
            yield _read_sheet(book, sheet, Grid(sheet.name, budget))
        book.unload_sheet(at)


def _read_sheet(book: Any, sheet: Any, grid: Grid) -> Grid:
    grid.hidden_rows = {at + 1 for at, row in sheet.rowinfo_map.items() if row.hidden}
    grid.hidden_columns = {at + 1 for at, column in sheet.colinfo_map.items() if column.hidden}
    for top, bottom, left, right in sheet.merged_cells:
        grid.merged.append((top + 1, left + 1, bottom, right))
    for row in range(sheet.nrows):
        for column, value in enumerate(sheet.row_values(row)):
            if value != "":
                grid.put(row + 1, column + 1, _entry(book, sheet.cell(row, column)))
    return grid


def _entry(book: Any, cell: Any) -> str | Entry:
    key = book.xf_list[cell.xf_index].format_key
    stored = None if key in _SYSTEM_DATES else book.format_map[key].format_str
    code = stored or BUILT_IN.get(key, GENERAL)
    match cell.ctype:
        case xlrd.XL_CELL_TEXT:
            return text_entry(str(cell.value), code)
        case xlrd.XL_CELL_BOOLEAN:
            return boolean_entry(bool(cell.value), code)
        case xlrd.XL_CELL_ERROR:
            return error_entry(xlrd.error_text_from_code.get(cell.value, "#N/A"))
    return number_entry(cell.value, code, is_1904=book.datemode)
