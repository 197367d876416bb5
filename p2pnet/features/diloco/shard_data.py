"""The shard of a dataset that a peer trains on in rounds, for trainers, verifiers and audits."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Sequence

import numpy as np

from p2pnet.data import token_shards
from p2pnet.data.fitting import fit, holds_text, sequence_length
from p2pnet.data.shards import assemble
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import RefusedError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import BAD_REQUEST
from p2pnet.hops.tensors import Array
from p2pnet.records.datasets import OpenDataset

SUBSET_BYTES_MAX = 256 << 20  # of a larger dataset, each peer takes its own subset

Data = tuple[Array, Array]


def parts_of(dataset: OpenDataset, peer: str) -> Sequence[int]:
    """Returns the stored parts that a peer trains on: all, or a subset chosen by its id."""
    parts, size_bytes = range(len(dataset.about.parts)), int(dataset.about.size_bytes)
    count = max(1, SUBSET_BYTES_MAX * len(parts) // max(1, size_bytes))
    if count >= len(parts):
        return parts
    return sorted(
        parts, key=lambda part: hashlib.sha256(dataset.about.parts[part] + peer.encode()).digest()
    )[:count]


async def load_shard(
    graph: CompiledGraph, dataset: OpenDataset, peer: str, fetch: Callable[[int], Awaitable[bytes]]
) -> Data:
    """Loads a peer's samples and targets from the parts that `fetch` returns by number.

    Raises:
        RefusedError: the network cannot take them (code BAD_REQUEST).
        ForgedError: a part does not match the dataset's description.
    """
    in_part = int(dataset.about.part_samples)
    xs, ys = [], []
    try:
        for rows in _row_ranges(graph, dataset, peer):
            parts = range(rows.start // in_part, -(-rows.stop // in_part))
            first, stored = parts.start * in_part, await assemble(dataset.about, parts, fetch)
            wanted = slice(rows.start - first, rows.stop - first)
            xs.append(stored.x[wanted])
            ys.append(stored.y[wanted])
        return await asyncio.to_thread(fit, graph, _joined(xs), _joined(ys))
    except UsageError as error:
        raise RefusedError(str(error), code=BAD_REQUEST) from None


def select_shard(graph: CompiledGraph, dataset: OpenDataset, peer: str, data: Data) -> Data:
    """Selects the rows that `load_shard` would return from the whole dataset, after `fit`."""
    size = _rows_per_sample(graph, dataset)
    ranges = _row_ranges(graph, dataset, peer)
    x, y = ([array[rows.start // size : rows.stop // size] for rows in ranges] for array in data)
    return _joined(x), _joined(y)


def part_sizes(dataset: OpenDataset) -> list[int]:
    """Returns the number of samples in each stored part of a packed network's dataset."""
    total, parts = int(dataset.about.samples), len(dataset.about.parts)
    if token_shards.holds_tokens(dataset.about):
        return [token_shards.shard_size(total, parts, part) for part in range(parts)]
    in_part = int(dataset.about.part_samples)
    return [min(in_part, total - part * in_part) for part in range(parts)]


async def load_part(
    graph: CompiledGraph, dataset: OpenDataset, part: int, fetch: Callable[[int], Awaitable[bytes]]
) -> Data:
    """Loads one stored part for a packed network, onto the disk. Raises as `load_shard`."""
    stored = await assemble(dataset.about, range(part, part + 1), fetch)
    try:
        return await asyncio.to_thread(fit, graph, stored.x, stored.y)
    except UsageError as error:
        raise RefusedError(str(error), code=BAD_REQUEST) from None


def select_part(dataset: OpenDataset, part: int, data: Data) -> Data:
    """Selects the rows that `load_part` would return from the whole dataset, after `fit`."""
    if (samples := samples_of(*data)) is not None:
        chosen = token_shards.select_shard(samples, len(dataset.about.parts), part)
        return chosen.x, chosen.y
    in_part = int(dataset.about.part_samples)
    x, y = (array[part * in_part : (part + 1) * in_part] for array in data)
    return x, y


def _row_ranges(graph: CompiledGraph, dataset: OpenDataset, peer: str) -> list[range]:
    """Returns the stored rows of a peer's shard. A text's sequences never span parts."""
    parts, total = parts_of(dataset, peer), int(dataset.about.samples)
    if len(parts) == len(dataset.about.parts):
        return [range(total)]
    size, in_part = _rows_per_sample(graph, dataset), int(dataset.about.part_samples)
    bounds = ((part * in_part, min((part + 1) * in_part, total)) for part in parts)
    aligned = (range(start + -start % size, stop - stop % size) for start, stop in bounds)
    return [rows for rows in aligned if rows] or [range(min(size, total))]


def _rows_per_sample(graph: CompiledGraph, dataset: OpenDataset) -> int:
    """Returns the stored rows per sample: 1, or the sequence length for a text stored by byte."""
    x = dataset.about.columns[0]
    return sequence_length(graph) if holds_text(x.dtype, tuple(x.shape)) else 1


def _joined(arrays: Sequence[Array]) -> Array:
    return arrays[0] if len(arrays) == 1 else np.concatenate(arrays)
