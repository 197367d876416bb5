"""The arguments `columns` and `label` of the Python API."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pnet.data.column_selection import Selection
from p2pnet.data.references import with_choice
from p2pnet.errors import UsageError
from p2pnet.training.data.data_sources import TrainingData, is_references
from p2pnet.training.data.language_data import is_hugging_face, is_records


async def with_columns(
    data: Any, columns: str | Sequence[str], label: str, max_length: int | None = None
) -> Any:
    """Applies --columns and --label to references, a list of dicts or a Hugging Face dataset."""
    from p2pnet.training.data import language_samples

    if not (columns or label):
        return data
    names = (columns,) if isinstance(columns, str) else tuple(columns)
    if isinstance(data, str | Path):
        return with_choice(str(data), label, names)
    if is_references(data):
        return [with_choice(ref, label, names) for ref in data]
    if not (is_records(data) or is_hugging_face(data)):
        raise UsageError(
            "columns and label need a table: give a file, a list of dicts or a Hugging Face dataset"
        )
    open_table = language_samples.program_table
    records = await asyncio.to_thread(open_table, data, Selection(label, names))
    return TrainingData("the data", records, max_length=max_length)
