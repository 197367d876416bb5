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
from p2pnet.graph.draft import TARGET
from p2pnet.graph.packed import PACK_TOKENS, POSITIONS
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
    bins = _first_fit_decreasing(lengths, capacity)
    bins += [[] for _ in range(-len(bins) % graph.lanes if bins else graph.lanes)]
    dealt = [rows for shard in range(graph.lanes) for rows in bins[shard :: graph.lanes]]
    names = next(iter(graph.inputs)), POSITIONS, TARGET
    return [dict(zip(names, _concatenate(x, y, rows, lengths), strict=True)) for rows in dealt]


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
        ours, theirs = sample[: len(before)], before[: len(sample)]
        is_trained = (targets[ours] != IGNORED) | (targets[theirs] != IGNORED)
        # The shorter one's last token is trained, so some token is not shared.
        shared = np.argmax(is_trained | (tokens[ours] != tokens[theirs]))
        kept.append(sample[shared:])
    columns = np.concatenate(kept)
    if len(columns) == len(tokens):
        return packed
    return {name: array[:, columns] for name, array in packed.items()}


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


def _concatenate(x: Array, y: Array, rows: list[int], lengths: list[int]) -> list[Array]:
    """The tokens, positions and targets of some samples."""
    samples = [
        (x[row, : lengths[row]], np.arange(lengths[row]), y[row, : lengths[row]]) for row in rows
    ] or [(np.array([0]), np.array([0]), np.array([IGNORED]))]
    return [np.concatenate(parts, dtype=np.int64)[None] for parts in zip(*samples, strict=True)]
