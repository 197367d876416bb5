"""The kinds of data that `intake` recognizes, and how each becomes batches or arrays."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from p2pnet.data.batching import batching_of
from p2pnet.data.datasets import batches, sample_order, steps_of
from p2pnet.data.fitting import check_learnable
from p2pnet.errors import UsageError
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.tensors import Array
from p2pnet.training.data.network_data import NetworkData
from p2pnet.training.data.program_data import dataset_batches, length_of, read_batches
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.jobs import steps_in_epoch
from p2pnet.training.program import PROGRAM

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


ProgramData = TorchDataset | BatchIterable | BatchFunction
"""Data that a program's own code produces."""
Recognized = TrainingData | SeveralInputs | ProgramData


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
    found, program = await _epochs_of(network, data, epochs, size, seed), PROGRAM.get()
    return replace(found, of=lambda epoch: program.iterate(lambda: found.of(epoch)))


async def _epochs_of(
    network: NetworkData, data: Recognized, epochs: int, size: int | None, seed: int | None
) -> EpochBatches:
    graph = await network.network.graph()
    number, order = size or mode_of(graph).default_batch_size, seed or 0
    match data:
        case TrainingData() | SeveralInputs():
            if isinstance(data, TrainingData):
                data.require_all_rows()
            x, y = await all_samples(network, data, held_out=False)
            check_learnable(y)
            smallest = batching_of(graph).smallest_batch(min(number, len(y)))
            return EpochBatches(
                lambda epoch: batches(x, y, number, order, epoch, smallest=smallest),
                steps_in_epoch(graph, len(y), number),
                (x, y),
            )
        case TorchDataset(dataset):
            count = length_of(dataset)
            smallest = batching_of(graph).smallest_batch(min(number, count or number))
            return EpochBatches(
                lambda epoch: dataset_batches(
                    dataset, number, map(int, sample_order(count, order, epoch)), smallest
                ),
                steps_of(count, number, smallest),
            )
        case BatchIterable() | BatchFunction() if size is not None or seed is not None:
            raise UsageError(
                "batches have their own size and order: leave out batch_size and seed, or pass all "
                "samples and targets, (x, y)"
            )
        case BatchIterable(given):
            _check_iterable(given, epochs)
            return EpochBatches(lambda epoch: given, length_of(given))
        case BatchFunction(of):
            return EpochBatches(of)


async def all_samples(
    network: NetworkData, data: Recognized, *, held_out: bool = True, whole: bool = False
) -> tuple[Any, Array]:
    """Collects all samples and targets, in order.

    `held_out`, `whole`: see `NetworkData.samples`.
    """
    if isinstance(data, ProgramData):
        data = await as_arrays(data, network)
    if isinstance(data, SeveralInputs):
        return await network.samples_by_input(data.x, data.y, held_out=held_out)
    return await network.samples(data, held_out=held_out, whole=whole)


async def as_arrays(
    data: ProgramData, network: NetworkData | None, *, must_repeat: bool = False
) -> TrainingData | SeveralInputs:
    """Reads one epoch into arrays on disk; see `read_batches`."""
    match data:
        case TorchDataset(given):
            pass
        case BatchIterable(given):
            _check_iterable(given, 1)
        case BatchFunction(of):
            given = await PROGRAM.get().run_blocking(lambda: of(1))
    graph = await network.network.graph() if network else None
    x, y = await read_batches(given, graph, must_repeat=must_repeat)
    if isinstance(x, dict):
        return SeveralInputs(x, y)
    return await asyncio.to_thread(TrainingData.of_arrays, x, y)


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
