"""Reads the workbooks of Excel and LibreOffice."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Any

from p2pnet.errors import UsageError

SHEETS = (".xlsx", ".xlsm", ".xls", ".ods")

log = logging.getLogger(__name__)


def sheet_rows(
    path: Path, prefers: Callable[[list[list[str]]], object] = lambda rows: True
) -> list[list[str]]:
    """The first sheet that the caller `prefers`, or else that is not empty. Raises UsageError."""
    import python_calamine as calamine

    try:
        with calamine.CalamineWorkbook.from_path(path) as book:
            sheets = {name: book.get_sheet_by_name(name) for name in book.sheet_names}
            filled = [name for name, sheet in sheets.items() if sheet.height]
            if not filled:
                return []
            for name in (*filled, filled[0]):
                if prefers(rows := _rows(sheets[name])):
                    break
    except calamine.CalamineError as error:
        raise UsageError(
            f"{path} cannot be read: {error}; open it in a spreadsheet program, and save it again"
        ) from None
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error}") from None
    if len(filled) > 1:
        which = "the first" if name == filled[0] else name
        _warn_once(f"{path}: using {which} of the sheets {', '.join(filled)}")
    return rows


def _rows(sheet: Any) -> list[list[str]]:
    """A sheet's cells, with numbers at full precision."""
    rows, start = sheet.to_python(), sheet.start
    above: list[list[str]] = [[] for _ in range(start[0] if start else 0)]  # to keep row numbers
    return above + [list(map(_shown, row)) for row in rows]


@lru_cache(maxsize=64)
def _warn_once(text: str) -> None:
    log.warning("%s", text)


def _shown(cell: Any) -> str:
    if isinstance(cell, bool):
        return str(cell).upper()  # as in a CSV file that is saved from it
    is_whole = isinstance(cell, float) and cell.is_integer() and abs(cell) < 2**53
    return str(int(cell) if is_whole else cell)
