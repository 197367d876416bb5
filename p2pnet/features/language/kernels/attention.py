"""Kernels for the causal attention of a sequence's next tokens to all that it has.

Keys are taken in blocks that begin at fixed positions, with a running maximum and sum (Dao et al.,
"FlashAttention", NeurIPS 2022). Keys that a query does not see add exact zeros.

A sequence keeps values as [heads, room, size], and keys as [heads, room / BLOCK, size, BLOCK].
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pnet.features.language.kernels.codegen import (
    F32,
    I64,
    Code,
    Memory,
    Value,
    Variable,
    compiled,
)
from p2pnet.features.language.kernels.elementwise import exp, sigmoid
from p2pnet.features.language.kernels.launch import Plan, with_columns
from p2pnet.graph.catalogue.sequences import BLOCK
from p2pnet.hops.tensors import Array

SIZE_MAX = 512  # of a head, which is computed in registers
KEPT = 5  # numbers that say where a sequence is, see `Attention.plan`
_QUERIES = 6  # that are computed at once
_SEEN = 256  # keys, as which those of a query count for `Plan.work`
_LOWEST = -3e38


@dataclass(frozen=True, slots=True)
class Heads:
    """The form of an attention. A token's input has the queries, then the keys, then the values.

    Attributes:
        queries, keys: how many heads there are of each, of `size` values.
        window: how many tokens each one sees at most; 0: all.
        turned: how many values of a query or key its position turns.
        eps: of the norms of queries and keys; None: there are none.
        gated: after each query come numbers that say how much of its output counts.
    """

    queries: int
    keys: int
    size: int
    window: int = 0
    turned: int = 0
    eps: float | None = None
    gated: bool = False

    @property
    def inputs(self) -> int:
        return (self.queries * (1 + self.gated) + 2 * self.keys) * self.size


class Attention:
    """Adds the next tokens' keys and values to those of their sequences, and attends to all.

    Args:
        norms: the weights for queries and for keys, if there is an `eps`.
        sinks: for each head the score of attending to nothing.
    """

    def __init__(self, heads: Heads, norms: Sequence[Array] = (), sinks: Array | None = None):
        self.heads, self._norms = heads, np.array(norms, np.float32)
        self._sinks = np.full(heads.queries, _LOWEST if sinks is None else sinks, np.float32)
        self._kernels = compiled(_keep, heads), compiled(_attend, heads)

    def shape_for(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """See `Operation`; of [sequences, tokens, inputs]."""
        if len(shape) != 3:
            raise ValueError(f"{shape} are no tokens of sequences")
        return with_columns(shape, self.heads.inputs, self.heads.queries * self.heads.size)

    def plan(self, found: Array, x: Array, kept: Array) -> Plan:
        """See `Operation`.

        `kept`: int64 [sequences, KEPT], filled before each run: the addresses of keys and values,
        their room, the first token's position, and the address of float32 [tokens, turned]: the
        cosines of each token's angles, then the sines.
        """
        keep, attend = self._kernels
        tasks = (
            (keep, (x, self._norms, kept, *x.shape[:2])),
            (attend, (found, x, self._sinks, kept, *x.shape[:2])),
        )
        return Plan(tasks, 2 * found.size * _SEEN, found.nbytes)


class _Head:
    """The keys and values that a head has of a sequence."""

    def __init__(self, code: Code, heads: Heads, kept: Memory, sequence: Value, head: Value):
        keys, values, room, self.begin, turns = (
            (kept + (sequence * KEPT + it)).load() for it in range(KEPT)
        )
        before = head * room * heads.size
        self.keys, self.values = (code.memory(it, F32) + before for it in (keys, values))
        self.turns = code.memory(turns, F32)


def _keep(code: Code, heads: Heads) -> None:
    """Puts keys and values where they are kept, and queries into `scratch`."""
    (x, norms, kept), (sequences, tokens) = code.arrays(F32, F32, I64), code.arguments(2)
    size, shared = heads.size, heads.queries // heads.keys
    for item in code.share(sequences * heads.keys * tokens):
        sequence, head = item // tokens // heads.keys, item // tokens % heads.keys
        own, token = _Head(code, heads, kept, sequence, head), item % tokens
        row, at = sequence * tokens + token, own.begin + token
        given, turns = x + row * heads.inputs, own.turns + token * heads.turned
        for query in code.range(head * shared, (head + 1) * shared):
            found = _turned(heads, given + query * (size * (1 + heads.gated)), norms, turns)
            (code.scratch.of(F32) + (row * heads.queries + query) * size).store(found * size**-0.5)
        given += head * size + (heads.inputs - 2 * heads.keys * size)
        (own.values + at * size).store((given + heads.keys * size).load(size))
        key, column = code.room(F32, size), own.keys + (at // BLOCK * BLOCK * size + at % BLOCK)
        key.store(_turned(heads, given, norms + size, turns))
        for place in code.range(0, size):
            (column + place * BLOCK).store((key + place).load())


def _turned(heads: Heads, given: Memory, norm: Memory, turns: Memory) -> Value:
    """A query or a key after its norm, at its position."""
    x, size, half = given.load(heads.size), heads.size, heads.turned // 2
    if heads.eps is not None:
        x = x / ((x * x).total() / size + heads.eps).sqrt() * norm.load(size)
    if not half:
        return x
    cos, sin = turns.load(half), (turns + half).load(half)
    first, second = x.picked(range(half)), x.picked(range(half, 2 * half))
    turned = (first * cos - second * sin).beside(second * cos + first * sin)
    both = turned.picked(range(size)).beside(x)
    return both.picked([*range(2 * half), *range(size + 2 * half, 2 * size)])


def _attend(code: Code, heads: Heads) -> None:
    """Parts take turns, as later tokens have more to see."""
    found, x, sinks, kept = code.arrays(F32, F32, F32, I64)
    sequences, tokens = code.arguments(2)
    size, shared = heads.size, heads.queries // heads.keys
    runs = (tokens + (_QUERIES - 1)) // _QUERIES
    sizes = sorted({_QUERIES, shared % _QUERIES or 1, 1}, reverse=True)
    for item in code.range(code.part, sequences * heads.keys * runs, code.parts):
        sequence, head = item // runs // heads.keys, item // runs % heads.keys
        own, begin = _Head(code, heads, kept, sequence, head), item % runs * _QUERIES
        end = (begin + _QUERIES).at_most(tokens)
        for first, count in code.blocks(begin * shared, end * shared, sizes):
            queries = []
            for number in (first + it for it in range(count)):
                token, asking = number // shared, head * shared + number % shared
                row, sink = sequence * tokens + token, (sinks + asking).load()
                queries.append(_Query(code, heads, row, asking, own.begin + token, sink))
            _read(code, size, own, queries)
            for query in queries:
                output = query.sums.load(size) / query.total.get()
                if heads.gated:
                    output *= sigmoid((x + query.gate).load(size))
                (found + query.place).store(output)


class _Query:
    """What a query has found so far; its sink is the first key that it sees, of value 0.

    Attributes:
        place, gate: where it is among all queries and outputs, and its gate among the inputs.
        begin, end: the positions that it sees.
        largest: of its scores, to which `total` and `sums` are relative.
        total, sums: of the keys' shares, and of their values times these.
        shares: those of a block.
    """

    def __init__(
        self, code: Code, heads: Heads, row: Value, head: Value, position: Value, sink: Value
    ) -> None:
        self._size, self.end = heads.size, position + 1
        self.place = (row * heads.queries + head) * heads.size
        self.gate = row * heads.inputs + (head * 2 + 1) * heads.size
        self.begin = (self.end - heads.window).at_least(0) if heads.window else code.value(0)
        self.largest, self.total = Variable(sink), Variable(code.value(1, F32))
        self.sums, self.shares = code.room(F32, heads.size), code.room(F32, BLOCK)
        self.sums.store(code.value(0, F32).spread(heads.size))

    def weigh(self, code: Code, block: Value) -> None:
        """Makes `shares` of the scores that are there."""
        seen = code.below(self.end - block, BLOCK) ^ code.below(self.begin - block, BLOCK)
        scores, before = self.shares.load(BLOCK).where(seen, _LOWEST), self.largest.get()
        largest = scores.folded(Value.at_least).at_least(before)
        shares, left = exp(scores - largest).where(seen, 0), exp(before - largest)
        self.largest.set(largest)
        self.total.set(self.total.get().fma(left, shares.total()))
        self.sums.store(self.sums.load(self._size) * left)
        self.shares.store(shares)


def _read(code: Code, size: int, own: _Head, queries: Sequence[_Query]) -> None:
    """Queries in the order of their positions read all blocks that one of them sees."""
    begin, end = queries[0].begin, queries[-1].end
    given = [code.scratch.of(F32) + it.place for it in queries]
    shares, sums = [it.shares for it in queries], [it.sums for it in queries]
    for block in code.range(begin - begin % BLOCK, end, BLOCK):
        for it in shares:
            it.store(code.value(0, F32).spread(BLOCK))
        _add_products(code, shares, given, own.keys + block * size, BLOCK, 0, size)
        for query in queries:
            query.weigh(code, block)
        known = (begin - block).at_least(0), (end - block).at_most(BLOCK)
        _add_products(code, sums, shares, own.values + block * size, size, *known)


def _add_products(
    code: Code,
    sums: Sequence[Memory],
    factors: Sequence[Memory],
    matrix: Memory,
    columns: int,
    begin: Value | int,
    end: Value | int,
) -> None:
    """Adds to each of `sums` these rows of a matrix, times its factors for them."""
    shards = math.gcd(columns, 64 if code.cpu.shards == 16 or len(sums) == 1 else 16)
    for first in code.range(0, columns, shards):
        each = [Variable((it + first).load(shards)) for it in sums]
        for row in code.range(begin, end):
            values = (matrix + (row * columns + first)).load(shards)
            for total, own in zip(each, factors, strict=True):
                total.set(values.fma((own + row).load(), total.get()))
        for place, total in zip(sums, each, strict=True):
            (place + first).store(total.get())
