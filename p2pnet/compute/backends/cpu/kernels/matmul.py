"""Matrix multiplication kernels, for quantized and for float32 weights.

A decode step reads every weight once, so it is memory-bound. Quantized weights are therefore laid
out in reading order: tiles of one vector's outputs, in groups of 32 columns. Each lane accumulates
one output from the first group to the last, and several rows reuse a weight while it is in a
register.

Within a group the products are integers, which CPUs multiply two to four times as fast as floats,
and add exactly. For that, activations are quantized per group to 16 bits; for int4 to 8 bits, as in
llama.cpp. bfloat16 weights also become 16-bit integers.

Training multiplies in float32 instead, by dequantized rows, or for short packs in `float_matmul`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from p2pnet.compute.backends.cpu.kernels import dot_products
from p2pnet.compute.backends.cpu.kernels.codegen import (
    F16,
    F32,
    I8,
    I16,
    I32,
    I64,
    Code,
    Kind,
    Memory,
    Value,
    Variable,
    compiled,
    this_cpu,
)
from p2pnet.compute.backends.cpu.kernels.elementwise import LANES, ROUNDING
from p2pnet.compute.backends.cpu.kernels.launch import Operation, Plan, Task, aligned, floats
from p2pnet.compute.quantization import BFLOAT16, GROUP, INT4, INT8, SCALES
from p2pnet.hops.tensors import Array

_BITS = {BFLOAT16: 16, INT8: 8, INT4: 4}
_ROWS_PER_PASS = 96  # rows per tile while it is in the CPU cache; whole blocks
_ROUNDED_GROUPS = 8  # of raw weights at a time, which stay in the L1 cache
_PREFETCH = 4096  # the prefetch distance in bytes
_LAID_OUT = 1024  # outputs converted at a time, which need memory twice
_LEAST = 1e-20  # the smallest scale; squares of smaller values underflow float32
# The maximum Euclidean norms of a 16-bit group. Their product bounds a sum, and is below 2 ** 31.
_WEIGHTS_MAX, _ROW_MAX = 32767, 65000
# A quantized activation group: its scale, its scaled sum, the accumulator's start, its values.
_SCALE, _TOTAL, _FIRST, _VALUES = 0, 4, 8, 16


@dataclass(frozen=True, slots=True)
class Layout:
    """A quantized matrix's memory layout and arithmetic.

    A tile has its outputs' factors and biases, then `bits` words per group (see `dot_products`).
    For int4 it also has each group's float16 scales, and with `lows` its minima.

    Attributes:
        bits: per weight. Below 16, weights are unsigned with the zero point in the middle.
        row_bits: per quantized activation.
        lanes: the outputs per tile, see `Cpu`.
        lows: each group has its own minimum instead of that zero point.
        raw: bfloat16 weights are stored as they are, and become integers in each product.
    """

    bits: int
    row_bits: int
    lanes: int
    lows: bool
    raw: bool

    @property
    def blocks(self) -> tuple[int, ...]:
        """The numbers of rows to multiply at once, limited by registers for accumulators."""
        return tuple(range(self.lanes // 2, 0, -1))

    @property
    def group_bytes(self) -> int:
        """The size of one group in a tile."""
        return self.lanes * (4 * self.bits + 2 * (self.bits == 4) + 2 * self.lows)

    @property
    def row_bytes(self) -> int:
        """The size of one quantized activation group."""
        return _VALUES + GROUP * self.row_bits // 8

    def tile_bytes(self, groups: Value) -> Value:
        """The size of a tile with this many groups."""
        return groups * self.group_bytes + 8 * self.lanes

    def rounded(self, code: Code, row: Value, group: Value | int, groups: Value) -> Memory:
        """The address of a row's quantized group, next to those of its block's other rows."""
        block = self.blocks[0]
        place = (row // block * groups + group) * block + row % block
        return code.scratch + place * self.row_bytes


class Product(Operation):
    """Multiplies by a quantized matrix, of which it keeps a tiled copy, and adds a bias.

    With `scores` the outputs are logits, which are large and close, so activations get 16 bits.

    Attributes:
        is_exact: the tiles hold the weights without loss. For bfloat16 that needs `exact`, which
            makes products slower, but does not change their bits.
        tiles: the bytes of each tile, which has that many `groups`; see `layout`.
    """

    def __init__(
        self,
        parts: Mapping[str, Array],
        bias: Array | None = None,
        *,
        scores: bool = False,
        exact: bool = False,
    ) -> None:
        kind = next(name for name in _BITS if name in parts)
        values, scales = parts[kind], parts.get(SCALES, np.empty(0))
        self._outputs, self._columns = len(values), values[0].nbytes * 8 // _BITS[kind]
        self.shape = self._outputs, self._columns
        self.groups = -(-self._columns // GROUP)
        lows = kind == INT4 and bool((scales[..., 1] != np.float32(-8) * scales[..., 0]).any())
        row_bits = 8 if kind == INT4 and not scores else 16
        self.is_exact = exact or kind != BFLOAT16
        raw = exact and kind == BFLOAT16
        self.layout = Layout(_BITS[kind], row_bits, this_cpu().lanes, lows, raw)
        self.tiles = _tiled(self.layout, values, scales, bias, self.groups)
        self._kernels = compiled(_quantize_rows, self.layout), compiled(_multiply, self.layout)

    def dequantize(self, rows: Array, found: Array, first: int = 0) -> None:
        """Writes some rows of the matrix, from column `first` on, to `found`; raises ValueError."""
        if not self.is_exact:
            raise ValueError("these weights were rounded for inference")
        if not len(rows):
            return
        if floats(found)[:-1] != (len(rows),) or not found.flags.c_contiguous:
            raise ValueError(f"{found.shape} does not hold {len(rows)} rows")
        if first % GROUP or not 0 <= first <= self._columns - found.shape[1]:
            raise ValueError("the matrix has no such groups of columns")
        if rows.min() < 0 or rows.max() >= self._outputs:
            raise ValueError("the matrix has no such row")
        given = found, self.tiles, np.ascontiguousarray(rows, np.int64), *found.shape, self.groups
        Plan(((compiled(_dequantize, self.layout), (*given, first)),), found.size)()

    def plan(self, found: Array, *inputs: Array) -> Plan:
        (quantize_rows, multiply), layout = self._kernels, self.layout
        rows = found.size // self._outputs
        if layout.raw and rows > layout.blocks[0]:
            multiply = compiled(_round_and_multiply, layout)
        tasks: tuple[Task, ...] = (
            (quantize_rows, (*inputs, rows, self.groups, self._columns)),
            (multiply, (found, self.tiles, rows, self.groups, self._outputs)),
        )
        scratch_bytes = (rows + layout.blocks[0]) * self.groups * layout.row_bytes
        return Plan(tasks, found.size * self._columns, scratch_bytes)


def _as_integers(matrix: Array) -> tuple[Array, Array]:
    """Converts a bfloat16 matrix to int16, with a factor per output."""
    found, factors = np.empty(matrix.shape, np.int16), np.empty(len(matrix), np.float32)
    given = found, factors, np.ascontiguousarray(matrix), *matrix.shape
    Plan(((compiled(_round_weights), given),), matrix.size)()
    return found, factors


def _round_weights(code: Code) -> None:
    """Factors are powers of 2, so only weights below 1/128 of the largest group norm change."""
    (found, factors, matrix), (outputs, columns) = code.arrays(I16, F32, I16), code.arguments(2)

    def group(at: Value, only: Value | None) -> Value:
        return ((matrix + at).load(GROUP, only).to(I32) << 16).bits_as(F32)

    for output in code.share(outputs):
        first, longest = output * columns, Variable(code.value(0, I32))
        for at, only in code.across(columns, GROUP):  # compared as bits, so that NaN is the largest
            longest.set(longest.get().at_least(_length(group(first + at, only)).abs().bits_as(I32)))
        least = (longest.get().bits_as(F32) / _WEIGHTS_MAX).at_least(_LEAST).bits_as(I32)
        factor = ((least & 0x7F800000).bits_as(F32)) * 2  # or infinity
        (factors + output).store(factor)
        for at, only in code.across(columns, GROUP):
            nearest = group(first + at, only).fma(code.value(1, F32) / factor, ROUNDING)
            (found + (first + at)).store(nearest.bits_as(I32).to(I16), only)


def _length(values: Value) -> Value:
    return (values * values).total().sqrt()


def _tiled(layout: Layout, values: Array, scales: Array, bias: Array | None, groups: int) -> Array:
    """Lays out a matrix in tiles; see `Layout`."""
    count, lanes = -(-len(values) // layout.lanes), layout.lanes
    tiles = aligned(count * (8 * lanes + groups * layout.group_bytes)).reshape(count, -1)
    bias = np.zeros(len(values), np.float32) if bias is None else bias
    for first in range(0, len(values), _LAID_OUT):
        some = slice(first, first + _LAID_OUT)
        weights, factors = (
            _as_integers(values[some]) if layout.bits == 16 else (values[some], scales[some])
        )
        if layout.raw:
            weights = values[some]
        _lay_out(
            layout, tiles[first // lanes : some.stop // lanes], weights, factors, bias[some], groups
        )
    return tiles


def _lay_out(
    layout: Layout, tiles: Array, values: Array, scales: Array, bias: Array, groups: int
) -> None:
    """Writes some tiles, padding outputs and columns with zeros."""
    count, lanes = len(tiles), layout.lanes

    def padded(array: Array, columns: int) -> Array:
        flat = np.ascontiguousarray(array).reshape(len(array), -1)
        padding = [(0, count * lanes - len(flat)), (0, columns - flat.shape[1])]
        return np.pad(flat, padding) if np.any(padding) else flat

    def by_lane(array: Array) -> Array:
        return array.reshape(count, lanes, groups, -1).transpose(0, 2, 3, 1)

    factors, biases = np.split(tiles[:, : 8 * lanes].view(np.float32), 2, axis=1)
    factors[...] = 1 if layout.bits == 4 else padded(scales, 1).reshape(count, -1)
    biases[...] = padded(bias, 1).reshape(count, -1)
    each = tiles[:, 8 * lanes :].reshape(count, groups, -1)
    words, rest = np.split(each, [4 * lanes * layout.bits], axis=2)
    values = padded(values, 4 * groups * layout.bits // values.itemsize).view(np.uint32)
    words.view(np.uint32).reshape(count, groups, -1, lanes)[...] = by_lane(values)
    if layout.bits == 8:
        words ^= 0x80
    if layout.bits == 4:
        both = by_lane(padded(scales, 2 * groups))
        rest.view(np.float16).reshape(count, groups, -1, lanes)[...] = both[:, :, : 1 + layout.lows]


def _dequantize(code: Code, layout: Layout) -> None:
    """The inverse of `_lay_out` for some rows, to the values of `compute.quantization`."""
    found, tiles, rows = code.arrays(F32, I8, I64)
    (count, columns, groups, first), lanes = code.arguments(4), layout.lanes
    for number in code.share(count):
        row = (rows + number).load()
        own, lane = tiles + row // lanes * layout.tile_bytes(groups), row % lanes
        for at, only in code.across(columns, GROUP):
            group = own + ((first + at) // GROUP * layout.group_bytes + 8 * lanes)
            words = [(group.of(I32) + (lane + word * lanes)).load(1) for word in range(layout.bits)]
            while len(words) > 1:
                words = list(map(Value.beside, words[::2], words[1::2]))
            if layout.bits == 16:
                values = (words[0].bits_as(I16).to(I32) << 16).bits_as(F32)
            elif layout.bits == 8:
                values = (words[0].bits_as(I8) ^ -0x80).to(F32) * (own.of(F32) + lane).load()
            else:
                scales = (group + 4 * lanes * layout.bits).of(F16) + lane
                scale = scales.load().to(F32)
                low = (scales + lanes).load().to(F32) if layout.lows else scale * -8
                pairs = words[0].bits_as(I8).to(I16) & 0xFF
                values = ((pairs ^ pairs << 4) & 0x0F0F).bits_as(I8).to(F32) * scale + low
            (found + (number * columns + at)).store(values, only)


def _quantize_rows(code: Code, layout: Layout) -> None:
    """Quantizes the activations into `scratch`, in the layout that `_multiply` reads."""
    (x,), (rows, groups, columns) = code.arrays(F32), code.arguments(3)
    for row in code.share(rows):
        for at, only in code.across(columns, GROUP):
            values = (x + (row * columns + at)).load(GROUP, only)
            _quantize_group(layout, values, layout.rounded(code, row, at // GROUP, groups))


def _quantize_group(layout: Layout, values: Value, place: Memory) -> None:
    largest = values.abs().bits_as(I32).folded(Value.at_least).bits_as(F32)  # or NaN
    if layout.row_bits == 16:
        scale = (largest / 32767).at_least(_length(values) / _ROW_MAX).at_least(_LEAST)
    else:
        scale = (largest / 127).at_least(_LEAST)
    nearest = values.fma(values.code.value(1, F32) / scale, ROUNDING)
    whole = nearest.bits_as(I32).to(I16 if layout.row_bits == 16 else I8)
    (place + _SCALE).of(F32).store(scale)
    if layout.lows:
        (place + _TOTAL).of(F32).store(whole.to(I32).total().to(F32) * scale)
    elif layout.bits < 16:
        (place + _FIRST).of(I32).store(whole.to(I32).total() * -(1 << layout.bits - 1))
    in_word, apart = 32 // layout.bits, layout.row_bits // layout.bits  # the order of `_words`
    order = sorted(range(GROUP), key=lambda column: (column // in_word, column % apart))
    (place + _VALUES).store(whole.picked(order))


def _multiply(code: Code, layout: Layout) -> None:
    (found, tiles), (rows, groups, outputs) = code.arrays(F32, I8), code.arguments(3)
    lanes = layout.lanes
    for tile, row, size in _blocks(code, (outputs + (lanes - 1)) // lanes, rows, layout.blocks):
        own = tiles + tile * layout.tile_bytes(groups)
        sums = [Variable(code.value(0, F32).spread(lanes)) for _ in range(size)]
        first = layout.rounded(code, row, 0, groups)
        inverse = code.value(1, F32) / own.of(F32).load(lanes) if layout.raw else None
        for group in code.range(0, groups):
            given = first + group * (layout.blocks[0] * layout.row_bytes)
            each = [given + number * layout.row_bytes for number in range(size)]
            weights = own + (group * layout.group_bytes + 8 * lanes)
            _add_group(code, layout, sums, weights, each, inverse, stored=weights)
        factors, biases = own.of(F32).load(lanes), (own.of(F32) + lanes).load(lanes)
        only = code.below(outputs - tile * lanes, lanes)
        for number, total in enumerate(sums):
            place = found + ((row + number) * outputs + tile * lanes)
            place.store(total.get().fma(factors, biases), only)


def _round_and_multiply(code: Code, layout: Layout) -> None:
    """Like `_multiply` for raw weights, but rounds them once for all row blocks of a pass."""
    (found, tiles), (rows, groups, outputs) = code.arrays(F32, I8), code.arguments(3)
    lanes, size = layout.lanes, layout.group_bytes
    rounded, so_far = code.room(I8, _ROUNDED_GROUPS * size), code.room(F32, _ROWS_PER_PASS * lanes)
    for begin in code.range(0, rows, _ROWS_PER_PASS):
        count = (rows - begin).at_most(_ROWS_PER_PASS)
        for tile in code.share((outputs + (lanes - 1)) // lanes):
            own = tiles + tile * (groups * size + 8 * lanes)
            factors, biases = own.of(F32).load(lanes), (own.of(F32) + lanes).load(lanes)
            inverse = code.value(1, F32) / factors
            for row in code.range(0, count):
                (so_far + row * lanes).store(code.value(0, F32).spread(lanes))
            for first in code.range(0, groups, _ROUNDED_GROUPS):
                some = (groups - first).at_most(_ROUNDED_GROUPS)
                raw = own + (first * size + 8 * lanes)
                for at in code.range(0, some * size, 4 * lanes):
                    (rounded + at).store(_rounded_pairs((raw + at).of(I32).load(lanes), inverse))
                for row, block in code.blocks(code.value(0), count, layout.blocks):
                    places = [so_far + (row + number) * lanes for number in range(block)]
                    sums = [Variable(place.load(lanes)) for place in places]
                    start = layout.rounded(code, begin + row, first, groups)
                    for group in code.range(0, some):
                        given = start + group * (layout.blocks[0] * layout.row_bytes)
                        each = [given + number * layout.row_bytes for number in range(block)]
                        at = group * size
                        _add_group(code, layout, sums, rounded + at, each, None, stored=raw + at)
                    for place, total in zip(places, sums, strict=True):
                        place.store(total.get())
            only = code.below(outputs - tile * lanes, lanes)
            for row in code.range(0, count):
                output = (so_far + row * lanes).load(lanes).fma(factors, biases)
                (found + ((begin + row) * outputs + tile * lanes)).store(output, only)


def _blocks(
    code: Code, tiles: Value, rows: Value, sizes: Sequence[int]
) -> Iterator[tuple[Value, Value, int]]:
    """Loops over this part's tiles and all row blocks; yields tile, first row and size."""
    for begin in code.range(0, rows, _ROWS_PER_PASS):
        for tile in code.share(tiles):
            for row, size in code.blocks(begin, (begin + _ROWS_PER_PASS).at_most(rows), sizes):
                yield tile, row, size


