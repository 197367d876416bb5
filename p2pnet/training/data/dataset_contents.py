"""Reads the samples of stored datasets, so that governors can review contributions."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import numpy as np

from p2pnet.client import datasets
from p2pnet.client.session import Session
from p2pnet.client.withdrawals import with_withdrawals
from p2pnet.data.arrays import Samples
from p2pnet.data.fitting import holds_text
from p2pnet.data.references import rows_of
from p2pnet.data.stored_records import Fields, holds_records
from p2pnet.data.token_shards import holds_tokens
from p2pnet.errors import ForgedError, UsageError
from p2pnet.language.data.records import fields_of
from p2pnet.language.data.sources import RecordSource, fetch_records

READ_BY_DEFAULT = 10


async def read_samples(session: Session, ref: str) -> dict[str, Any]:
    """Returns as text the samples of a stored dataset that `NAME[START:STOP]` selects."""
    name, rows = rows_of(ref)
    dataset, holders = await datasets.existing(session, name.removeprefix("mem://"))
    about, rows = dataset.about, rows or slice(READ_BY_DEFAULT)
    x_column, unit, total = about.columns[0], "sample", int(about.samples)
    shown: list[Fields] = []
    if holds_records(about):
        records = await fetch_records(session, dataset, holders)
        unit, (total, shown) = "record", await asyncio.to_thread(_records, records, rows)
    elif holds_text(x_column.dtype, tuple(x_column.shape)) and not holds_tokens(about):
        text = await datasets.download(session, dataset, holders)
        unit, (total, shown) = "line", await asyncio.to_thread(_lines, text, rows)
    elif range(total)[rows]:
        samples, part = await datasets.fetch_rows(session, dataset.dataset_id, rows)
        shown = [_fields(samples, at) for at in range(len(samples.y))[part]]
    if not shown:
        raise UsageError(
            f"{ref} selects none of its {total:,} {unit}s: choose another [START:STOP]"
        )
    if not (policy := await session.policy()).serves_strangers and about.records.remainder_of:
        policy = await with_withdrawals(session, policy)
    return {
        "dataset_id": dataset.dataset_id,
        "pending": not policy.accepts(dataset),
        "unit": unit,
        "total": total,
        "shown": [
            {"number": number, "fields": [{"name": key, "text": text} for key, text in fields]}
            for number, fields in enumerate(shown, start=rows.start or 0)
        ],
    }


def _records(source: RecordSource, rows: slice) -> tuple[int, list[Fields]]:
    """Returns the number of records, and everything that a model would read of some of them."""
    wanted, total, shown = range(sys.maxsize)[rows], 0, []
    for total, row in enumerate(source.rows(), start=1):
        if total - 1 in wanted:
            shown.append(fields_of(row.text))
    return total, shown


def _lines(text: Samples, rows: slice) -> tuple[int, list[Fields]]:
    if not np.array_equal(text.x[1:], text.y[:-1]):  # they would be trained on, but not shown
        raise ForgedError("this text's targets differ from the text: do not train on it")
    data = np.append(text.x, text.y[-1:]).astype(np.uint8)
    starts = np.concatenate([[0], np.flatnonzero(data[:-1] == ord("\n")) + 1, [len(data)]])
    lines = (data[starts[at] : starts[at + 1]].tobytes() for at in range(len(starts) - 1)[rows])
    texts = (line.removesuffix(b"\n").decode(errors="replace") for line in lines)
    return len(starts) - 1, [[("text", line)] for line in texts]


def _fields(samples: Samples, at: int) -> Fields:
    x, y = (np.asarray(side[at : at + 1])[0] for side in samples[:2])
    classes, columns = samples.names.classes, samples.names.columns
    is_class = not y.ndim and y.dtype.kind in "iu" and 0 <= y < len(classes)
    label = ("label", classes[int(y)] if is_class else _numbers(y))
    if x.shape == (len(columns),):
        return [*zip(columns, map(_numbers, x), strict=True), label]
    return [("x", _numbers(x)), label]


def _numbers(array: Any) -> str:
    return " ".join(map(str, np.ravel(array)))
