"""Recognizes the data that a program passes to the Python API. Does not import torch.

Every method that takes data calls `recognize` first. The rest of the code sees only its result.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar, cast

import numpy as np

from p2pnet.base.tasks import cancellable
from p2pnet.data.arrays import Samples, read_samples
from p2pnet.data.column_selection import Selection
from p2pnet.data.fitting import reads_tokens
from p2pnet.data.references import with_choice
from p2pnet.errors import UsageError
from p2pnet.language.data.columns import Columns
from p2pnet.language.data.sources import RecordSource, dataset_records, program_rows
from p2pnet.language.data.table_records import TableRecords
from p2pnet.training.batches import inputs_by_name
from p2pnet.training.data.network_data import NetworkData
from p2pnet.training.data.program_data import is_torch
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.epochs import (
    BatchFunction,
    BatchIterable,
    ProgramData,
    Recognized,
    SeveralInputs,
    TorchDataset,
    as_arrays,
)

Options = TypeVar("Options", bound=Mapping[str, Any])


class TorchData(Protocol):
    """What type checkers know of a torch Dataset."""

    def __getitem__(self, index: Any, /) -> Any: ...


Data = str | Path | TrainingData | tuple[Any, Any] | list[Any] | TorchData | Iterable[Any]
"""Training data: references as for `--data`, `(x, y)`, a list of records, or torch's data."""


async def recognize(
    given: Any,
    network: NetworkData | None = None,
    *,
    columns: str | Sequence[str] = (),
    label: str = "",
    task: bool | None = None,
    max_length: int | None = None,
    held_out: bool = False,
) -> Recognized:
    """Converts data in any form that `train` accepts. Files are opened, but no batch is read.

    Args:
        network: the one that will read the data, if that is known.
        columns, label: those of a table, as for `--columns` and `--label`.
        task: whether that table is a task, as for `#task=`.
        max_length, held_out: see `OpenedData`.

    Raises:
        UsageError: the data cannot be read, or has no columns to choose from.
    """
    is_chosen = bool(columns or label) or task is not None
    names = (columns,) if isinstance(columns, str) else tuple(columns or ())
    if refs := _references(given):
        if is_chosen:
            refs = [with_choice(ref, label, names, is_task=task) for ref in refs]
        return await cancellable(
            partial(TrainingData, refs, max_length=max_length, held_out=held_out)
        )
    if (is_list := _is_records(given)) or _is_hugging_face(given):
        if is_chosen:
            return await _table(given, Selection(label, names, is_task=task), max_length)
        if is_list:
            return TrainingData("the data", program_rows(given), max_length=max_length)
        return await _hugging_face(given, network, max_length)
    if is_chosen:
        raise UsageError(
            "columns and label need a table: give a file, a list of dicts or a Hugging Face dataset"
        )
    if isinstance(given, Recognized):
        return given
    if _is_samples_and_targets(given):
        x, y = given
        if network and len((graph := await network.network.graph()).inputs) > 1:
            return SeveralInputs(inputs_by_name(graph, x), y)
        return TrainingData.of_arrays(x, y)
    if is_torch(given, "Dataset"):
        return TorchDataset(given)
    return BatchFunction(given) if callable(given) else BatchIterable(given)


async def whole_dataset(
    data: Recognized, caller: str, network: NetworkData | None = None, *, is_stored: bool = True
) -> TrainingData:
    """For methods that take no ready-made batches. Raises UsageError, which names the `caller`.

    `is_stored`: peers will store it for training; see `must_repeat` of `read_batches`.
    """
    is_loader = isinstance(data, BatchIterable) and is_torch(data.batches, "DataLoader")
    if isinstance(data, BatchFunction | BatchIterable) and not is_loader:
        raise UsageError(
            f"{caller} needs a file's name, a list of records, samples and targets (x, y), or a "
            "Dataset of torch or Hugging Face: for batches, use `train`"
        )
    return await _one_input(data, network, must_repeat=is_stored)


async def job_data(
    network: NetworkData, data: Recognized, *, held_out: bool = False
) -> TrainingData:
    """Like `whole_dataset`, but also collects batches, so that peers can store them."""
    if isinstance(data, BatchFunction) and not held_out:
        raise UsageError(
            f"{network.network.name} is trained by a job, for which peers store the data: "
            "pass all samples and targets, (x, y), or a Dataset, and no function"
        )
    return await _one_input(data, network, must_repeat=not held_out)


