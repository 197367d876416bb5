"""The kinds of data that `intake` recognizes, and how each becomes batches or arrays."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pnet.data.batching import batching_of
from p2pnet.data.datasets import batches, sample_order, steps_of
from p2pnet.data.fitting import check_learnable
from p2pnet.errors import UsageError
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.tensors import Array
from p2pnet.training.batches import joined
from p2pnet.training.data.network_data import NetworkData
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.jobs import steps_in_epoch

Batches = Iterable[tuple[Any, Any]] | AsyncIterable[tuple[Any, Any]]
Epochs = Callable[[int], Batches]


@dataclass(frozen=True, slots=True)
class SeveralInputs:
    """All samples and targets of a network with several inputs."""

    x: dict[str, Array]
    y: Any


@dataclass(frozen=True, slots=True)
class TorchDataset:
    """A `torch.utils.data.Dataset`, which yields single samples."""

    dataset: Any


@dataclass(frozen=True, slots=True)
class BatchIterable:
    """Ready-made batches, which are iterated once per epoch."""

    batches: Any


@dataclass(frozen=True, slots=True)
class BatchFunction:
    """A program's function from an epoch to its batches."""

    of: Epochs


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


Recognized = (
    TrainingData | SeveralInputs | TorchDataset | BatchIterable | BatchFunction | EpochBatches
)


async def epochs_of(
    network: NetworkData,
    data: Recognized,
    epochs: int,
    size: int | None = None,
    seed: int | None = None,
) -> EpochBatches:
    """Converts data to batches per epoch.

    Args:
        size: the batch size, if batches are cut here; None for the default.
        seed: for shuffling; by default 0.

    Raises:
        UsageError: the data does not fit the network, or can be read only once.
    """
    graph = await network.network.graph()
    number, order = size or mode_of(graph).default_batch_size, seed or 0
    match data:
        case TrainingData() | SeveralInputs():
            x, y = await all_samples(network, data, held_out=False)
            check_learnable(y)
            smallest = batching_of(graph).smallest_batch(min(number, len(y)))
            return EpochBatches(
                lambda epoch: batches(x, y, number, order, epoch, smallest=smallest),
                steps_in_epoch(graph, len(y), number),
                (x, y),
            )
        case TorchDataset(dataset):
            count = _length(dataset)
            smallest = batching_of(graph).smallest_batch(min(number, count or number))
            return EpochBatches(
                lambda epoch: _batched(dataset, epoch, number, smallest, order),
                steps_of(count, number, smallest),
            )
        case BatchIterable() | BatchFunction() if size is not None or seed is not None:
            raise UsageError(
                "batches have their own size and order: leave out batch_size and seed, or pass all "
                "samples and targets, (x, y)"
            )
        case BatchIterable(given):
            _check_iterable(given, epochs)
            return EpochBatches(lambda epoch: given, _length(given))
        case BatchFunction(of):
            return EpochBatches(of)
        case EpochBatches():
            return data


async def all_samples(
    network: NetworkData, data: Recognized, *, held_out: bool = True, whole: bool = False
) -> tuple[Any, Array]:
    """Collects all samples and targets, in order.

    `held_out`, `whole`: see `NetworkData.samples`.
    """
    match data:
        case TrainingData():
            return await network.samples(data, held_out=held_out, whole=whole)
        case SeveralInputs(x, y):
            return await network.samples_by_input(x, y, held_out=held_out)
        case TorchDataset(dataset):
            found = await asyncio.to_thread(_single_samples, dataset)
        case BatchIterable(given):
            _check_iterable(given, 1)
            found = await _collected(given)
        case BatchFunction(of) | EpochBatches(of):
            found = await _collected(await asyncio.to_thread(of, 1))
    if not found:
        raise UsageError("there is no data to evaluate on")
    xs, ys = zip(*found, strict=True)
    return joined(np.concatenate, xs), joined(np.concatenate, ys)


def _length(given: Any) -> int:
    try:
        return len(given)
    except TypeError:  # a stream, or a DataLoader over one
        return 0


def _check_iterable(given: Any, epochs: int) -> None:
    """Raises UsageError unless batches can be read from `given` in each of the epochs."""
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


async def _collected(given: Batches) -> list[tuple[Any, Any]]:
    if isinstance(given, AsyncIterable):
        return [batch async for batch in given]
    return await asyncio.to_thread(list, given)


def _single_samples(dataset: Any) -> list[tuple[Any, Any]]:
    """A Dataset's samples in order, each as a batch."""
    samples = map(dataset.__getitem__, range(len(dataset))) if _length(dataset) else iter(dataset)
    return [_stacked([(x, y)]) for x, y in samples]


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
