"""`p2pnet infer` for a language model: writes a table's rows, each with the model's reply."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import ExitStack, aclosing, closing
from itertools import tee
from pathlib import Path
from typing import Any

from p2pnet.base.driver import loop_time
from p2pnet.base.tasks import cancellable
from p2pnet.base.waits import working
from p2pnet.client.results import InferredTable, Reply
from p2pnet.data.table_rows import column_key
from p2pnet.data.table_writers import table_writer
from p2pnet.errors import file_errors
from p2pnet.training.tasks.input_rows import InputRow, InputTable
from p2pnet.training.tasks.journal import Journal, journal_of
from p2pnet.training.tasks.task_model import (
    CUT_REPLY,
    EMPTY_INPUT,
    LONG_INPUT,
    TaskModel,
)

MISSING_ROWS_LISTED_MAX = 1000
_TOO_LONG = "it is too long for the model's context, or for its host's memory"


async def infer_table(
    model: TaskModel,
    weights: Mapping[str, Any],
    ref: str,
    output: Path,
    tokens: int,
    progress: Callable[[int, int], object],
    *,
    overwrite: bool,
) -> InferredTable:
    """See `AsyncNetwork.infer_table`. `weights` identifies the model's, for a resumed run."""
    began_s, done, resumed = loop_time(), 0, 0
    problems, missing = Counter[str | None](), list[dict[str, Any]]()
    with file_errors(f"{output} cannot be written"), ExitStack() as stack:
        with working("reading the input"):
            table = await cancellable(InputTable, ref, model.names, output, stack, overwrite)
        layout, given = table.layout, list(table.layout.types)
        layout.types[_unused(table.columns.reply or "reply", layout.types)] = {str}
        if labels := table.names.classes:
            layout.types[_unused("probability", layout.types)] = {float}
        writer = table_writer(output, layout)
        settings = {**weights, "tokens": tokens}
        settings["columns"] = list(table.columns.inputs)
        if model.names.others:
            settings["label"] = table.names.reply
        journal = stack.enter_context(journal_of(output, settings, overwrite=overwrite))
        write = stack.enter_context(writer)

        progress(0, layout.rows)
        async with aclosing(_answered(model, table, journal, tokens)) as rows:
            async for row, reply, is_resumed in rows:
                for _ in range(row.blanks_before):  # so that the rows line up with the input's
                    write([None] * len(layout.types))
                problems[EMPTY_INPUT] += row.blanks_before
                done += row.blanks_before
                values = [*map(row.copied.get, given), reply["text"] or None]
                if labels:
                    values.append(reply["probability"] and round(reply["probability"], 4))
                write(values)
                if reply["problem"] == LONG_INPUT and len(missing) < MISSING_ROWS_LISTED_MAX:
                    missing.append(_missing_json(done, row.place))
                problems[reply["problem"]] += 1
                done, resumed = done + 1, resumed + is_resumed
                progress(done, layout.rows)
        journal.is_needed = bool(missing)
    return InferredTable(
        shape=[done, len(layout.types)],
        seconds=loop_time() - began_s,
        missing=missing,
        rows=done,
        added=list(layout.types)[len(given) :],
        resumed=resumed,
        empty=problems[EMPTY_INPUT],
        too_long=problems[LONG_INPUT],
        cut_off=problems[CUT_REPLY],
    )


async def _answered(
    model: TaskModel, table: InputTable, journal: Journal, tokens: int
) -> AsyncGenerator[tuple[InputRow, Reply, bool], None]:
    """Yields each row, its reply, and whether that is from an earlier run."""

    def keep(question: str, reply: Reply) -> None:
        if reply["problem"] not in (EMPTY_INPUT, LONG_INPUT):
            journal.add(question, reply)

    with closing(table.rows()) as rows:
        questions = ((row, table.columns.prompt(row.cells)) for row in rows)
        to_ask, to_write = tee((row, text, journal.earlier_reply(text)) for row, text in questions)
        asked = ("" if earlier else text for _, text, earlier in to_ask)  # "" goes to no host
        async with aclosing(model.replies(asked, tokens, table.names.classes, keep)) as replies:
            async for reply in replies:
                row, _, earlier = next(to_write)
                yield row, earlier or reply, earlier is not None


def _unused(name: str, columns: Iterable[str]) -> str:
    taken = set(map(column_key, columns))
    while column_key(name) in taken:
        name = f"predicted_{name}"
    return name


def _missing_json(row: int, place: str) -> dict[str, Any]:
    rows = {"first": row, "last": row, "place": place}
    return rows | {"reason": _TOO_LONG, "vnode": None, "host": None}
