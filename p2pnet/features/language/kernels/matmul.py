"""Kernels that multiply rows with a matrix of weights.

A token reads every weight once, so it takes as long as the memory does. Packed weights are thus
laid out in the order in which they are read: tiles of a vector's outputs, group after group of 32
columns. Each lane adds up one output from the first group to the last, and several rows are
multiplied with a weight while it is in a register.

Within a group products are of integers, which CPUs multiply two to four times as fast as floats,
and add exactly. For that a row's group is scaled and rounded to 16 bits; for int4 to 8, as in
llama.cpp. Weights of bfloat16 become 16-bit integers, too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from p2pnet.features.language.kernels import dot_products
from p2pnet.features.language.kernels.codegen import (
    F16,
    F32,
    I8,
    I16,
    I32,
    Code,
    Memory,
    Value,
    Variable,
    compiled,
    this_cpu,
)
from p2pnet.features.language.kernels.elementwise import ROUNDING, SHARDS
from p2pnet.features.language.kernels.launch import Operation, Plan, aligned, floats, with_columns
from p2pnet.hops.tensors import Array
from p2pnet.vnode.quantization import BFLOAT16, GROUP, INT4, INT8, SCALES

_BITS = {BFLOAT16: 16, INT8: 8, INT4: 4}
_TOGETHER = 96  # rows that pass a tile while the processor's cache has it; whole blocks
_AHEAD = 4096  # bytes that are asked for before they are needed
_LAID_OUT = 1024  # outputs at a time, which need memory twice
_LEAST = 1e-20  # scale; smaller values have no squares in float32
# The Euclidean lengths of a group in 16 bits. Their product bounds a sum, and is below 2 ** 31.
_WEIGHTS_MAX, _ROW_MAX = 32767, 65000
# A rounded group has its scale, its sum times that, what its products begin with, then its values.
_SCALE, _TOTAL, _FIRST, _VALUES = 0, 4, 8, 16


@dataclass(frozen=True, slots=True)
class _Form:
    """How a matrix is laid out and multiplied.

    A tile has the factors and the biases of its outputs, then for each group `bits` words (see
    `dots`); for int4 also their scales as float16, and with `lows` their lowest values.

    Attributes:
        bits: of a weight. Fewer than 16 are unsigned, and the middle of their range stands for 0.
        row_bits: to which a row's values are rounded.
        lanes: the outputs of a tile, see `Cpu`.
        lows: instead of that middle, each group has a lowest value of its own.
    """

    bits: int
    row_bits: int
    shards: int
    lows: bool

    @property
    def blocks(self) -> tuple[int, ...]:
        """How many rows are multiplied at once: as many as the registers have sums for."""
        return tuple(range(self.shards // 2, 0, -1))

    @property
    def group_bytes(self) -> int:
        """In a tile."""
        return self.shards * (4 * self.bits + 2 * (self.bits == 4) + 2 * self.lows)

    @property
    def row_bytes(self) -> int:
        """Of a row's group, once it is rounded."""
        return _VALUES + GROUP * self.row_bits // 8

    def rounded(self, code: Code, row: Value, group: Value | int, groups: Value) -> Memory:
        """Where a row's group is: beside those of the other rows of its block."""
        block = self.blocks[0]
        place = (row // block * groups + group) * block + row % block
        return code.scratch + place * self.row_bytes


class Product(Operation):
    """Multiplies with a packed matrix, of which it keeps a copy, and adds a bias.

    `scores`: large outputs that differ little, for which rows have 16 bits in any case.
    """

    def __init__(
        self, parts: Mapping[str, Array], bias: Array | None = None, *, scores: bool = False
    ) -> None:
        kind = next(it for it in _BITS if it in parts)
        values, scales = parts[kind], parts.get(SCALES, np.empty(0))
        self._outputs, self._columns = len(values), values[0].nbytes * 8 // _BITS[kind]
        self._groups = -(-self._columns // GROUP)
        lows = kind == INT4 and bool((scales[..., 1] != np.float32(-8) * scales[..., 0]).any())
        row_bits = 8 if kind == INT4 and not scores else 16
        self._form = _Form(_BITS[kind], row_bits, this_cpu().shards, lows)
        self._tiles = _tiled(self._form, values, scales, bias, self._groups)
        self._kernels = compiled(_round_rows, self._form), compiled(_multiply, self._form)

    def shape_for(self, *shapes: tuple[int, ...]) -> tuple[int, ...]:
        (shape,) = shapes
        return with_columns(shape, self._columns, self._outputs)

    def plan(self, found: Array, *inputs: Array) -> Plan:
        (round_rows, multiply), form = self._kernels, self._form
        rows = found.size // self._outputs
        tasks = (
            (round_rows, (*inputs, rows, self._groups, self._columns)),
            (multiply, (found, self._tiles, rows, self._groups, self._outputs)),
        )
        scratch_bytes = (rows + form.blocks[0]) * self._groups * form.row_bytes
        return Plan(tasks, found.size * self._columns, scratch_bytes)


def _as_integers(matrix: Array) -> tuple[Array, Array]:
    """A matrix of bfloat16 as int16, and a factor for each output."""
    found, factors = np.empty(matrix.shape, np.int16), np.empty(len(matrix), np.float32)
    given = found, factors, np.ascontiguousarray(matrix), *matrix.shape
    Plan(((compiled(_round_weights), given),), matrix.size)()
    return found, factors


def _round_weights(code: Code) -> None:
    """Factors are powers of 2, so only weights below 1/128 of the longest group can change."""
    (found, factors, matrix), (outputs, columns) = code.arrays(I16, F32, I16), code.arguments(2)

    def group(at: Value, only: Value | None) -> Value:
        return ((matrix + at).load(GROUP, only).to(I32) << 16).bits_as(F32)

    for output in code.share(outputs):
        first, longest = output * columns, Variable(code.value(0, I32))
        for at, only in code.across(columns, GROUP):  # as bits, of which NaN has the largest
            longest.set(longest.get().at_least(_length(group(first + at, only)).abs().bits_as(I32)))
        least = (longest.get().bits_as(F32) / _WEIGHTS_MAX).at_least(_LEAST).bits_as(I32)
        factor = ((least & 0x7F800000).bits_as(F32)) * 2  # or infinity
        (factors + output).store(factor)
        for at, only in code.across(columns, GROUP):
            nearest = group(first + at, only).fma(code.value(1, F32) / factor, ROUNDING)
            (found + (first + at)).store(nearest.bits_as(I32).to(I16), only)


def _length(values: Value) -> Value:
    return (values * values).total().sqrt()


def _tiled(form: _Form, values: Array, scales: Array, bias: Array | None, groups: int) -> Array:
    """See `_Form`."""
    count, shards = -(-len(values) // form.shards), form.shards
    tiles = aligned(count * (8 * shards + groups * form.group_bytes)).reshape(count, -1)
    bias = np.zeros(len(values), np.float32) if bias is None else bias
    for first in range(0, len(values), _LAID_OUT):
        some = slice(first, first + _LAID_OUT)
        weights, factors = (
            _as_integers(values[some]) if form.bits == 16 else (values[some], scales[some])
        )
        _lay_out(
            form, tiles[first // shards : some.stop // shards], weights, factors, bias[some], groups
        )
    return tiles


def _lay_out(
    form: _Form, tiles: Array, values: Array, scales: Array, bias: Array, groups: int
) -> None:
    """Outputs and columns are filled up with zeros."""
    count, shards = len(tiles), form.shards

    def filled(array: Array, columns: int) -> Array:
        flat = np.ascontiguousarray(array).reshape(len(array), -1)
        lacking = [(0, count * shards - len(flat)), (0, columns - flat.shape[1])]
        return np.pad(flat, lacking) if np.any(lacking) else flat

    def by_shard(array: Array) -> Array:
        return array.reshape(count, shards, groups, -1).transpose(0, 2, 3, 1)

    factors, biases = np.split(tiles[:, : 8 * shards].view(np.float32), 2, axis=1)
    factors[...] = 1 if form.bits == 4 else filled(scales, 1).reshape(count, -1)
    biases[...] = filled(bias, 1).reshape(count, -1)
    each = tiles[:, 8 * shards :].reshape(count, groups, -1)
    words, rest = np.split(each, [4 * shards * form.bits], axis=2)
    values = filled(values, 4 * groups * form.bits // values.itemsize).view(np.uint32)
    words.view(np.uint32).reshape(count, groups, -1, shards)[...] = by_shard(values)
    if form.bits == 8:
        words ^= 0x80
    if form.bits == 4:
        both = by_shard(filled(scales, 2 * groups))
        rest.view(np.float16).reshape(count, groups, -1, shards)[...] = both[:, :, : 1 + form.lows]


def _round_rows(code: Code, form: _Form) -> None:
    """Puts the rows into `scratch`, as `_multiply` reads them."""
    (x,), (rows, groups, columns) = code.arrays(F32), code.arguments(3)
    for row in code.share(rows):
        for at, only in code.across(columns, GROUP):
            values = (x + (row * columns + at)).load(GROUP, only)
            _round_group(form, values, form.rounded(code, row, at // GROUP, groups))


def _round_group(form: _Form, values: Value, place: Memory) -> None:
    largest = values.abs().bits_as(I32).folded(Value.at_least).bits_as(F32)  # or NaN
    if form.row_bits == 16:
        scale = (largest / 32767).at_least(_length(values) / _ROW_MAX).at_least(_LEAST)
    else:
        scale = (largest / 127).at_least(_LEAST)
    nearest = values.fma(values.code.value(1, F32) / scale, ROUNDING)
    whole = nearest.bits_as(I32).to(I16 if form.row_bits == 16 else I8)
    (place + _SCALE).of(F32).store(scale)
    if form.lows:
        (place + _TOTAL).of(F32).store(whole.to(I32).total().to(F32) * scale)
    elif form.bits < 16:
        (place + _FIRST).of(I32).store(whole.to(I32).total() * -(1 << form.bits - 1))
    in_word, apart = 32 // form.bits, form.row_bits // form.bits  # the order of `_words`
    order = sorted(range(GROUP), key=lambda column: (column // in_word, column % apart))
    (place + _VALUES).store(whole.picked(order))


def _multiply(code: Code, form: _Form) -> None:
    (found, tiles), (rows, groups, outputs) = code.arrays(F32, I8), code.arguments(3)
    shards = form.shards
    for tile, row, size in _blocks(code, (outputs + (shards - 1)) // shards, rows, form.blocks):
        own = tiles + tile * (groups * form.group_bytes + 8 * shards)
        sums = [Variable(code.value(0, F32).spread(shards)) for _ in range(size)]
        first = form.rounded(code, row, 0, groups)
        for group in code.range(0, groups):
            given = first + group * (form.blocks[0] * form.row_bytes)
            each = [given + it * form.row_bytes for it in range(size)]
            _add_group(code, form, sums, own + (group * form.group_bytes + 8 * shards), each)
        factors, biases = own.of(F32).load(shards), (own.of(F32) + shards).load(shards)
        only = code.below(outputs - tile * shards, shards)
        for number, total in enumerate(sums):
            place = found + ((row + number) * outputs + tile * shards)
            place.store(total.get().fma(factors, biases), only)


def _blocks(
    code: Code, tiles: Value, rows: Value, sizes: Sequence[int]
) -> Iterator[tuple[Value, Value, int]]:
    """Loops over this part's tiles, each with the first row and the size of all blocks."""
    for begin in code.range(0, rows, _TOGETHER):
        for tile in code.share(tiles):
            for row, size in code.blocks(begin, (begin + _TOGETHER).at_most(rows), sizes):
                yield tile, row, size


def _add_group(
    code: Code, form: _Form, sums: Sequence[Variable], weights: Memory, rows: Sequence[Memory]
) -> None:
    """Adds the products of a group of weights with that of each row to its sum."""
    shards, dot = (
        form.shards,
        dot_products.of_shorts if form.row_bits == 16 else dot_products.of_nibbles,
    )
    is_centred = form.bits < 16 and not form.lows
    first = [(it + _FIRST).of(I32).load() if is_centred else code.value(0, I32) for it in rows]
    given = [it + _VALUES for it in rows]
    wholes = dot([it.spread(shards) for it in first], _words(form, weights, len(rows)), given)
    scales = (weights + 4 * shards * form.bits).of(F16)
    for total, row, whole in zip(sums, rows, wholes, strict=True):
        scale = (row + _SCALE).of(F32).load()
        if form.bits == 4:
            scale *= scales.load(shards).to(F32)
        total.set(whole.to(F32).fma(scale, total.get()))
        if form.lows:
            lows = (scales + shards).load(shards).to(F32)
            total.set(lows.fma((row + _TOTAL).of(F32).load(), total.get()))


def _words(form: _Form, weights: Memory, rows: int) -> Iterator[Value]:
    """A group's weights, as wide as a row's values: a word becomes several, of every nth column."""
    far = form.bits == 16 and rows > 4  # else memory and products would take turns
    mask = sum(((1 << form.bits) - 1) << it for it in range(0, 32, form.row_bits))
    for at in range(0, form.group_bytes, 4 * form.shards):
        if not at % 64:
            (weights + (at + _AHEAD * (1 + far))).prefetch(far=far)
        if at < 4 * form.shards * form.bits:
            word = (weights + at).of(I32).load(form.shards)
            yield from (word >> it & mask for it in range(0, form.row_bits, form.bits))


class PlainProduct(Operation):
    """Multiplies with a matrix of float32 [outputs, columns] where it is, and adds a bias."""

    def __init__(self, matrix: Array, bias: Array | None = None) -> None:
        self._outputs, self._columns = floats(matrix)
        self._weights = np.ascontiguousarray(matrix), np.zeros(self._outputs, np.float32)
        self._weights[1][...] = 0 if bias is None else bias
        self._kernel = compiled(_multiply_plain)

    def shape_for(self, *shapes: tuple[int, ...]) -> tuple[int, ...]:
        (shape,) = shapes
        return with_columns(shape, self._columns, self._outputs)

    def plan(self, found: Array, *inputs: Array) -> Plan:
        sizes = found.size // self._outputs, self._columns, self._outputs
        work = found.size * self._columns
        return Plan(((self._kernel, (found, *inputs, *self._weights, *sizes)),), work)


def _multiply_plain(code: Code) -> None:
    """Here lanes are columns; a tile that is not full has its last output several times."""
    found, x, matrix, bias = code.arrays(F32, F32, F32, F32)
    rows, columns, outputs = code.arguments(3)
    width, sizes = (4, range(6, 0, -1)) if code.cpu.shards == 16 else (2, range(2, 0, -1))
    for tile, row, size in _blocks(code, (outputs + (width - 1)) // width, rows, sizes):
        own = [(tile * width + it).at_most(outputs - 1) for it in range(width)]
        sums = [[Variable(code.value(0, F32).spread(SHARDS)) for _ in own] for _ in range(size)]
        for at, only in code.across(columns, SHARDS):
            weights = [(matrix + (it * columns + at)).load(SHARDS, only) for it in own]
            following = matrix + ((tile + 1) * columns + at) * width
            for line in range(width):
                (following + line * SHARDS).prefetch(far=True)
            for number, totals in enumerate(sums):
                values = (x + ((row + number) * columns + at)).load(SHARDS, only)
                for total, weight in zip(totals, weights, strict=True):
                    total.set(values.fma(weight, total.get()))
        for number, totals in enumerate(sums):
            for total, output in zip(totals, own, strict=True):
                value = total.get().total() + (bias + output).load()
                (found + ((row + number) * outputs + output)).store(value)
