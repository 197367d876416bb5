"""Float32 products with a quantized matrix or its transpose, for training.

For a BLAS, the matrix would be dequantized into main memory, from where the BLAS copies it again
into its own panels. With the few tokens of one sample, that takes longer than the arithmetic. Here
a panel is dequantized straight into the L1 cache, and all tokens are multiplied by it (Goto and van
de Geijn, "Anatomy of high-performance matrix multiplication", 2008).

Each result adds its terms in order, by fused multiply-adds. So its bits depend neither on the
panels, nor on the threads, nor on the width of the CPU's vectors.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from p2pnet.compute.backends.cpu.kernels.codegen import (
    F16,
    F32,
    I8,
    I32,
    I64,
    Code,
    Memory,
    Value,
    Variable,
    compiled,
)
from p2pnet.compute.backends.cpu.kernels.launch import Plan
from p2pnet.compute.backends.cpu.kernels.matmul import Layout, Product
from p2pnet.compute.quantization import GROUP
from p2pnet.hops.tensors import Array

_PANEL_TERMS, _PANEL_RESULTS = 3 * GROUP, 2 * GROUP  # 24 KiB
_TOKEN_BLOCKS = 6, 4, 1  # the sums of six tokens fill three quarters of the registers
_BLOCK_RESULTS = {8: 16, 16: 64}  # by lanes; CPUs with 16 also have twice the registers
_UNROLLED_TERMS = 4, 1
_LINE_VALUES = 16  # floats in a cache line


def product_plan(
    total: Array, x: Array, matrix: Product, rows: slice, columns: slice, *, transposed: bool
) -> Plan:
    """Adds `x @ matrix[rows, columns]` to `total`, or the product with that part's transpose.

    Raises:
        ValueError: the shapes do not match, or the matrix was rounded for inference.
    """
    part = range(matrix.shape[0])[rows], range(matrix.shape[1])[columns]
    terms, results = reversed(part) if transposed else part
    if not matrix.is_exact:
        raise ValueError("these weights were rounded for inference")
    if x.shape != (len(total), len(terms)) or total.shape != (len(x), len(results)):
        raise ValueError(f"the product of {x.shape} and these weights is not {total.shape}")
    if not (x.size and total.size):
        return Plan(())
    sizes = (
        *(len(x), _row_stride(x), _row_stride(total)),
        *(terms.start, terms.stop, results.start, results.stop),
    )
    given = total, x, np.array(sizes, np.int64), matrix.tiles, len(matrix.tiles), matrix.groups
    kernel = compiled(_add_product, matrix.layout, transposed)
    return Plan(((kernel, given),), total.size * len(terms))


def _row_stride(array: Array) -> int:
    if array.dtype != np.float32 or not array[0].flags.c_contiguous:
        raise ValueError("a product needs contiguous rows of float32")
    return int(array.strides[0] // array.itemsize)


def _add_product(code: Code, layout: Layout, transposed: bool) -> None:
    """Terms and results are numbered as in the whole matrix, so that panels begin with a tile."""
    total, x, sizes = code.arrays(F32, F32, I64)
    panel = _Panel(code, layout, transposed)
    tokens, x_stride, total_stride, first_term, end_term, first_result, end_result = (
        (sizes + at).load() for at in range(7)
    )
    origin = first_result - first_result % GROUP
    for number in code.share((end_result - origin + (_PANEL_RESULTS - 1)) // _PANEL_RESULTS):
        result = origin + number * _PANEL_RESULTS
        for term in code.range(first_term - first_term % GROUP, end_term, _PANEL_TERMS):
            panel.fill(term, result)
            begin, end = term.at_least(first_term), (term + _PANEL_TERMS).at_most(end_term)
            for token, size in code.blocks(code.value(0), tokens, _TOKEN_BLOCKS):
                own = [token + each for each in range(size)]
                inputs = [x + (each * x_stride + begin - first_term) for each in own]
                for row in inputs:
                    for line in range(0, _PANEL_TERMS, _LINE_VALUES):
                        (row + (x_stride * size + line)).prefetch(far=True)
                for offset in code.range(0, _PANEL_RESULTS, _BLOCK_RESULTS[code.cpu.lanes]):
                    at = result + offset
                    outputs = [total + (each * total_stride + at - first_result) for each in own]
                    weights = panel.values + ((begin - term) * _PANEL_RESULTS + offset)
                    wanted = first_result - at, end_result - at
                    _add_block(code, outputs, wanted, inputs, weights, end - begin)


def _add_block(
    code: Code,
    outputs: Sequence[Memory],
    wanted: tuple[Value, Value],
    inputs: Sequence[Memory],
    weights: Memory,
    terms: Value,
) -> None:
    """Adds a panel's terms to a few vectors of a few tokens, which stay in registers meanwhile.

    Args:
        wanted: the first result and the end of those that `outputs` have.
    """
    lanes, (begin, end) = code.cpu.lanes, wanted
    width = _BLOCK_RESULTS[lanes]
    vectors = [
        (at, code.below(end - at, lanes) ^ code.below(begin - at, lanes))
        for at in range(0, width, lanes)
    ]
    sums = [[Variable((row + at).load(lanes, only)) for at, only in vectors] for row in outputs]
    for first, count in code.blocks(code.value(0), terms, _UNROLLED_TERMS):
        for term in (first + each for each in range(count)):
            factors = [(weights + (term * _PANEL_RESULTS + at)).load(lanes) for at, _ in vectors]
            for row, totals in zip(inputs, sums, strict=True):
                value = (row + term).load().spread(lanes)
                for total, factor in zip(totals, factors, strict=True):
                    total.set(value.fma(factor, total.get()))

    def store(*, is_masked: bool) -> None:
        for row, totals in zip(outputs, sums, strict=True):
            for total, (at, only) in zip(totals, vectors, strict=True):
                (row + at).store(total.get(), only if is_masked else None)

    # On AMD's CPUs, masked stores would take a quarter of the time.
    is_whole = (begin < 1) & (end > width - 1)
    with code.when(is_whole):
        store(is_masked=False)
    with code.when(is_whole ^ 1):
        store(is_masked=True)


class _Panel:
    """Dequantized weights on the stack, [terms, results]. It consumes the matrix's arguments."""

    def __init__(self, code: Code, layout: Layout, transposed: bool) -> None:
        self.values = code.room(F32, _PANEL_TERMS * _PANEL_RESULTS)
        self._code, self._layout, self._transposed = code, layout, transposed
        (self._tiles,) = code.arrays(I8)
        self._tile_count, self._groups = code.arguments(2)
        self._tile_bytes = layout.tile_bytes(self._groups)

    def fill(self, term: Value, result: Value) -> None:
        """Dequantizes the weights from this term and result on."""
        code, lanes = self._code, self._layout.lanes
        if self._transposed:
            for row in code.range(0, _PANEL_RESULTS, lanes):
                for column in code.range(0, _PANEL_TERMS, GROUP):
                    self._prefetch(result + row, term + column + _PANEL_TERMS)
                    self._store(column, row, list(self._columns(result + row, term + column)))
        else:
            for row in code.range(0, _PANEL_TERMS, lanes):
                for column in code.range(0, _PANEL_RESULTS, GROUP):
                    self._prefetch(term + row + _PANEL_TERMS, result + column)
                    columns = list(self._columns(term + row, result + column))
                    for at in range(0, GROUP, lanes):
                        self._store(row, column + at, _transpose(columns[at : at + lanes]))

    def _store(self, term: Value, result: Value, vectors: Sequence[Value]) -> None:
        first = self.values + (term * _PANEL_RESULTS + result)
        for number, vector in enumerate(vectors):
            (first + number * _PANEL_RESULTS).store(vector)

    def _find(self, row: Value, column: Value) -> tuple[Memory, Memory]:
        """A weight's tile and group. Beyond the matrix they are its last, which no sum uses."""
        layout = self._layout
        tile = self._tiles + (row // layout.lanes).at_most(self._tile_count - 1) * self._tile_bytes
        group = (column // GROUP).at_most(self._groups - 1)
        return tile, tile + (group * layout.group_bytes + 8 * layout.lanes)

    def _prefetch(self, row: Value, column: Value) -> None:
        _, group = self._find(row, column)
        for at in range(0, self._layout.group_bytes, 4 * _LINE_VALUES):
            (group + at).prefetch(far=True)

    def _columns(self, row: Value, column: Value) -> Iterator[Value]:
        """Each column of a tile's group, with the values of `compute.quantization`."""
        bits, lanes = self._layout.bits, self._layout.lanes
        tile, group = self._find(row, column)
        scale = tile.of(F32).load(lanes)
        if bits == 4:
            scales = (group + 4 * lanes * bits).of(F16)
            scale = scales.load(lanes).to(F32)
            low = (scales + lanes).load(lanes).to(F32) if self._layout.lows else scale * -8
        for number in range(bits):
            word = (group.of(I32) + number * lanes).load(lanes)
            for shift in range(0, 32, bits):
                stored = word >> shift & (1 << bits) - 1
                if bits == 16:
                    yield (stored << 16).bits_as(F32)
                elif bits == 8:
                    yield (stored - 0x80).to(F32) * scale
                else:
                    yield stored.to(F32) * scale + low


def _transpose(vectors: Sequence[Value]) -> list[Value]:
    """Transposes a square, by swapping ever smaller blocks across its diagonal."""
    found, lanes = list(vectors), len(vectors)
    size = lanes // 2
    while size:
        upper = [lane + (lanes - size) * bool(lane & size) for lane in range(lanes)]
        for row in range(lanes):
            if not row & size:
                both = found[row].beside(found[row + size])
                found[row] = both.picked(upper)
                found[row + size] = both.picked([place + size for place in upper])
        size //= 2
    return found