def with_batch_size(options: Options, given: object) -> Options:
    """Makes a DataLoader's batch size the default of a job, whose peers cut the batches."""
    if is_torch(given, "DataLoader") and options.get("batch_size") is None:
        return cast("Options", {**options, "batch_size": cast("Any", given).batch_size})
    return options


async def _one_input(
    data: Recognized, network: NetworkData | None, *, must_repeat: bool
) -> TrainingData:
    if isinstance(data, ProgramData):
        data = await as_arrays(data, network, must_repeat=must_repeat)
    return data if isinstance(data, TrainingData) else TrainingData.of_arrays(data.x, data.y)


def _references(given: object) -> list[str]:
    """The names or paths that `given` consists of; none if it is other data."""
    parts = given if isinstance(given, tuple | list) else [given]
    return list(map(str, parts)) if all(isinstance(part, str | Path) for part in parts) else []


def _is_records(given: object) -> bool:
    """Whether it is a list of records, each a dict or a conversation's list of messages."""

    def is_record(row: object) -> bool:
        parts = row if isinstance(row, list) and row else [row]
        return all(isinstance(part, Mapping) for part in parts)

    return isinstance(given, tuple | list) and bool(given) and all(map(is_record, given))


def _is_hugging_face(given: object) -> bool:
    """Whether it is an object of Hugging Face's `datasets`. Raises UsageError for splits."""
    if (kind := type(given)).__module__.partition(".")[0] != "datasets":
        return False
    if isinstance(given, Mapping):
        raise UsageError(f"this is a {kind.__name__}: choose one of {', '.join(map(str, given))}")
    return True


def _is_samples_and_targets(given: Any) -> bool:
    """Whether it is `(x, y)`, as opposed to two batches."""

    def is_pair(value: Any) -> bool:
        return isinstance(value, tuple | list) and len(value) == 2

    def is_batch(value: Any) -> bool:
        return is_pair(value) and not np.isscalar(value[1])

    return is_pair(given) and not all(map(is_batch, given))


async def _table(rows: Any, choice: Selection, max_length: int | None) -> TrainingData:
    records = await asyncio.to_thread(_chosen_records, program_rows(rows), choice)
    return TrainingData("the data", records, max_length=max_length)


def _chosen_records(table: RecordSource, choice: Selection) -> RecordSource:
    """As in a file, one column without a label is plain text."""
    if len(choice.columns) == 1 and not choice.label and choice.is_task is None:
        column = Columns(choice.columns)
        texts = [column.prompt(cells) for _, cells in table.cells()]
        if any(texts):
            return program_rows([{"text": text} for text in texts])
    return TableRecords(table, choice)


async def _hugging_face(
    dataset: Any, network: NetworkData | None, max_length: int | None
) -> Recognized:
    """Its rows are records, have the columns that a language model remembers, or are numbers."""
    graph = await network.network.graph() if network else None
    may_be_records = graph is None or reads_tokens(graph)
    if may_be_records and (records := await asyncio.to_thread(dataset_records, dataset)):
        return TrainingData("the data", records, max_length=max_length)
    if network and graph and graph.tokenizer and (known := await network.names()).reply:
        records = await asyncio.to_thread(TableRecords, program_rows(dataset), Selection(), known)
        return TrainingData("the data", records, max_length=max_length)
    if not hasattr(dataset, "to_parquet"):
        return BatchIterable(dataset)
    return TrainingData("", await asyncio.to_thread(_numeric_table, dataset))


def _numeric_table(dataset: Any) -> Samples:
    table = io.BytesIO()
    dataset.to_parquet(table)
    table.seek(0)
    samples = read_samples(Path("the dataset.parquet"), None, table)
    kinds = dataset.features.values()
    labels = [kind.names for kind in kinds if type(kind).__name__ == "ClassLabel"]
    if len(labels) == 1:  # the table has numbers, and the class names are separate
        return samples._replace(names=samples.names._replace(classes=tuple(labels[0])))
    return samples