def _add_group(
    code: Code,
    layout: Layout,
    sums: Sequence[Variable],
    weights: Memory,
    rows: Sequence[Memory],
    inverse: Value | None,
    stored: Memory,
) -> None:
    """Adds the dot product of a weight group with each row's group to that row's sum.

    Raw weights are first multiplied by `inverse`, and rounded. It prefetches after `stored`, the
    group's place in its tile.
    """
    lanes = layout.lanes
    dot = dot_products.of_shorts if layout.row_bits == 16 else dot_products.of_nibbles
    is_centred = layout.bits < 16 and not layout.lows
    first = [(row + _FIRST).of(I32).load() if is_centred else code.value(0, I32) for row in rows]
    given = [row + _VALUES for row in rows]
    words = _words(layout, weights, stored, len(rows))
    if inverse is not None:
        words = (_rounded_pairs(word, inverse) for word in words)
    wholes = dot([start.spread(lanes) for start in first], words, given)
    scales = (weights + 4 * lanes * layout.bits).of(F16)
    for total, row, whole in zip(sums, rows, wholes, strict=True):
        scale = (row + _SCALE).of(F32).load()
        if layout.bits == 4:
            scale *= scales.load(lanes).to(F32)
        total.set(whole.to(F32).fma(scale, total.get()))
        if layout.lows:
            lows = (scales + lanes).load(lanes).to(F32)
            total.set(lows.fma((row + _TOTAL).of(F32).load(), total.get()))


