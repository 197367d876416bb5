"""Packs the samples of a batch into micro-batches without padding. Sans-I/O.

The result depends only on the batch and the network's settings, so that every machine that replays
a step gets the same packs. `PACK_TOKENS` and the order are therefore part of the protocol.
"""

from __future__ import annotations

from itertools import pairwise

import numpy as np

from p2pnet.data.arrays import Array
from p2pnet.errors import UsageError
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packed import PACK_TOKENS, POSITIONS
from p2pnet.graph.settings import TARGET
from p2pnet.hops.targets import trained_tokens as trained_tokens


def sample_lengths(y: Array) -> Array:
    """The tokens of each sample, up to its last trained target.

    In a causal model, later tokens cannot affect the loss.
    """
    trained = y != IGNORED
    return np.where(trained.any(axis=1), y.shape[1] - trained[:, ::-1].argmax(axis=1), 0)


def pack(graph: CompiledGraph, x: Array, y: Array) -> list[dict[str, Array]]:
    """Returns a batch's micro-batches: the training graph's inputs and "y", each int64 [1, tokens].

    Each data-parallel shard gets equally many consecutive ones, at least one. A shard that has too
    few is filled up with packs of one untrained token.

    Raises:
        UsageError: a sample is longer than the network's `max_length`.
    """
    lengths = sample_lengths(y).tolist()
    if max(lengths) > graph.max_length:
        raise UsageError(
            f"a sample has {max(lengths)} tokens, but {graph.name} trains on at most "
            f"{graph.max_length} (its max_length): shorten it"
        )
    capacity = min(PACK_TOKENS, graph.max_length, -(-sum(lengths) // graph.lanes))
    return _packs_of(graph, x, y, _first_fit_decreasing(lengths, capacity))


def pack_sharing(graph: CompiledGraph, x: Array, y: Array) -> list[dict[str, Array]]:
    """Like `pack`, but `with_shared_prefixes`. Only this process may train on these packs."""
    choices = [
        pack(graph, x, y),  # which fills packs better, if there is little to share
        _packs_of(graph, x, y, _bins_by_prefix(x, y, graph.max_length)),
    ]
    shared = ([with_shared_prefixes(graph, each) for each in packs] for packs in choices)
    return min(shared, key=lambda packs: sum(each[TARGET].size for each in packs))


def pack_numbered(
    graph: CompiledGraph, x: Array, y: Array, rows: slice
) -> list[tuple[dict[str, Array], Array]]:
    """`pack_sharing` for some rows. Each pack comes with its targets' numbers among all of `y`."""
    is_trained = y != IGNORED
    numbered = np.where(is_trained, is_trained.cumsum().reshape(y.shape) - 1, IGNORED)[rows]
    found = []
    for packed in pack_sharing(graph, x[rows], numbered) if len(numbered) else ():
        places = packed[TARGET] != IGNORED
        numbers = packed[TARGET][places]
        packed[TARGET][places] = y[is_trained][numbers]
        found.append((packed, numbers))
    return found


def with_shared_prefixes(graph: CompiledGraph, packed: dict[str, Array]) -> dict[str, Array]:
    """A pack in which samples with the same untrained start, as a system prompt, have it once.

    Each sample leaves out what it shares with the one before; see `SharedPrefixes`.
    """
    tokens, targets = packed[next(iter(graph.inputs))][0], packed[TARGET][0]
    starts = np.flatnonzero(packed[POSITIONS][0] == 0)
    samples = np.split(np.arange(len(tokens)), starts[1:])
    samples.sort(key=lambda sample: tokens[sample].tolist())
    kept = samples[:1]
    for before, sample in pairwise(samples):
        both = np.stack([sample[: len(before)], before[: len(sample)]])
        kept.append(sample[_shared_length(tokens[both], targets[both]) :])
    columns = np.concatenate(kept)
    if len(columns) == len(tokens):
        return packed
    return {name: array[:, columns] for name, array in packed.items()}


def _shared_length(x: Array, y: Array) -> int:
    """The length of the common untrained start of two samples, given as [2, tokens]."""
    # The shorter one's last token is trained, so some token is not shared.
    return int(np.argmax((y != IGNORED).any(axis=0) | (x[0] != x[1])))


def _bins_by_prefix(x: Array, y: Array, max_length: int) -> list[list[int]]:
    """Next-fit bin packing in lexicographic order, in which common prefixes are adjacent.

    Layers that mix tokens repeat the shared ones. So the complete samples of a bin must fit into
    `max_length`, for which memory is reserved.
    """
    lengths, bins = sample_lengths(y), list[list[int]]()
    rows = sorted(np.flatnonzero(lengths).tolist(), key=lambda row: x[row, : lengths[row]].tolist())
    complete = computed = 0
    for row in rows:
        if bins:
            both = [bins[-1][-1], row]
            complete += lengths[row]
            computed += lengths[row] - _shared_length(x[both], y[both])
        if not bins or complete > max_length or computed > PACK_TOKENS:
            bins.append([])
            complete = computed = lengths[row]
        bins[-1].append(row)
    return bins


def _first_fit_decreasing(lengths: list[int], capacity: int) -> list[list[int]]:
    """Bin packing: the indexes of the samples in each bin. Empty samples are left out."""
    bins: list[list[int]] = []
    room: list[int] = []
    for row in sorted(range(len(lengths)), key=lambda row: -lengths[row]):
        if not lengths[row]:
            break
        place = next((at for at, free in enumerate(room) if free >= lengths[row]), len(bins))
        if place == len(bins):
            bins.append([])
            room.append(capacity)
        bins[place].append(row)
        room[place] -= lengths[row]
    return bins


def _packs_of(
    graph: CompiledGraph, x: Array, y: Array, bins: list[list[int]]
) -> list[dict[str, Array]]:
    """Deals bins to the data-parallel shards, and concatenates the samples of each."""
    bins = bins + [[] for _ in range(-len(bins) % graph.lanes if bins else graph.lanes)]
    dealt = [rows for shard in range(graph.lanes) for rows in bins[shard :: graph.lanes]]
    names, lengths = (next(iter(graph.inputs)), POSITIONS, TARGET), sample_lengths(y).tolist()
    return [dict(zip(names, _concatenate(x, y, rows, lengths), strict=True)) for rows in dealt]


def _concatenate(x: Array, y: Array, rows: list[int], lengths: list[int]) -> list[Array]:
    """The tokens, positions and targets of some samples."""
    samples = [
        (x[row, : lengths[row]], np.arange(lengths[row]), y[row, : lengths[row]]) for row in rows
    ] or [(np.array([0]), np.array([0]), np.array([IGNORED]))]
    return [np.concatenate(parts, dtype=np.int64)[None] for parts in zip(*samples, strict=True)]
