"""Decides what the page preselects in an upload, where a wrong guess could share private notes."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import islice

from p2pnet.data.table_rows import FIRST_ROWS, Table, column_key
from p2pnet.language.data.columns import (
    REPLY_NAMES,
    Cells,
    Columns,
    columns_in,
    contents,
)

_FORMS = {
    "question": re.compile(r".*[?\uff1f\u061f]", re.DOTALL),
    "sentence": re.compile(r".*\s.*[.!]|.*\u3002", re.DOTALL),
    "number": re.compile(r"[\W_]*\d[\W\d_]*"),
}
_PROSE = ("sentence", "")  # one column may have both


def certain_columns(rows: Sequence[Cells]) -> Columns:
    """The input and the reply if nothing else can be meant, and otherwise no columns."""
    texts = contents(rows)
    replies = [name for name in columns_in(rows) if column_key(name) in REPLY_NAMES]
    # With a third column, the reply may be the one that looks like ids or dates.
    if not replies and len(columns_in(rows)) == 2:
        replies = [name for name, cells in texts.items() if not _are_questions(cells)]
    inputs = [name for name in texts if name not in replies]
    if len(inputs) == len(replies) == 1:
        return Columns((inputs[0],), replies[0])
    return Columns(())


def starts_with_example(table: Table) -> bool:
    """Whether the row that was taken for the header has the form of the rows below it."""
    if not table.has_header or any(column_key(name) in REPLY_NAMES for name in table.columns):
        return False
    first = {at: _form(name) for at, name in enumerate(table.header.names) if name}
    rows = islice(table.cell_lists(), FIRST_ROWS)
    below = {(at, _form(cell)) for _, cells in rows for at, cell in enumerate(cells) if cell}
    is_alike = any(form and (at, form) in below for at, form in first.items())
    below |= {(at, other) for at, form in below if form in _PROSE for other in _PROSE}
    return is_alike and set(first.items()) <= below


def _are_questions(cells: Sequence[str]) -> bool:
    return 2 * sum(_form(cell) == "question" for cell in cells) > len(cells)


def _form(cell: str) -> str:
    """A key of `_FORMS`; "" for mere words, such as a column's name."""
    text = cell.strip()[-100:]
    return next((form for form, pattern in _FORMS.items() if pattern.fullmatch(text)), "")
