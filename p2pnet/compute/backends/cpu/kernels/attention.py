"""Kernels for the causal attention of a sequence's next tokens over its KV cache.

Keys are processed in blocks at fixed positions, with an online softmax (Dao et al.,
"FlashAttention", NeurIPS 2022). Masked keys contribute exact zeros.

Values are cached as [heads, capacity, size], and keys as [heads, capacity / BLOCK, size, BLOCK].
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pnet.compute.backends.cpu.kernels.codegen import (
    F32,
    I64,
    Code,
    Memory,
    Value,
    Variable,
    compiled,
)
from p2pnet.compute.backends.cpu.kernels.elementwise import exp, sigmoid
from p2pnet.compute.backends.cpu.kernels.launch import Plan, with_columns
from p2pnet.graph.catalogue.sequences import BLOCK
from p2pnet.hops.tensors import Array

CACHE_FIELDS = 6  # the integers that describe a sequence's cache, see `Attention.plan`
_QUERIES = 6  # computed at once
_KEYS_ASSUMED = 256  # the keys per query that `Plan.work` assumes
_LOWEST = -3e38


@dataclass(frozen=True, slots=True)
class Heads:
    """An attention's shape. A token's input is its queries, keys and values, concatenated.

    Attributes:
        queries, keys: the numbers of query and KV heads, each of `size` values.
        window: the sliding window in tokens; 0: none.
        turned: the number of a head's values that RoPE rotates.
        eps: the epsilon of the QK norms; None: there are none.
        gated: each query is followed by a gate for its output.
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
    """Appends the next tokens' keys and values to their KV caches, and computes attention.

    Args:
        norms: the weights of the query and key norms, if there is an `eps`.
        sinks: each head's attention sink logit.
    """

    def __init__(self, heads: Heads, norms: Sequence[Array] = (), sinks: Array | None = None):
        self.heads, self._norms = heads, np.array(norms, np.float32)
        self._sinks = np.full(heads.queries, _LOWEST if sinks is None else sinks, np.float32)
        self._kernels = compiled(_append, heads), compiled(_attend, heads)

    def shape_for(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Like `Operation.shape_for`, for an input [sequences, tokens, inputs]."""
        if len(shape) != 3:
            raise ValueError(f"{shape} is not [sequences, tokens, inputs]")
        return with_columns(shape, self.heads.inputs, self.heads.queries * self.heads.size)

    def plan(self, found: Array, x: Array, kept: Array) -> Plan:
        """Like `Operation.plan`.

        `kept` is int64 [sequences, CACHE_FIELDS], set for each run to the addresses of the keys and
        values, their capacity, the first token's position, the number of tokens, and the address of
        the RoPE table: float32 [tokens, turned], each token's cosines followed by its sines.
        """
        if kept.shape != (len(x), CACHE_FIELDS):
            raise ValueError(f"{kept.shape} does not describe the caches of {len(x)} sequences")
        keep, attend = self._kernels
        tasks = (
            (keep, (x, self._norms, kept, *x.shape[:2])),
            (attend, (found, x, self._sinks, kept, *x.shape[:2])),
        )
        return Plan(tasks, 2 * found.size * _KEYS_ASSUMED, found.nbytes)

    def by_token(self, kept: Array) -> Array:
        """Converts `kept` for a pack: an input [tokens, 1, inputs] of sequences of any lengths.

        Every `_QUERIES`th token of a sequence attends for those up to the next one as well.
        """
        counts = kept[:, 4]
        found = kept.repeat(counts, axis=0)
        offsets = np.arange(len(found)) - (counts.cumsum() - counts).repeat(counts)
        found[:, 3] += offsets
        found[:, 4] = np.where(offsets % _QUERIES, 0, found[:, 4] - offsets)
        found[:, 5] += offsets * (4 * self.heads.turned)
        return found


class _Head:
    """One head's part of a sequence's KV cache."""

    def __init__(self, code: Code, heads: Heads, kept: Memory, sequence: Value, head: Value):
        keys, values, room, self.begin, self.tokens, turns = (
            (kept + (sequence * CACHE_FIELDS + field)).load() for field in range(CACHE_FIELDS)
        )
        before = head * room * heads.size
        self.keys, self.values = (code.memory(address, F32) + before for address in (keys, values))
        self.turns = code.memory(turns, F32)


def _append(code: Code, heads: Heads) -> None:
    """Writes keys and values to the KV cache, and queries to `scratch`."""
    (x, norms, kept), (sequences, tokens) = code.arrays(F32, F32, I64), code.arguments(2)
    size, shared = heads.size, heads.queries // heads.keys
    for item in code.share(sequences * heads.keys * tokens):
        sequence, head = item // tokens // heads.keys, item // tokens % heads.keys
        own, token = _Head(code, heads, kept, sequence, head), item % tokens
        row, at = sequence * tokens + token, own.begin + token
        given, turns = x + row * heads.inputs, own.turns + token * heads.turned
        for query in code.range(head * shared, (head + 1) * shared):
            found = _normalize_and_rotate(
                heads, given + query * (size * (1 + heads.gated)), norms, turns
            )
            (code.scratch.of(F32) + (row * heads.queries + query) * size).store(found * size**-0.5)
        given += head * size + (heads.inputs - 2 * heads.keys * size)
        (own.values + at * size).store((given + heads.keys * size).load(size))
        key, column = code.room(F32, size), own.keys + (at // BLOCK * BLOCK * size + at % BLOCK)
        key.store(_normalize_and_rotate(heads, given, norms + size, turns))
        for place in code.range(0, size):
            (column + place * BLOCK).store((key + place).load())


def _normalize_and_rotate(heads: Heads, given: Memory, norm: Memory, turns: Memory) -> Value:
    """A query or key after its norm and RoPE."""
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
    """Work items are dealt round-robin, as later tokens attend to more keys."""
    found, x, sinks, kept = code.arrays(F32, F32, F32, I64)
    sequences, tokens = code.arguments(2)
    size, shared = heads.size, heads.queries // heads.keys
    runs = (tokens + (_QUERIES - 1)) // _QUERIES
    sizes = sorted({_QUERIES, shared % _QUERIES or 1, 1}, reverse=True)
    for item in code.range(code.part, sequences * heads.keys * runs, code.parts):
        sequence, head = item // runs // heads.keys, item // runs % heads.keys
        own, begin = _Head(code, heads, kept, sequence, head), item % runs * _QUERIES
        end = (begin + _QUERIES).at_most(own.tokens)
        for first, count in code.blocks(begin * shared, end * shared, sizes):
            queries = []
            for number in (first + offset for offset in range(count)):
                token, query_head = number // shared, head * shared + number % shared
                row, sink = sequence * tokens + token, (sinks + query_head).load()
                queries.append(_Query(code, heads, row, query_head, own.begin + token, sink))
            _attend_blocks(code, size, own, queries)
            for query in queries:
                output = query.sums.load(size) / query.total.get()
                if heads.gated:
                    output *= sigmoid((x + query.gate).load(size))
                (found + query.place).store(output)


class _Query:
    """A query's online softmax state. Its sink acts as a first key with value 0.

    Attributes:
        place, gate: its offset among the queries and outputs, and its gate's among the inputs.
        begin, end: the positions that it attends to.
        largest: the running maximum score, to which `total` and `sums` are relative.
        total, sums: the running sums of the weights, and of the weighted values.
        shares: the current block's weights.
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
        """Turns a block's scores in `shares` into weights, and rescales the running sums."""
        seen = code.below(self.end - block, BLOCK) ^ code.below(self.begin - block, BLOCK)
        scores, before = self.shares.load(BLOCK).where(seen, _LOWEST), self.largest.get()
        largest = scores.folded(Value.at_least).at_least(before)
        shares, left = exp(scores - largest).where(seen, 0), exp(before - largest)
        self.largest.set(largest)
        self.total.set(self.total.get().fma(left, shares.total()))
        self.sums.store(self.sums.load(self._size) * left)
        self.shares.store(shares)


def _attend_blocks(code: Code, size: int, own: _Head, queries: Sequence[_Query]) -> None:
    """Runs queries, sorted by position, over all blocks that any of them attends to."""
    begin, end = queries[0].begin, queries[-1].end
    given = [code.scratch.of(F32) + query.place for query in queries]
    shares, sums = [query.shares for query in queries], [query.sums for query in queries]
    for block in code.range(begin - begin % BLOCK, end, BLOCK):
        for scores in shares:
            scores.store(code.value(0, F32).spread(BLOCK))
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
    """Adds to each of `sums` the matrix's rows `begin` to `end`, weighted by its `factors`."""
    lanes = math.gcd(columns, 64 if code.cpu.lanes == 16 or len(sums) == 1 else 16)
    for first in code.range(0, columns, lanes):
        each = [Variable((memory + first).load(lanes)) for memory in sums]
        for row in code.range(begin, end):
            values = (matrix + (row * columns + first)).load(lanes)
            for total, own in zip(each, factors, strict=True):
                total.set(values.fma((own + row).load(), total.get()))
        for place, total in zip(sums, each, strict=True):
            (place + first).store(total.get())
