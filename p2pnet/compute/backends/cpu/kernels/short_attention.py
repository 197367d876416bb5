"""Causal attention with RoPE over a pack of short samples, and its gradients.

Such samples would need hundreds of tiny matrix products, and copies of the keys that they share.
Here each query reads its keys where they are, one at a time. That suits samples whose keys stay in
the cache. The backward pass recomputes the scores.

Arrays are contiguous float32 [tokens, heads, values]. A thread takes whole KV heads, so each
gradient is summed in the order of the tokens.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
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
from p2pnet.compute.backends.cpu.kernels.elementwise import LANES, exp
from p2pnet.compute.backends.cpu.kernels.launch import Plan
from p2pnet.hops.tensors import Array

SHORT_SAMPLE_TOKENS = 256  # the longest; their keys and values still fit into the cache
_LOWEST = -3e38
_FIELDS = 3  # of a token in `Pack.table`


@dataclass(frozen=True, slots=True)
class Pack:
    """Which keys each token of a pack sees.

    Attributes:
        table: the number of tokens; for each one its position, and the begin and end of its keys
            in this table; then the keys of all samples, as tokens of the pack.
        longest: the tokens of the longest sample.
        scores: of one head.
    """

    table: Array
    longest: int
    scores: int

    @classmethod
    def of(cls, lengths: Sequence[int], skipped: Sequence[int], tokens: Array, window: int) -> Pack:
        """Raises ValueError if a sample is too long.

        Args:
            skipped: by sample, how many of its first tokens belong to an earlier one.
            tokens: those of all samples, one sample after another.
        """
        if max(lengths) > SHORT_SAMPLE_TOKENS:
            raise ValueError(f"a sample has more than {SHORT_SAMPLE_TOKENS} tokens")
        own = [np.arange(skip, length) for skip, length in zip(skipped, lengths, strict=True)]
        positions = np.concatenate(own)
        starts = 1 + _FIELDS * len(positions) + np.cumsum([0, *lengths[:-1]])
        ends = np.repeat(starts, [*map(len, own)]) + positions + 1
        counts = np.minimum(positions + 1, window or SHORT_SAMPLE_TOKENS)
        fields = np.stack([positions, ends - counts, ends], 1).ravel()
        table = np.concatenate([[len(positions)], fields, tokens], dtype=np.int64)
        return cls(table, max(lengths), int(counts.sum()))


def rotation_plan(x: Array, pack: Pack, cos: Array, sin: Array, sign: int) -> Plan:
    """Applies RoPE in place, or with a `sign` of -1 its transpose.

    The cosines and sines are [positions, 1, pairs].
    """
    _check(pack, [x])
    if len(cos) < pack.longest or 2 * cos.shape[-1] > x.shape[2]:
        raise ValueError("RoPE's angles do not fit the pack")
    kernel = compiled(_rotate, x.shape[2], cos.shape[-1], sign)
    return Plan(((kernel, (x, cos, sin, pack.table, x.shape[1])),), x.size)


def attention_plan(found: Array, query: Array, key: Array, value: Array, pack: Pack) -> Plan:
    """Writes the output for each query."""
    _check(pack, [found, query], [key, value])
    kernel = compiled(_attend, _Heads.of(query, key))
    work = 2 * pack.scores * query[0].size
    return Plan(((kernel, (found, query, key, value, pack.table)),), work)


def gradients_plan(
    gradient: Array, for_both: Array, query: Array, key: Array, value: Array, pack: Pack
) -> Plan:
    """Replaces `gradient`, that of the output, by that of the queries.

    Those of the keys and values are added to the two halves of `for_both`.
    """
    _check(pack, [gradient, query], [key, value, *for_both])
    if len(for_both) != 2 or not for_both.flags.c_contiguous:
        raise ValueError("the gradients of keys and values must be one array")
    given = gradient, for_both, query, key, value, pack.table
    kernel = compiled(_attend_backward, _Heads.of(query, key))
    return Plan(((kernel, given),), 5 * pack.scores * query[0].size)


def _check(pack: Pack, *groups: Sequence[Array]) -> None:
    """Each group has arrays of one shape."""
    for arrays in groups:
        shape = pack.table[0], arrays[0].shape[1], groups[0][0].shape[2]
        for array in arrays:
            if array.shape != shape or array.dtype != np.float32 or not array.flags.c_contiguous:
                raise ValueError(f"{array.shape} is not contiguous float32 {shape}")


@dataclass(frozen=True, slots=True)
class _Heads:
    """The number of KV heads, of query heads for each, and of a head's values."""

    keys: int
    group: int
    size: int

    @classmethod
    def of(cls, query: Array, key: Array) -> _Heads:
        if query.shape[1] % key.shape[1]:
            raise ValueError("each KV head must have equally many query heads")
        return cls(key.shape[1], query.shape[1] // key.shape[1], key.shape[2])


def _rotate(code: Code, size: int, pairs: int, sign: int) -> None:
    (x, cosines, sines, table), (heads,) = code.arrays(F32, F32, F32, I64), code.arguments(1)
    for token in code.share(table.load()):
        position = (table + (token * _FIELDS + 1)).load()
        cos, sin = ((angles + position * pairs).load(pairs) for angles in (cosines, sines))
        sin *= sign
        for at in code.range(token * heads * size, (token + 1) * heads * size, size):
            first, second = (x + at).load(pairs), (x + (at + pairs)).load(pairs)
            (x + at).store(first * cos - second * sin)
            (x + (at + pairs)).store(second * cos + first * sin)


class _Query:
    """One head of one token, with the keys that it sees.

    Attributes:
        place: its offset among the queries.
    """

    def __init__(self, heads: _Heads, table: Memory, token: Value, head: Value) -> None:
        self._code, self._heads, self._kv_head = table.code, heads, head // heads.group
        begin, end = ((table + (token * _FIELDS + field)).load() for field in (2, 3))
        self._tokens, self._count = table + begin, end - begin
        self.place = (token * (heads.keys * heads.group) + head) * heads.size

    def each_key(self) -> Iterator[tuple[Value, Value]]:
        """Loops over its keys, yielding each one's number and its offset among the keys."""
        for number in self._code.range(0, self._count):
            token = (self._tokens + number).load()
            yield number, (token * self._heads.keys + self._kv_head) * self._heads.size

    def vectors(self) -> Iterator[tuple[Value, Value]]:
        """Loops over vectors with a number for each key, yielding the offset and a mask."""
        for at in self._code.range(0, self._count, LANES):
            yield at, self._code.below(self._count - at, LANES)

    def dot_products(self, vector: Value, matrix: Memory) -> Memory:
        """The product of a vector with each of its keys, or values."""
        found = self._code.room(F32, SHORT_SAMPLE_TOKENS)
        for number, at in self.each_key():
            (found + number).store((vector * (matrix + at).load(vector.lanes)).total())
        return found

    def softmax(self, scores: Memory) -> Memory:
        """Replaces scores by their softmax."""
        largest, total = (
            Variable(self._code.value(first, F32).spread(LANES)) for first in (_LOWEST, 0)
        )
        for at, seen in self.vectors():
            largest.set((scores + at).load(LANES).where(seen, _LOWEST).at_least(largest.get()))
        top = largest.get().folded(Value.at_least)
        for at, seen in self.vectors():
            shares = exp((scores + at).load(LANES) - top).where(seen, 0)
            (scores + at).store(shares)
            total.set(total.get() + shares)
        factor = self._code.value(1, F32) / total.get().total()
        for at, _ in self.vectors():
            (scores + at).store((scores + at).load(LANES) * factor)
        return scores


def _queries(code: Code, heads: _Heads, table: Memory) -> Iterator[_Query]:
    for kv_head in code.share(code.value(heads.keys)):
        for token in code.range(0, table.load()):
            for head in code.range(kv_head * heads.group, (kv_head + 1) * heads.group):
                yield _Query(heads, table, token, head)


def _attend(code: Code, heads: _Heads) -> None:
    found, queries, keys, values, table = code.arrays(*[F32] * 4, I64)
    size = heads.size
    for query in _queries(code, heads, table):
        scaled = (queries + query.place).load(size) * size**-0.5
        shares = query.softmax(query.dot_products(scaled, keys))
        total = Variable(code.value(0, F32).spread(size))
        for number, at in query.each_key():
            total.set((values + at).load(size).fma((shares + number).load(), total.get()))
        (found + query.place).store(total.get())


def _attend_backward(code: Code, heads: _Heads) -> None:
    gradients, for_keys, queries, keys, values, table = code.arrays(*[F32] * 5, I64)
    size = heads.size
    for_values = for_keys + table.load() * (heads.keys * size)
    for query in _queries(code, heads, table):
        scaled = (queries + query.place).load(size) * size**-0.5
        gradient = (gradients + query.place).load(size)
        shares = query.softmax(query.dot_products(scaled, keys))
        for_shares = query.dot_products(gradient, values)
        sums = Variable(code.value(0, F32).spread(LANES))
        for at, seen in query.vectors():
            products = (shares + at).load(LANES) * (for_shares + at).load(LANES)
            sums.set(sums.get() + products.where(seen, 0))
        mean, total = sums.get().total(), Variable(code.value(0, F32).spread(size))
        for number, at in query.each_key():
            share = (shares + number).load()
            for_score = share * ((for_shares + number).load() - mean)
            total.set((keys + at).load(size).fma(for_score, total.get()))
            (for_keys + at).store(scaled.fma(for_score, (for_keys + at).load(size)))
            (for_values + at).store(gradient.fma(share, (for_values + at).load(size)))
        (gradients + query.place).store(total.get() * size**-0.5)
