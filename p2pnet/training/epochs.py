"""Turns the data that a program passes to `train` into batches per epoch. Does not import torch."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeGuard

import numpy as np

from p2pnet.data.arrays import read_samples
from p2pnet.data.batching import batching_of
from p2pnet.data.datasets import batches, sample_order, steps_of
from p2pnet.data.fitting import check_learnable, reads_tokens
from p2pnet.errors import UsageError
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.tensors import Array
from p2pnet.training.batches import joined
from p2pnet.training.data.chosen_columns import with_columns
from p2pnet.training.data.data_sources import Data, TrainingData, is_references
from p2pnet.training.data.language_data import is_hugging_face, is_records
from p2pnet.training.data.local_data import records_in
from p2pnet.training.data.network_data import NetworkData
from p2pnet.training.jobs import steps_in_epoch

Batches = Iterable[tuple[Any, Any]] | AsyncIterable[tuple[Any, Any]]
Epochs = Callable[[int], Batches]


@dataclass(frozen=True, slots=True)
class EpochBatches:
    """The batches of each epoch.

    Attributes:
        of: returns the batches of an epoch, counted from 1.
        steps: the number of batches per epoch; 0 if unknown.
        samples: all samples and targets, if the batches are cut from arrays.
    """

    of: Epochs
    steps: int = 0
    samples: tuple[Any, Array] | None = None


async def epochs_of(
    data: NetworkData, given: Any, epochs: int, size: int | None = None, seed: int | None = None
) -> EpochBatches:
    """Converts the data that a program passes to `train` to batches per epoch.

    Args:
        given: `Batches`, `Epochs` or `Data`, or a Dataset of torch or Hugging Face.
        size: the batch size, if batches are cut here; None for the default.
        seed: for shuffling; by default 0.

    Raises:
        UsageError: the data does not fit the network, or can be read only once.
    """
    if isinstance(given, EpochBatches):
        return given
    given = await from_hugging_face(data, given)
    graph = await data.network.graph()
    if is_data(given):
        x, y = await data.samples(given)
        check_learnable(y)
        number, order = size or mode_of(graph).default_batch_size, seed or 0
        smallest = batching_of(graph).smallest_batch(min(number, len(y)))
        return EpochBatches(
            lambda epoch: batches(x, y, number, order, epoch, smallest=smallest),
            steps_in_epoch(graph, len(y), number),
            (x, y),
        )
    if not is_dataset(given) and not (size is None and seed is None):
        raise UsageError(
            "batches have their own size and order: leave out batch_size and seed, or pass all "
            "samples and targets, (x, y)"
        )
    if callable(given) and not is_dataset(given):
        return EpochBatches(given)
    size = size or mode_of(graph).default_batch_size
    count = _length(given)
    smallest = batching_of(graph).smallest_batch(min(size, count or size))
    of = by_epoch(given, epochs, size, smallest, seed or 0)
    return EpochBatches(of, steps_of(count, size, smallest) if is_dataset(given) else count)


async def all_samples(
    data: NetworkData, given: Any, *, held_out: bool = True, whole: bool = False
) -> tuple[Any, Array]:
    """Collects all samples and targets, in order, from any data that `train` accepts.

    `held_out`, `whole`: see `NetworkData.samples`.
    """
    given = await from_hugging_face(data, given)
    if is_data(given):
        return await data.samples(given, held_out=held_out, whole=whole)
    if isinstance(given, AsyncIterable):
        found = [batch async for batch in given]
    else:
        found = await asyncio.to_thread(_collect, given)
    if not found:
        raise UsageError("there is no data to evaluate on")
    xs, ys = zip(*found, strict=True)
    return joined(np.concatenate, xs), joined(np.concatenate, ys)


async def job_data(data: NetworkData, given: Any) -> Data:
    """Returns the whole dataset that a program passed to `train`, so that peers can store it."""
    if isinstance(given, EpochBatches) and given.samples is not None:
        given = given.samples
    if isinstance(given, EpochBatches) or (callable(given) and not is_dataset(given)):
        raise UsageError(
            f"{data.network.name} is trained by a job, for which peers store the data: "
            "pass all samples and targets, (x, y), and no function"
        )
    return given if is_data(given) else await all_samples(data, given, held_out=False)


def _collect(given: Any) -> list[tuple[Any, Any]]:
    """Collects the batches of one epoch, in order."""
    if is_dataset(given):
        samples = map(given.__getitem__, range(len(given))) if _length(given) else iter(given)
        return [_stacked([(x, y)]) for x, y in samples]
    batches_of: Any = given if callable(given) else by_epoch(given, 1, 1, 1)
    return list(batches_of(1))


async def from_hugging_face(data: NetworkData, given: Any) -> Any:
    """Converts a Hugging Face dataset to records or a table; returns anything else unchanged."""
    if not is_hugging_face(given):
        return given
    if reads_tokens(await data.network.graph()) and (records := await records_in(given)):
        return TrainingData("the data", records)
    if (await data.network.graph()).tokenizer and (known := await data.names()).reply:
        return await with_columns(given, known.columns, known.reply)
    if not hasattr(given, "to_parquet"):
        return given
    table = io.BytesIO()
    await asyncio.to_thread(given.to_parquet, table)
    table.seek(0)
    samples = await asyncio.to_thread(read_samples, Path("the dataset.parquet"), None, table)
    labels = [spec.names for spec in given.features.values() if type(spec).__name__ == "ClassLabel"]
    if len(labels) == 1:  # the table has numbers, and the class names are separate
        samples = samples._replace(names=samples.names._replace(classes=tuple(labels[0])))
    return TrainingData("", samples)


def _length(given: Any) -> int:
    try:
        return len(given)
    except TypeError:  # a stream, or a DataLoader over one
        return 0


def is_data(given: object) -> TypeGuard[Data]:
    """Whether `given` is a whole dataset of samples and targets, as opposed to batches."""
    if is_records(given):
        return True
    if isinstance(given, tuple | list) and len(given) == 2:
        return not all(isinstance(part, tuple | list) and len(part) == 2 for part in given)
    return isinstance(given, str | TrainingData) or is_references(given)


def is_dataset(given: object) -> bool:
    """Whether `given` is a `torch.utils.data.Dataset`, which yields single samples."""
    kinds = type(given).__mro__
    return any(
        kind.__module__.startswith("torch.utils.data") and kind.__name__ == "Dataset"
        for kind in kinds
    )


def by_epoch(given: Any, epochs: int, size: int, smallest: int, seed: int = 0) -> Epochs:
    """Returns a function from epoch to batches. `size`, `smallest`, `seed` are for a Dataset.

    Raises:
        UsageError: `given` can be read only once, but there are several epochs.
    """
    if is_dataset(given):
        return lambda epoch: _batched(given, epoch, size, smallest, seed)
    is_iterable = isinstance(given, Iterable | AsyncIterable) or hasattr(given, "__getitem__")
    if hasattr(given, "shape") or not is_iterable:
        raise UsageError(
            f"a {type(given).__name__} has no targets: pass samples and targets, "
            "(x, y), or batches of them"
        )
    if epochs > 1 and isinstance(given, Iterator | AsyncIterator):
        raise UsageError(
            f"a {type(given).__name__} can be read only once, but there are {epochs} epochs: "
            "pass a function that returns the batches of an epoch, `lambda epoch: ...`, or a list"
        )
    return lambda epoch: given


def _batched(
    dataset: Any, epoch: int, size: int, smallest: int, seed: int
) -> Iterator[tuple[Any, Array]]:
    """Batches a Dataset's samples in the same order as `p2pnet.data.datasets.batches`."""
    is_indexable = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    order = sample_order(len(dataset), seed, epoch).tolist() if is_indexable else ()
    samples = (dataset[place] for place in order) if is_indexable else iter(dataset)
    waiting: list[tuple[Any, Any]] = []
    for sample in samples:
        if not isinstance(sample, tuple | list) or len(sample) != 2:
            raise UsageError(
                f"a sample of the dataset is a {type(sample).__name__}, not a pair (x, y): pass "
                "batches of such pairs"
            )
        waiting.append((sample[0], sample[1]))
        if len(waiting) == size:
            yield _stacked(waiting)
            waiting = []
    if len(waiting) >= max(1, smallest):
        yield _stacked(waiting)


def _stacked(samples: list[tuple[Any, Any]]) -> tuple[Any, Array]:
    xs, ys = zip(*samples, strict=True)
    return joined(np.stack, xs), joined(np.stack, ys)
