"""Finds the columns that a table's replies depend on, although its prompts lack them. Sans-I/O.

That shows where equal prompts have different replies, and such a column tells them apart.
"""

from __future__ import annotations

import json
import shlex
from collections import deque
from collections.abc import Iterable, Iterator, Sequence

from p2pnet.base.command_advice import columns_value
from p2pnet.data.table_rows import column_key
from p2pnet.errors import UsageError
from p2pnet.language.data.columns import Cells, contents, deciding_column, filled_cells
from p2pnet.language.data.messages import SkippedError, decoded
from p2pnet.language.data.records import ANSWER_KEYS, READ_KEYS, form_of, parse_problem
from p2pnet.language.data.rows import Row

_BLOCK_ROWS = 500  # which are compared with each other


def with_all_inputs(name: str, rows: Iterable[Row]) -> Iterator[Row]:
    """Yields some records. Raises UsageError if their replies depend on a key that is not read."""
    block = deque[Row](maxlen=_BLOCK_ROWS)
    for count, row in enumerate(rows, start=1):
        block.append(row)
        if not count % _BLOCK_ROWS:
            _check(name, block)
        yield row
    _check(name, block)


def _check(name: str, block: Iterable[Row]) -> None:
    rows, prompts, replies, unread = list[Cells](), list[str](), list[str](), set[str]()
    for row in block:
        cells = decoded(row.text)
        if not (isinstance(cells, dict) and _reply_column(cells)):
            continue
        try:
            problem, unused = parse_problem(row.text)
        except (UsageError, SkippedError):  # which is reported elsewhere
            continue
        rows.append(cells)
        prompts.append(json.dumps([problem.prompt.messages, problem.prompt.tools]))
        replies.append(json.dumps(problem.answer))
        unread.update(unused)
    if not (unread := unread.difference(ANSWER_KEYS)):
        return
    others = [column for column in contents(rows) if column_key(column) in unread]
    if needed := deciding_column(rows, prompts, replies, others):
        raise _lost_error(name, rows, needed, unread)


def _reply_column(cells: Cells) -> str:
    """That of a row with a question and an answer; otherwise ""."""
    names = {column_key(name): name for name in cells}
    form = form_of(names)
    return names[form[-1]] if form and form[-1] in ANSWER_KEYS else ""


def _lost_error(name: str, rows: Sequence[Cells], needed: str, unread: set[str]) -> UsageError:
    first = next(row for row in rows if filled_cells([row], needed))
    read = READ_KEYS.difference(ANSWER_KEYS, unread)
    inputs = [column for column in first if column_key(column) in read]
    flags = ["--columns", columns_value([*inputs, needed]), "--label", _reply_column(first)]
    return UsageError(
        f"in {name}, the same question has different replies for each {needed!r}, which the model "
        f"would not see: add {shlex.join(flags)}, or omit it there if it does not matter"
    )
