"""The operations of `kernels`, each in one pass over a GPU's memory.

No kernel is compiled for a number of tokens or tuned by timing, and none adds atomically. So a job
never waits for the compiler after its first pass, and a card repeats its bits.

Importing this module imports Triton, which comes with torch's GPU builds for Linux.
"""

# Triton interprets annotations, so its functions have none.
# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from p2pnet.compute.backends.gpu import kernels
from p2pnet.compute.backends.gpu.kernels import Kernels, Scaled, empty_scaled
from p2pnet.compute.operations.projections import Projection
from p2pnet.compute.quantization import BFLOAT16, GROUP, INT4, INT8, SCALES
from p2pnet.compute.rope import Angles
from p2pnet.compute.stored_weights import FLOAT32_KIND

_ROW_NORM_MIN = tl.constexpr(kernels.NORM_MIN)
_ROW_NORM_MAX = tl.constexpr(kernels.ROW_NORM_MAX)
_EXPONENT_BITS = tl.constexpr(kernels.EXPONENT_BITS)
_GROUP = tl.constexpr(GROUP)

_ACTIVATIONS = ("silu", "gelu", "gelu_tanh")
_ROW_BLOCK = 2048  # the columns that a program takes at a time
_RANK_BLOCK = 16  # the least that the matrix units take
_PROGRAMS_MIN = 1024  # of a thin product, to occupy the largest cards


