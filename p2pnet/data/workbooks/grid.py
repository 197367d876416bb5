"""A sheet's filled cells, whatever its file type, and the table that its user sees. Sans-I/O."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from openpyxl.utils.datetime import from_excel

from p2pnet.data.workbooks.format_codes import GENERAL, LOCAL_DATES
from p2pnet.data.workbooks.number_formats import (
    UnsupportedFormatError,
    is_date,
    plain_format,
    shown,
    shown_text,
)
from p2pnet.errors import MalformedError

CELLS_MAX = 2_000_000
UNPACKED_BYTES_MAX = 128 << 20
ROWS_MAX, COLUMNS_MAX = 1 << 20, 1 << 14  # as in Excel
UNCALCULATED = "a formula without a result: open the file in a spreadsheet program, and save it"
_DAYS_BEFORE_1904 = 1462


class TooLargeError(MalformedError):
    """A workbook is beyond a limit."""

    def __init__(self, what: str) -> None:
        super().__init__(f"it has over {what}: save the sheet that you need as .csv")


class Entry(NamedTuple):
    """A cell that is more than a text; see `sheets.Cell`. A date's or time's value is ISO 8601.

    Attributes:
        unsupported_format: the cell's format, if `text` is the plain value instead.
    """

    text: str
    value: float | str | None = None
    number_format: str = GENERAL
    problem: str = ""
    unsupported_format: str = ""


def number_entry(value: float, code: str, *, is_1904: bool = False) -> Entry:
    """A number, or the date that it counts the days to, in a format."""
    value = int(value) if value % 1 == 0 and abs(value) < 2**53 else value
    try:
        return _formatted(value, code, is_1904)
    except (ArithmeticError, ValueError):  # such as an id in a column of dates
        return Entry(shown(value, GENERAL), value)


def _formatted(value: float, code: str, is_1904: bool) -> Entry:
    stored: float | str = value
    if is_date(value, code):
        value += _DAYS_BEFORE_1904 if is_1904 and value >= 1 else 0
        stored = from_excel(value).isoformat()
    try:
        text = shown(value, code)
    except UnsupportedFormatError:
        plain = plain_format(value, code)
        kept = plain if code in LOCAL_DATES.values() else code
        return Entry(shown(value, plain), stored, kept, unsupported_format=code)
    # A hidden number has no value either. But many formats leave just the zeros blank.
    return Entry(text, stored, code) if text or not value else Entry("")


def text_entry(text: str, code: str) -> str | Entry:
    """A text in a format, which may add to it or hide it."""
    try:
        return shown_text(text, code) if text.strip() else ""
    except UnsupportedFormatError:
        return Entry(text, unsupported_format=code)


def boolean_entry(value: bool, code: str = GENERAL) -> Entry:
    """TRUE or FALSE, unless the format hides texts."""
    text = str(value).upper()
    return Entry(text, value) if text_entry(text, code) else Entry("")


def error_entry(text: str) -> Entry:
    """An error such as #N/A."""
    return Entry(text, problem=f"the error {text}: correct it, or hide its row")


class Budget:
    """Counts the cells and the characters of all sheets."""

    def __init__(self) -> None:
        self._cells = self._chars = 0

    def spend(self, cells: int, chars: int = 0) -> None:
        """Raises TooLargeError."""
        self._cells, self._chars = self._cells + cells, self._chars + chars
        if self._cells > CELLS_MAX:
            raise TooLargeError(f"{CELLS_MAX:,} cells")
        if self._chars > UNPACKED_BYTES_MAX:
            raise TooLargeError(f"{UNPACKED_BYTES_MAX >> 20} MiB of text")


class Grid:
    """Rows and columns count from 1.

    Attributes:
        merged: the top, left, bottom and right of each merged range.
    """

    def __init__(self, name: str, budget: Budget) -> None:
        self.name, self._budget = name, budget
        self.hidden_rows: set[int] = set()
        self.hidden_columns: set[int] = set()
        self.merged: list[tuple[int, int, int, int]] = []
        self._rows: dict[int, dict[int, str | Entry]] = {}

    def put(self, row: int, column: int, cell: str | Entry) -> None:
        """Fills a cell, unless it is a blank text. Raises TooLargeError."""
        if isinstance(cell, Entry) or cell.strip():
            self._budget.spend(1, len(cell if isinstance(cell, str) else cell.text))
            self._rows.setdefault(row, {})[column] = cell

    def finish(self) -> tuple[list[int], int]:
        """Returns the columns that have a cell, and the number of filled rows that were hidden."""
        self._merge()
        hidden = self.hidden_rows & self._rows.keys()
        self._rows = {at: row for at, row in self._rows.items() if row and at not in hidden}
        columns = sorted({column for row in self._rows.values() for column in row})
        self._budget.spend(sum(len(columns) - len(row) for row in self._rows.values()))
        return columns, len(hidden)

    def unsupported_formats(self) -> list[str]:
        """Those of the visible cells. Call `finish` first."""
        codes = (
            cell.unsupported_format
            for row in self._rows.values()
            for column, cell in row.items()
            if isinstance(cell, Entry) and column not in self.hidden_columns
        )
        return list(dict.fromkeys(filter(None, codes)))

    def rows(self, columns: list[int]) -> Iterator[tuple[int, list[str | Entry]]]:
        """Yields the numbered rows that have a cell."""
        for number, row in sorted(self._rows.items()):
            yield number, [row.get(column, "") for column in columns]

    def _merge(self) -> None:
        """A merged cell counts for each row beside it, but only for its first column.

        Otherwise a title would look like a header, and a subheading like an example.
        """
        numbers = sorted(self._rows)
        for top, left, bottom, right in self.merged:
            cell = self._rows.get(top, {}).get(left, "")
            for number in numbers[bisect_left(numbers, top) : bisect_right(numbers, bottom)]:
                row = self._rows[number]
                for column in min(range(left, right + 1), list(row), key=len):
                    if left <= column <= right and (number, column) != (top, left):
                        row.pop(column, None)  # LibreOffice keeps what a merge covers
                if row and number > top:
                    self.put(number, left, cell)
