"""The samples that a peer trains on in a round, for trainers, verifiers and audits."""

from __future__ import annotations

import asyncio
import hashlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Sequence

import numpy as np

from p2pnet.data import token_shards
from p2pnet.data.datasets import sample_order
from p2pnet.data.fitting import fit, holds_text, sequence_length
from p2pnet.data.shards import assemble
from p2pnet.data.token_samples import concatenate, samples_of
from p2pnet.errors import MalformedError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import BAD_REQUEST, refused_as
from p2pnet.hops.tensors import Array
from p2pnet.records.datasets import OpenDataset
from p2pnet.rounds.algorithm.assignments import Positions
from p2pnet.rounds.algorithm.inner_loop import Data
from p2pnet.v1.log_pb2 import JobBegin

SUBSET_BYTES_MAX = 256 << 20  # of a larger dataset, each peer takes its own subset

Fetch = Callable[[int], Awaitable[bytes]]  # a stored part, by number


class RoundSamples(ABC):
    """Finds the data of inner loops in one dataset, and keeps what `me` will probably need again.

    An inner loop is given by its job, its peer, and its assignment's positions.
    """

    def __init__(self, graph: CompiledGraph, dataset: OpenDataset, me: str) -> None:
        self._graph, self._dataset, self._me = graph, dataset, me

    async def prepare(self, fetch: Fetch) -> None:  # noqa: B027
        """Loads what does not depend on an assignment. Raises as `load`."""

    @abstractmethod
    async def load(self, job: JobBegin, peer: str, positions: Positions, fetch: Fetch) -> Data:
        """Loads an inner loop's samples and targets from the stored parts.

        Raises:
            RefusedError: the network cannot take them (code BAD_REQUEST).
            ForgedError: a part does not match the dataset's description.
            MalformedError: the job has no such positions.
        """

    @abstractmethod
    async def select(self, job: JobBegin, peer: str, positions: Positions, data: Data) -> Data:
        """Selects the rows that `load` would return from the whole dataset, after `fit`."""

    async def _fitted(self, x: Array, y: Array) -> Data:
        with refused_as(BAD_REQUEST, UsageError):
            return await asyncio.to_thread(fit, self._graph, x, y)


