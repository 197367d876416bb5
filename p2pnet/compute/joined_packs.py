"""Joins a step's packs into the larger ones that a GPU needs, in padded shapes. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph, per_graph
from p2pnet.graph.packed import POSITIONS
from p2pnet.graph.settings import TARGET
from p2pnet.hops.tensors import Array

ALIGNMENT = 64  # of the number of tokens, for the matrix units
# With less work, launching a pass's kernels takes a fast card longer than computing them.
SHORT_FLOPS = 2e13


class Samples(NamedTuple):
    """The complete samples of a pack, each array with one value per token."""

    tokens: Array
    positions: Array
    targets: Array

    @classmethod
    def of(cls, graph: CompiledGraph, pack: Mapping[str, Array]) -> Samples:
        """Repeats a pack's shared prefixes, without their targets."""
        tokens, positions, targets = (pack[name][0] for name in (*graph.inputs, POSITIONS, TARGET))
        _, _, every = complete_samples(positions)
        is_first = np.diff(np.maximum.accumulate(every), prepend=-1) > 0
        return cls(tokens[every], positions[every], np.where(is_first, targets[every], IGNORED))

    @property
    def target_count(self) -> int:
        return int((self.targets != IGNORED).sum())


def complete_samples(positions: Array) -> tuple[list[int], list[int], Array]:
    """Reads a pack in which a sample that starts at position n shares n tokens with the last.

    Returns the samples' lengths, how many tokens each shares, and all their tokens as places in the
    pack. Raises ValueError if the last sample has fewer.
    """
    samples, shared = [np.arange(0)], []
    for own in np.split(np.arange(len(positions)), np.flatnonzero(np.diff(positions) != 1) + 1):
        if not 0 <= (start := int(positions[own[0]])) <= len(samples[-1]):
            raise ValueError("a sample shares more tokens than the last one has")
        shared.append(start)
        samples.append(np.concatenate([samples[-1][:start], own]))
    return [*map(len, samples[1:])], shared, np.concatenate(samples)


def groups_of(packs: Sequence[Samples], tokens_max: int) -> Iterator[range]:
    """Divides packs, in order, into groups of at most so many tokens, or of one pack."""
    begin = tokens = 0
    for index, pack in enumerate(packs):
        if tokens and tokens + len(pack.tokens) > tokens_max:
            yield range(begin, index)
            begin, tokens = index, 0
        tokens += len(pack.tokens)
    if packs:
        yield range(begin, len(packs))


class Shape(NamedTuple):
    """The padded sizes of a pass. Short passes have few different ones, which can be captured."""

    tokens: int
    targets: int
    samples: int
    longest: int

    @property
    def sections(self) -> list[int]:
        """The sizes of the arrays in `JoinedPack.values`."""
        return [*[self.tokens] * 3, *[self.targets] * 2, self.samples + 1]


@dataclass(frozen=True, slots=True)
class JoinedPack:
    """The input of one pass. Padding adds samples without targets.

    Attributes:
        values: int64, so that one copy uploads all of these: the tokens, their positions, and the
            numbers of their targets (`shape.targets`: none); the targets, and their tokens'
            places; each sample's first token, and then the end.
        lengths: of the samples.
    """

    shape: Shape
    values: Array
    lengths: list[int]
    is_short: bool

    @classmethod
    def of(cls, graph: CompiledGraph, packs: Sequence[Samples]) -> JoinedPack:
        """Joins packs that have at least one target."""
        tokens, positions, targets = map(np.concatenate, zip(*packs, strict=True))
        places = np.flatnonzero(targets != IGNORED)
        # The gradient of a trainable head would count padded targets.
        is_short = len(tokens) * _flops(graph) < SHORT_FLOPS and graph.is_frozen(
            graph.home(graph.head)
        )
        step = max(ALIGNMENT, _power_of_two(len(tokens)) // 16 if is_short else 0)
        size, longest = _rounded_up(len(tokens), step), int(positions.max()) + 1
        positions = np.concatenate([positions, np.arange(size - len(tokens)) % longest])
        starts = np.append(np.flatnonzero(positions == 0), size)
        shape = Shape(size, len(places), len(starts) - 1, longest)
        if is_short:
            targets_max = min(size, _rounded_up(len(places), size // 4))
            samples_max = _power_of_two(shape.samples + 1)
            shape = Shape(size, targets_max, samples_max, max(ALIGNMENT, _power_of_two(longest)))
        numbers = np.full(size, shape.targets)
        numbers[places] = np.arange(len(places))
        arrays = tokens, positions, numbers, targets[places], places, starts
        padded = [
            np.pad(array, (0, length - len(array)), "edge")
            for array, length in zip(arrays, shape.sections, strict=True)
        ]
        values = np.concatenate(padded, dtype=np.int64)
        return cls(shape, values, np.diff(starts).tolist(), is_short)


@per_graph
def _flops(graph: CompiledGraph) -> float:
    """Of a token's forward and backward pass through frozen weights."""
    return 2 * sum(node.flops_forward for node in graph.nodes) / graph.part_tokens


def _rounded_up(count: int, step: int) -> int:
    return -(-count // step) * step


def _power_of_two(count: int) -> int:
    """The least that is at least `count`."""
    return 1 << (count - 1).bit_length()