def _rounded_pairs(word: Value, inverse: Value) -> Value:
    """Converts a word of bfloat16 to I16, like `_round_weights`."""
    low, high = (
        half.bits_as(F32).fma(inverse, ROUNDING).bits_as(I32)
        for half in (word << 16, word & -0x10000)
    )
    return low & 0xFFFF ^ high << 16


def _words(layout: Layout, weights: Memory, stored: Memory, rows: int) -> Iterator[Value]:
    """A group's weights, widened like the activations: each word holds every nth column."""
    far = layout.bits == 16 and rows > 4  # or loads and products would not overlap
    mask = sum(((1 << layout.bits) - 1) << shift for shift in range(0, 32, layout.row_bits))
    for at in range(0, layout.group_bytes, 4 * layout.lanes):
        if not at % 64:
            (stored + (at + _PREFETCH * (1 + far))).prefetch(far=far)
        if at < 4 * layout.lanes * layout.bits:
            word = (weights + at).of(I32).load(layout.lanes)
            yield from (word >> shift & mask for shift in range(0, layout.row_bits, layout.bits))


class PlainProduct(Operation):
    """Multiplies by a float32 or float16 matrix [outputs, columns], uncopied, and adds a bias."""

    def __init__(self, matrix: Array, bias: Array | None = None) -> None:
        is_half = matrix.dtype == np.float16
        self._outputs, self._columns = matrix.shape if is_half else floats(matrix)
        self._weights = np.ascontiguousarray(matrix), np.zeros(self._outputs, np.float32)
        self._weights[1][...] = 0 if bias is None else bias
        self._kernel = compiled(_multiply_plain, F16 if is_half else F32)

    def plan(self, found: Array, *inputs: Array) -> Plan:
        sizes = found.size // self._outputs, self._columns, self._outputs
        work = found.size * self._columns
        return Plan(((self._kernel, (found, *inputs, *self._weights, *sizes)),), work)