class ShardSamples(RoundSamples):
    """Each peer has the same shard in all rounds, and draws its batches from it."""

    _own: Data | None = None

    async def prepare(self, fetch: Fetch) -> None:
        await self._shard_of(self._me, fetch)

    async def load(self, job: JobBegin, peer: str, positions: Positions, fetch: Fetch) -> Data:
        return await self._shard_of(peer, fetch)

    async def select(self, job: JobBegin, peer: str, positions: Positions, data: Data) -> Data:
        size = _rows_per_sample(self._graph, self._dataset)
        ranges = _row_ranges(self._graph, self._dataset, peer)
        x, y = ([each[rows.start // size : rows.stop // size] for rows in ranges] for each in data)
        return _joined(x), _joined(y)

    async def _shard_of(self, peer: str, fetch: Fetch) -> Data:
        dataset, in_part = self._dataset, int(self._dataset.about.shard_samples)
        is_own = parts_of(dataset, peer) == parts_of(dataset, self._me)
        if is_own and self._own is not None:
            return self._own
        xs, ys = [], []
        for rows in _row_ranges(self._graph, dataset, peer):
            parts = range(rows.start // in_part, -(-rows.stop // in_part))
            first, stored = parts.start * in_part, await assemble(dataset.about, parts, fetch)
            wanted = slice(rows.start - first, rows.stop - first)
            xs.append(stored.x[wanted])
            ys.append(stored.y[wanted])
        shard = await self._fitted(_joined(xs), _joined(ys))
        if is_own:
            self._own = shard
        return shard


class AssignedSamples(RoundSamples):
    """An inner loop has exactly the samples at its positions, in order.

    Each epoch shuffles the stored parts, and then the samples within each. So consecutive positions
    are in few parts, and a peer fetches only those. It keeps those of the last assignment on disk.
    """

    def __init__(self, graph: CompiledGraph, dataset: OpenDataset, me: str) -> None:
        super().__init__(graph, dataset, me)
        self._sizes = np.array(part_sizes(dataset), np.int64)
        self._kept: dict[int, Data] = {}

    async def load(self, job: JobBegin, peer: str, positions: Positions, fetch: Fetch) -> Data:
        located = await asyncio.to_thread(list, locate(self._sizes, job, positions))
        parts: dict[int, Data] = {}
        for part in dict.fromkeys(part for part, _ in located):
            parts[part] = self._kept.get(part) or await self._load_part(part, fetch)
        self._kept = parts
        return _gathered([(parts[part], rows) for part, rows in located])

    async def select(self, job: JobBegin, peer: str, positions: Positions, data: Data) -> Data:
        if len(data[1]) != self._dataset.about.samples:
            raise UsageError(
                f"{self._graph.name} was trained on {self._dataset.about.samples} samples, but "
                f"this data has {len(data[1])}: pass the data and the options of that run"
            )
        located = await asyncio.to_thread(list, locate(self._sizes, job, positions))
        return _gathered([(self._select_part(part, data), rows) for part, rows in located])

    async def _load_part(self, part: int, fetch: Fetch) -> Data:
        stored = await assemble(self._dataset.about, range(part, part + 1), fetch)
        return await self._fitted(stored.x, stored.y)

    def _select_part(self, part: int, data: Data) -> Data:
        if (samples := samples_of(*data)) is not None:
            chosen = token_shards.select_shard(samples, len(self._sizes), part)
            return chosen.x, chosen.y
        in_part = int(self._dataset.about.shard_samples)
        x, y = (array[part * in_part : (part + 1) * in_part] for array in data)
        return x, y


def round_samples(graph: CompiledGraph, dataset: OpenDataset, me: str = "") -> RoundSamples:
    return (AssignedSamples if graph.is_packed else ShardSamples)(graph, dataset, me)


def parts_of(dataset: OpenDataset, peer: str) -> Sequence[int]:
    """Returns the stored parts that a peer trains on: all, or a subset chosen by its id."""
    parts, size_bytes = range(len(dataset.about.shards)), int(dataset.about.size_bytes)
    count = max(1, SUBSET_BYTES_MAX * len(parts) // max(1, size_bytes))
    if count >= len(parts):
        return parts
    return sorted(
        parts, key=lambda part: hashlib.sha256(dataset.about.shards[part] + peer.encode()).digest()
    )[:count]


def part_sizes(dataset: OpenDataset) -> list[int]:
    """Returns the number of samples in each stored part of a packed network's dataset."""
    total, parts = int(dataset.about.samples), len(dataset.about.shards)
    if token_shards.holds_tokens(dataset.about):
        return [token_shards.shard_size(total, parts, part) for part in range(parts)]
    in_part = int(dataset.about.shard_samples)
    return [min(in_part, total - part * in_part) for part in range(parts)]


def locate(sizes: Array, job: JobBegin, positions: Positions) -> Iterator[tuple[int, Array]]:
    """Yields the parts and rows at some positions. Raises MalformedError if the job has none.

    An epoch's last batch is filled up with its first samples.
    """
    total, in_epoch = int(sizes.sum()), int(job.steps // job.epochs * job.batch_size)
    if not total or any(each.stop > in_epoch * job.epochs for each in positions):
        raise MalformedError("an assignment has samples that are not in the job")
    for rest in positions:
        while rest:
            epoch, offset = divmod(rest.start, in_epoch)
            parts = sample_order(len(sizes), job.seed, epoch + 1)
            ends = np.cumsum(sizes[parts])
            at = int(np.searchsorted(ends, offset % total, side="right"))
            part = int(parts[at])
            order = sample_order(int(sizes[part]), job.seed, (epoch + 1) * len(sizes) + part)
            rows = order[offset % total - int(ends[at]) :][: min(len(rest), in_epoch - offset)]
            yield part, rows
            rest = rest[len(rows) :]


def _gathered(parts: Sequence[tuple[Data, Array]]) -> Data:
    """Joins some rows of each part. Tokenized samples stay on disk."""
    tokenized = [found[rows] for data, rows in parts if (found := samples_of(*data)) is not None]
    if tokenized:
        samples = concatenate(tokenized)
        return samples.x, samples.y
    x, y = (np.concatenate([data[side][rows] for data, rows in parts]) for side in (0, 1))
    return x, y


def _row_ranges(graph: CompiledGraph, dataset: OpenDataset, peer: str) -> list[range]:
    """Returns the stored rows of a peer's shard. A text's sequences never span parts."""
    parts, total = parts_of(dataset, peer), int(dataset.about.samples)
    if len(parts) == len(dataset.about.shards):
        return [range(total)]
    size, in_part = _rows_per_sample(graph, dataset), int(dataset.about.shard_samples)
    bounds = ((part * in_part, min((part + 1) * in_part, total)) for part in parts)
    aligned = (range(start + -start % size, stop - stop % size) for start, stop in bounds)
    return [rows for rows in aligned if rows] or [range(min(size, total))]


def _rows_per_sample(graph: CompiledGraph, dataset: OpenDataset) -> int:
    """Returns the stored rows per sample: 1, or the sequence length for a text stored by byte."""
    x = dataset.about.columns[0]
    return sequence_length(graph) if holds_text(x.dtype, tuple(x.shape)) else 1


def _joined(arrays: Sequence[Array]) -> Array:
    return arrays[0] if len(arrays) == 1 else np.concatenate(arrays)
