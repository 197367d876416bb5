"""Turns the samples of a step into its micro-batches, for feeders, peers and audits. Sans-I/O."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from p2pnet.data.arrays import Array
from p2pnet.data.datasets import sample_order
from p2pnet.data.fitting import fitted
from p2pnet.data.packing import pack, sample_lengths
from p2pnet.errors import UsageError
from p2pnet.graph.attestations import PACKS_MAX
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import has_fillers, is_splittable
from p2pnet.graph.settings import OFF, TARGET
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.targets import trained_tokens

Arrays = Mapping[str, Array]  # the inputs and the target by name, samples first


@dataclass(frozen=True, slots=True)
class StepBatch:
    """The batch of a synchronous step."""

    micro_batches: list[dict[str, Array]]
    answers: int  # the predictions that the loss averages over
    packs: int = 0  # this and the following are 0 unless the network is packed
    tokens: int = 0
    slow_s: float = 0.0  # see `TrainingMode.slow_step_s`

    @property
    def size_bytes(self) -> int:
        return sum(array.nbytes for each in self.micro_batches for array in each.values())


class Batching(ABC):
    """Batches the samples of one network. Methods raise UsageError if it cannot take them."""

    def __init__(self, graph: CompiledGraph) -> None:
        self._graph = graph

    @abstractmethod
    def split(self, batch: Arrays) -> list[dict[str, Array]]:
        """Returns the micro-batches of samples that `fit` has accepted."""

    @abstractmethod
    def step_batch(self, batch: Arrays) -> StepBatch:
        """Validates a user's batch, and splits it."""

    @abstractmethod
    def smallest_batch(self, batch_size: int) -> int:
        """The fewest samples in the last batch of an epoch, if the first has `batch_size`."""

    @abstractmethod
    def inner_batches(self, samples: int, steps: int, batch_size: int) -> list[Array]:
        """The rows of each batch of an inner loop, whose data has that many samples."""


class FixedShapeBatching(Batching):
    """Splits N samples into M micro-batches of N // M, with one more in the first N % M."""

    def split(self, batch: Arrays) -> list[dict[str, Array]]:
        return self._divided(self._fitted(batch))

    def step_batch(self, batch: Arrays) -> StepBatch:
        graph, batch = self._graph, self._fitted(batch)
        sizes = sorted({len(array) for array in batch.values()})
        if len(sizes) != 1 or not sizes[0]:
            raise UsageError(
                f"a batch needs equally many inputs and targets, at least 1, not {sizes}"
            )
        samples, parts = sizes[0], graph.micro_batches
        if samples > graph.batch_max:
            raise UsageError(
                f"a batch of {graph.name} has at most {graph.batch_max} samples, for which hosts "
                f"reserve memory, but this one has {samples}"
            )
        if samples < graph.batch_min:
            raise UsageError(
                f"the module of {graph.name} treats a batch of {samples} otherwise than the larger "
                f"ones that it was converted for: give batches of at least {graph.batch_min}"
            )
        if has_fillers(graph) and np.ptp((batch[TARGET] != IGNORED).reshape(samples, -1).sum(1)):
            # Hosts weight micro-batches by samples, but the loss is a mean over the counted labels.
            # So the first is the whole batch, and the others are fillers without a gradient.
            filler = {name: array[:1] for name, array in batch.items()}
            filler[TARGET] = np.full_like(filler[TARGET], IGNORED)
            return StepBatch([batch, *[filler] * (parts - 1)], batch[TARGET].size)
        if samples < self.smallest_batch(samples):
            raise UsageError(
                f"a batch of {samples} samples cannot be split into the {parts} micro-batches of "
                f"{graph.name}: use larger batches, leave out a smaller last one, or submit the "
                "network with fewer micro_batches"
            )
        if samples < parts:  # repeating all equally often changes neither the loss nor its gradient
            rows = np.tile(np.arange(samples), -(-parts // samples))
            batch = {name: array[rows] for name, array in batch.items()}
        y = batch[TARGET]
        return StepBatch(self._divided(batch), len(y) if y.dtype.kind == "f" else y.size)

    def smallest_batch(self, batch_size: int) -> int:
        graph, parts = self._graph, self._graph.micro_batches
        if graph.batch_min > 1:
            return graph.batch_min * parts
        may_repeat = batch_size < parts and is_splittable(graph) and 2 * parts <= graph.batch_max
        return 1 if may_repeat else parts

    def inner_batches(self, samples: int, steps: int, batch_size: int) -> list[Array]:
        shape = steps, max(batch_size, self._graph.micro_batches * self._graph.batch_min)
        return list(np.resize(sample_order(samples, self._graph.seed, 0), shape))

    def _divided(self, batch: Arrays) -> list[dict[str, Array]]:
        parts = (np.array_split(array, self._graph.micro_batches) for array in batch.values())
        return [dict(zip(batch, arrays, strict=True)) for arrays in zip(*parts, strict=True)]

    def _fitted(self, batch: Arrays) -> dict[str, Array]:
        return {name: fitted(self._graph, name, array) for name, array in batch.items()}


class PackedBatching(Batching):
    """Each micro-batch is a pack; see `pack`."""

    def split(self, batch: Arrays) -> list[dict[str, Array]]:
        return pack(self._graph, batch[next(iter(self._graph.inputs))], batch[TARGET])

    def step_batch(self, batch: Arrays) -> StepBatch:
        graph, x, y = self._graph, batch[next(iter(self._graph.inputs))], batch[TARGET]
        are_integers = x.dtype.kind in "iu" and y.dtype.kind in "iu"
        if x.ndim != 2 or x.shape != y.shape or not x.size or not are_integers:
            raise UsageError(
                f"a batch of {graph.name} has tokens and their targets, both int64[samples, "
                f"tokens], not {x.dtype.name}{list(x.shape)} and {y.dtype.name}{list(y.shape)}"
            )
        if not (answers := trained_tokens(y)):
            raise UsageError(f"a batch has no token to train on, as all its targets are {IGNORED}")
        packs = self.split(batch)
        if graph.checked != OFF and len(packs) > PACKS_MAX:
            raise UsageError(
                f"a verified step has at most {PACKS_MAX} packs, but this batch of {len(y)} "
                f"samples needs {len(packs)}: use a smaller batch size"
            )
        slow_s = mode_of(graph).slow_step_s(sum(each[TARGET].size for each in packs))
        return StepBatch(packs, answers, len(packs), int(sample_lengths(y).sum()), slow_s)

    def smallest_batch(self, batch_size: int) -> int:
        return 1

    def inner_batches(self, samples: int, steps: int, batch_size: int) -> list[Array]:
        return np.array_split(np.arange(samples), steps)


def batching_of(graph: CompiledGraph) -> Batching:
    return PackedBatching(graph) if graph.is_packed else FixedShapeBatching(graph)