def _multiply_plain(code: Code, kind: Kind) -> None:
    """Here the lanes are columns. An incomplete tile repeats its last output."""
    found, x, matrix, bias = code.arrays(F32, F32, kind, F32)
    rows, columns, outputs = code.arguments(3)
    width, sizes = (4, range(6, 0, -1)) if code.cpu.lanes == 16 else (2, range(2, 0, -1))
    for tile, row, size in _blocks(code, (outputs + (width - 1)) // width, rows, sizes):
        own = [(tile * width + offset).at_most(outputs - 1) for offset in range(width)]
        sums = [[Variable(code.value(0, F32).spread(LANES)) for _ in own] for _ in range(size)]
        for at, only in code.across(columns, LANES):
            places = (matrix + (output * columns + at) for output in own)
            weights = [place.load(LANES, only).to(F32) for place in places]
            following = matrix + ((tile + 1) * columns + at) * width
            for line in range(width):
                (following + line * LANES).prefetch(far=True)
            for number, totals in enumerate(sums):
                values = (x + ((row + number) * columns + at)).load(LANES, only)
                for total, weight in zip(totals, weights, strict=True):
                    total.set(values.fma(weight, total.get()))
        for number, totals in enumerate(sums):
            for total, output in zip(totals, own, strict=True):
                value = total.get().total() + (bias + output).load()
                (found + ((row + number) * outputs + output)).store(value)