class TritonKernels(Kernels):
    """For NVIDIA's cards from the RTX 30 on, and AMD's."""

    name = "triton"

    def to_half(self, *parts: Tensor) -> Scaled:
        if len(parts) > 3:
            parts = (torch.cat(parts, 1),)
        widths = [part.shape[1] for part in parts]
        found, missing = empty_scaled(len(parts[0]), sum(widths), parts[0].device), 3 - len(parts)
        given = [part.contiguous() for part in parts]
        _to_half[(len(found.values),)](
            *given, *[given[0]] * missing, *widths, *[0] * missing, *found[:2], _ROW_BLOCK
        )
        return found

    def to_float(self, x: Scaled) -> Tensor:
        rows, columns = x.values.shape
        found = x.scales.new_empty(rows, columns)
        grid = rows, triton.cdiv(columns, _ROW_BLOCK)
        _to_float[grid](*x, x.values.stride(0), columns, found, _ROW_BLOCK)
        return found

    def write_weight(self, out: Tensor, layer: Projection, scale: float) -> None:
        weight = layer.weight
        parts = {FLOAT32_KIND: weight} if isinstance(weight, Tensor) else weight.parts()
        if parts is None:
            super().write_weight(out, layer, scale)
            return
        kind = next(kind for kind in (FLOAT32_KIND, BFLOAT16, INT8, INT4) if kind in parts)
        down, up = (None, None) if layer.pair is None else map(Tensor.contiguous, layer.pair)
        rows, columns = out.shape
        tile = 64, 128
        _write_weight[triton.cdiv(rows, tile[0]), triton.cdiv(columns, tile[1])](
            parts[kind], parts.get(SCALES), down, up, out, layer.first, rows, columns,
            0 if down is None else len(down), 1 / scale, kind, *tile, _RANK_BLOCK,
        )  # fmt: skip

    def thin_product(self, large: Tensor, thin: Tensor, scales: Tensor | None = None) -> Tensor:
        (rows, inner), rank = large.shape, thin.shape[1]
        tile = 64, 64
        grid = triton.cdiv(rows, tile[0]), triton.cdiv(rank, _RANK_BLOCK)
        splits = min(triton.cdiv(_PROGRAMS_MIN, grid[0]), triton.cdiv(inner, 8 * tile[1]))
        span = tile[1] * triton.cdiv(inner, splits * tile[1])
        sums = thin.new_empty(splits, rows, rank)
        _thin_product[(*grid, splits)](
            large, *large.stride(), thin, *thin.stride(), scales, sums, rows, inner, rank, span,
            *tile, _RANK_BLOCK,
        )  # fmt: skip
        return sums[0] if splits == 1 else sums.sum(0)

    def gate(self, activation: str, both: Scaled) -> Scaled:
        if activation not in _ACTIVATIONS:
            return super().gate(activation, both)
        rows, width = len(both.values), both.values.shape[1] // 2
        found = empty_scaled(rows, width, both.values.device)
        _gate[(rows,)](*both, width, *found[:2], activation, _ROW_BLOCK, num_warps=8)
        return found

    def gate_backward(self, activation: str, both: Scaled, gradient: Scaled) -> Scaled:
        if activation not in _ACTIVATIONS:
            return super().gate_backward(activation, both, gradient)
        rows, width = gradient.values.shape
        found = empty_scaled(rows, 2 * width, both.values.device)
        _gate_backward[(rows,)](
            *both, *gradient, width, *found[:2], activation, _ROW_BLOCK, num_warps=8
        )
        return found

    def convert_heads(
        self, x: Tensor, factor: Tensor | None = None, angles: Angles | None = None, sign: int = 1
    ) -> Tensor:
        tokens, heads, size = x.shape
        cos, sin = angles or (None, None)
        pairs = size // 2 if cos is None else cos.shape[-1]
        if 2 * pairs != size:
            return super().convert_heads(x, factor, angles, sign)
        dtype = torch.float32 if x.dtype == torch.float16 else torch.float16
        found, block = x.new_empty(x.shape, dtype=dtype), triton.next_power_of_2(pairs)
        at_once = max(1, 1024 // block)
        _convert_heads[tokens, triton.cdiv(heads, at_once)](
            x.contiguous(), factor, cos, sin, float(sign), found, heads, pairs, at_once, block
        )
        return found


@triton.jit
def _row_scale(squares):
    """`kernels.scales_for`."""
    norm = tl.maximum(tl.sqrt(tl.sum(squares)), _ROW_NORM_MIN)
    power = (norm.to(tl.int32, bitcast=True) & _EXPONENT_BITS).to(tl.float32, bitcast=True)
    return power * (2 / _ROW_NORM_MAX)


@triton.jit
def _squares(x, width, BLOCK: tl.constexpr):
    total = tl.zeros([BLOCK], tl.float32)
    for begin in range(0, width, BLOCK):
        columns = begin + tl.arange(0, BLOCK)
        values = tl.load(x + columns, columns < width, 0.0)
        total += values * values
    return total


@triton.jit
def _write_scaled(out, x, width, factor, BLOCK: tl.constexpr):
    for begin in range(0, width, BLOCK):
        columns = begin + tl.arange(0, BLOCK)
        tl.store(out + columns, tl.load(x + columns, columns < width) * factor, columns < width)


@triton.jit
def _to_half(a, b, c, a_width, b_width, c_width, out, out_scales, BLOCK: tl.constexpr):
    row = tl.program_id(0).to(tl.int64)
    a, b, c = a + row * a_width, b + row * b_width, c + row * c_width
    squares = _squares(a, a_width, BLOCK) + _squares(b, b_width, BLOCK)
    scale = _row_scale(squares + _squares(c, c_width, BLOCK))
    tl.store(out_scales + row, scale)
    out += row * (a_width + b_width + c_width)
    _write_scaled(out, a, a_width, 1 / scale, BLOCK)
    _write_scaled(out + a_width, b, b_width, 1 / scale, BLOCK)
    _write_scaled(out + a_width + b_width, c, c_width, 1 / scale, BLOCK)


@triton.jit
def _to_float(x, scales, factor, stride, width, out, BLOCK: tl.constexpr):
    row = tl.program_id(0).to(tl.int64)
    columns = tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    values = tl.load(x + row * stride + columns, columns < width).to(tl.float32)
    scale = tl.load(scales + row) * factor
    tl.store(out + row * width + columns, values * scale, columns < width)


@triton.jit
def _dequantized(
    weight, scales, rows, has_row, begin, width,
    KIND: tl.constexpr, ROWS: tl.constexpr, COLUMNS: tl.constexpr,
):  # fmt: skip
    """A tile of a matrix in a format of `p2pnet.compute.quantization`."""
    if KIND == "int4":
        at = begin // 2 + tl.arange(0, COLUMNS // 2)[None, :]
        pairs = tl.load(weight + rows * (width // 2) + at, has_row & (at < width // 2), 0)
        levels = tl.interleave(pairs & 15, pairs >> 4).to(tl.float32)
        groups = begin // _GROUP + tl.arange(0, COLUMNS // _GROUP)[None, :]
        has_group = has_row & (groups < width // _GROUP)
        scales += 2 * (rows * (width // _GROUP) + groups)
        step = tl.load(scales, has_group, 0.0).to(tl.float32)[:, :, None]
        low = tl.load(scales + 1, has_group, 0.0).to(tl.float32)[:, :, None]
        by_group = tl.reshape(levels, [ROWS, COLUMNS // _GROUP, _GROUP]) * step + low
        values = tl.reshape(by_group, [ROWS, COLUMNS])
    else:
        columns = begin + tl.arange(0, COLUMNS)[None, :]
        values = tl.load(weight + rows * width + columns, has_row & (columns < width))
        values = values.to(tl.float32)
        if KIND == "int8":
            values *= tl.load(scales + rows, has_row, 0.0)
    return values


@triton.jit(do_not_specialize=["first", "height"])
def _write_weight(
    weight, scales, down, up, out, first, height, width, rank, factor,
    KIND: tl.constexpr, ROWS: tl.constexpr, COLUMNS: tl.constexpr, RANKS: tl.constexpr,
):  # fmt: skip
    rows = (tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS))[:, None]
    begin = tl.program_id(1) * COLUMNS
    columns = begin + tl.arange(0, COLUMNS)[None, :]
    has_row, has_column = rows < height, columns < width
    values = _dequantized(weight, scales, first + rows, has_row, begin, width, KIND, ROWS, COLUMNS)
    if down is not None:
        for lowest in range(0, rank, RANKS):
            ranks = lowest + tl.arange(0, RANKS)
            across, along = ranks[None, :], ranks[:, None]
            left = tl.load(up + rows * rank + across, has_row & (across < rank), 0.0)
            right = tl.load(down + along * width + columns, (along < rank) & has_column, 0.0)
            values = tl.dot(left, right, values)
    tl.store(out + rows * width + columns, values * factor, has_row & has_column)


@triton.jit
def _thin_product(
    large, row_stride, inner_stride, thin, thin_stride, rank_stride, scales, sums,
    height, inner, rank, span, ROWS: tl.constexpr, INNER: tl.constexpr, RANKS: tl.constexpr,
):  # fmt: skip
    """Each program sums a `span` of the inner dimension. TF32 has as many digits as float16."""
    rows = (tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS))[:, None]
    ranks = (tl.program_id(1) * RANKS + tl.arange(0, RANKS))[None, :]
    split = tl.program_id(2)
    has_row, has_rank = rows < height, ranks < rank
    total = tl.zeros([ROWS, RANKS], tl.float32)
    for offset in range(0, span, INNER):
        at = split.to(tl.int64) * span + offset + tl.arange(0, INNER)
        across, along = at[None, :], at[:, None]
        left = tl.load(
            large + rows * row_stride + across * inner_stride, has_row & (across < inner), 0.0
        )
        right = tl.load(
            thin + along * thin_stride + ranks * rank_stride, (along < inner) & has_rank, 0.0
        )
        total = tl.dot(left.to(tl.float32), right, total)
    if scales is not None:
        total *= tl.load(scales + rows, has_row, 0.0)
    tl.store(sums + (split * height + rows) * rank + ranks, total, has_row & has_rank)


@triton.jit
def _activated(x, ACTIVATION: tl.constexpr):
    """An activation function, and its derivative. Each is x times a distribution function."""
    if ACTIVATION == "silu":
        share = tl.sigmoid(x)
        density = share * (1 - share)
    elif ACTIVATION == "gelu_tanh":  # (1 + tanh(y)) / 2 is sigmoid(2 y), and 1.596 is sqrt(8 / pi)
        share = tl.sigmoid(1.5957691216057308 * x * (1 + 0.044715 * x * x))
        density = share * (1 - share) * 1.5957691216057308 * (1 + 3 * 0.044715 * x * x)
    else:  # the normal distribution
        share = 0.5 + 0.5 * tl.erf(x * 0.7071067811865476)
        density = tl.exp(-0.5 * x * x) * 0.3989422804014327
    return x * share, share + x * density


@triton.jit
def _branches(both, scale, columns, width):
    gate = tl.load(both + columns, columns < width, 0.0).to(tl.float32)
    up = tl.load(both + width + columns, columns < width, 0.0).to(tl.float32)
    return gate * scale, up * scale


@triton.jit
def _gated(both, scale, columns, width, ACTIVATION: tl.constexpr):
    gate, up = _branches(both, scale, columns, width)
    activated, _ = _activated(gate, ACTIVATION)
    return activated * up


@triton.jit
def _gate(
    both, scales, factor, width, out, out_scales, ACTIVATION: tl.constexpr, BLOCK: tl.constexpr
):
    """Computes a row twice, first for its scale. The second time, it is read from the cache."""
    row = tl.program_id(0).to(tl.int64)
    both, scale = both + row * 2 * width, tl.load(scales + row) * factor
    squares = tl.zeros([BLOCK], tl.float32)
    for begin in range(0, width, BLOCK):
        hidden = _gated(both, scale, begin + tl.arange(0, BLOCK), width, ACTIVATION)
        squares += hidden * hidden
    out_scale = _row_scale(squares)
    tl.store(out_scales + row, out_scale)
    for begin in range(0, width, BLOCK):
        columns = begin + tl.arange(0, BLOCK)
        hidden = _gated(both, scale, columns, width, ACTIVATION)
        tl.store(out + row * width + columns, hidden * (1 / out_scale), columns < width)


@triton.jit
def _gate_gradients(both, scale, given, given_scale, columns, width, ACTIVATION: tl.constexpr):
    gate, up = _branches(both, scale, columns, width)
    activated, slope = _activated(gate, ACTIVATION)
    gradient = tl.load(given + columns, columns < width, 0.0).to(tl.float32) * given_scale
    return gradient * up * slope, gradient * activated


@triton.jit
def _gate_backward(
    both, scales, factor, given, given_scales, given_factor, width, out, out_scales,
    ACTIVATION: tl.constexpr, BLOCK: tl.constexpr,
):  # fmt: skip
    row = tl.program_id(0).to(tl.int64)
    both, scale = both + row * 2 * width, tl.load(scales + row) * factor
    given, given_scale = given + row * width, tl.load(given_scales + row) * given_factor
    squares = tl.zeros([BLOCK], tl.float32)
    for begin in range(0, width, BLOCK):
        columns = begin + tl.arange(0, BLOCK)
        gate, up = _gate_gradients(both, scale, given, given_scale, columns, width, ACTIVATION)
        squares += gate * gate + up * up
    out, out_scale = out + row * 2 * width, _row_scale(squares)
    tl.store(out_scales + row, out_scale)
    for begin in range(0, width, BLOCK):
        columns = begin + tl.arange(0, BLOCK)
        gate, up = _gate_gradients(both, scale, given, given_scale, columns, width, ACTIVATION)
        tl.store(out + columns, gate * (1 / out_scale), columns < width)
        tl.store(out + width + columns, up * (1 / out_scale), columns < width)


@triton.jit
def _convert_heads(
    x, factor, cos, sin, sign, out, head_count, pair_count, HEADS: tl.constexpr, PAIRS: tl.constexpr
):
    token = tl.program_id(0).to(tl.int64)
    heads = (tl.program_id(1) * HEADS + tl.arange(0, HEADS))[:, None]
    pairs = tl.arange(0, PAIRS)[None, :]
    is_inside = (heads < head_count) & (pairs < pair_count)
    at = (token * head_count + heads) * 2 * pair_count + pairs
    first = tl.load(x + at, is_inside).to(tl.float32)
    second = tl.load(x + at + pair_count, is_inside).to(tl.float32)
    if factor is not None:
        scale = tl.load(factor)
        first, second = first * scale, second * scale
    if cos is not None:
        cosines = tl.load(cos + token * pair_count + pairs, pairs < pair_count)
        sines = tl.load(sin + token * pair_count + pairs, pairs < pair_count) * sign
        first, second = first * cosines - second * sines, second * cosines + first * sines
    tl.store(out + at, first, is_inside)
    tl.store(out + at + pair_count, second, is_inside)
