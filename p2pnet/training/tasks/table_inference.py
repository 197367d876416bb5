"""`p2pnet infer` for a language model: writes a table's rows, each with the model's reply."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import ExitStack, aclosing, closing
from itertools import chain, tee
from pathlib import Path
from typing import Any

from p2pnet.base.driver import loop_time
from p2pnet.base.tasks import cancellable
from p2pnet.base.waits import working
from p2pnet.client.results import InferredTable, Reply
from p2pnet.data.table_rows import column_key
from p2pnet.data.table_writers import table_writer
from p2pnet.errors import UsageError, file_errors
from p2pnet.training.tasks.input_rows import InputTable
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
    network_id: str,
    ref: str,
    output: Path,
    tokens: int,
    progress: Callable[[int, int], object],
) -> InferredTable:
    """See `AsyncNetwork.infer_table`."""
    began_s, done, resumed = loop_time(), 0, 0
    problems, missing = Counter[str | None](), list[dict[str, Any]]()
    with file_errors(f"{output} cannot be written"), ExitStack() as stack:
        with working("reading the input"):
            table = await cancellable(InputTable, ref, model.names, stack)
        if table.is_in(output):
            raise UsageError(f"{output} is the input: choose another output")
        layout, given = table.layout, list(table.layout.types)
        layout.types[_unused(table.columns.reply or "reply", layout.types)] = {str}
        if model.names.classes:
            layout.types[_unused("probability", layout.types)] = {float}
        writer = table_writer(output, layout)
        settings = {"network": network_id, "step": model.step, "tokens": tokens}
        settings["columns"] = list(table.columns.inputs)
        journal = stack.enter_context(journal_of(output, settings))
        write = stack.enter_context(writer)

        progress(0, layout.rows)
        async with aclosing(_answered(model, table, journal, tokens)) as rows:
            async for cells, reply, is_resumed in rows:
                values = [*map(cells.get, given), reply["text"] or None]
                if model.names.classes:
                    values.append(reply["probability"] and round(reply["probability"], 4))
                write(values)
                if reply["problem"] == LONG_INPUT and len(missing) < MISSING_ROWS_LISTED_MAX:
                    missing.append(_missing_json(done))
                problems[reply["problem"]] += 1
                done, resumed = done + 1, resumed + is_resumed
                progress(done, layout.rows)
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
) -> AsyncGenerator[tuple[Mapping[str, Any], Reply, bool], None]:
    """Yields each row, its reply, and whether that is from an earlier run."""
    question_of = table.columns.prompt
    with closing(table.rows()) as rows:
        for cells in rows:
            if (kept := journal.next_reply(question_of(cells))) is None:
                break
            yield cells, kept, True
            await asyncio.sleep(0)  # the journal may be long
        else:
            return
        to_ask, to_write = tee(chain([cells], rows))
        async with aclosing(model.replies(map(question_of, to_ask), tokens)) as replies:
            async for reply in replies:
                cells = next(to_write)
                journal.add(question_of(cells), reply)
                yield cells, reply, False


def _unused(name: str, columns: Iterable[str]) -> str:
    taken = set(map(column_key, columns))
    while column_key(name) in taken:
        name = f"predicted_{name}"
    return name


def _missing_json(row: int) -> dict[str, Any]:
    return {"first": row, "last": row, "reason": _TOO_LONG, "vnode": None, "host": None}
