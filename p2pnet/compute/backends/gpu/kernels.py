"""The operations around float16 products, in plain torch.

**Why no product overflows.** Each row of activations is scaled to a norm below 2**7, and each
weight to a Frobenius norm below 2**6. By the Cauchy-Schwarz inequality, no result then reaches
2**13. float16 ends at 2**16, which leaves room for an adapter of seven times the weight's norm.
Typical values are near 1, far above the 2**-14 below which float16 loses precision.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

import torch
from torch import Tensor

from p2pnet.compute.operations.gates import gated
from p2pnet.compute.operations.projections import Projection
from p2pnet.compute.rope import Angles

ROW_NORM_MAX, WEIGHT_NORM_MAX = 2.0**7, 2.0**6
NORM_MIN = 2.0**-60  # stands in for smaller norms, whose squares float32 cannot hold
EXPONENT_BITS = 0x7F800000  # of a float32
_BLOCK_VALUES = 1 << 24  # of a float32 temporary, so that a long sample needs no large ones


class Scaled(NamedTuple):
    """The float32 matrix `values * scales * factor`.

    Attributes:
        values: float16 [rows, columns].
        scales: float32 [rows, 1].
    """

    values: Tensor
    scales: Tensor
    factor: float = 1.0

    def rows(self, some: slice) -> Scaled:
        return self._replace(values=self.values[some], scales=self.scales[some])

    def columns(self, some: slice) -> Scaled:
        return self._replace(values=self.values[:, some])


def scales_for(norms: Tensor, norm_max: float) -> Tensor:
    """The least powers of two that, as divisors, bring these norms below `norm_max`."""
    powers = (norms.clamp_min(NORM_MIN).view(torch.int32) & EXPONENT_BITS).view(torch.float32)
    return powers * (2 / norm_max)


def weight_scale(norm: float) -> float:
    """Like `scales_for`, for a weight's Frobenius norm."""
    return math.ldexp(1 / WEIGHT_NORM_MAX, math.frexp(max(norm, NORM_MIN))[1])


def product(left: Tensor, right: Tensor, out: Tensor | None = None) -> Tensor:
    """`left @ right` in float16, with sums in float32."""
    if not left.is_cpu:
        return torch.mm(left, right, out=out)
    found = left.float() @ right.float()  # most CPUs have no float16 arithmetic
    return found.half() if out is None else out.copy_(found)


def wide_product(left: Tensor, right: Tensor) -> Tensor:
    """Like `product`, with a float32 result."""
    if _has_wide_product(left.device):
        return torch.mm(left, right, out_dtype=torch.float32)
    return left.float() @ right.float()


@cache
def _has_wide_product(device: torch.device) -> bool:
    """torch has it from version 2.8 on, and only for some GPUs."""
    ones = torch.ones(16, 16, dtype=torch.float16, device=device)
    try:
        torch.mm(ones, ones, out_dtype=torch.float32)
    except (TypeError, RuntimeError):
        return False
    return True


def blocks(rows: int, columns: int) -> Iterator[slice]:
    """Divides the rows of a matrix."""
    step = max(1, _BLOCK_VALUES // columns)
    return (slice(begin, min(begin + step, rows)) for begin in range(0, rows, step))


def empty_scaled(rows: int, columns: int, device: torch.device) -> Scaled:
    values = torch.empty(rows, columns, dtype=torch.float16, device=device)
    return Scaled(values, torch.empty(rows, 1, device=device))


class Kernels:
    """Needs no compiler. None of its methods is differentiable."""

    name = "torch"

    def to_half(self, *parts: Tensor) -> Scaled:
        """Concatenates the columns of float32 matrices, and scales each row."""
        x = parts[0] if len(parts) == 1 else torch.cat(parts, 1)
        found = empty_scaled(len(x), x.shape[1], x.device)
        _write_rows(found, x)
        return found

    def to_float(self, x: Scaled) -> Tensor:
        return x.values * (x.scales * x.factor)

    def write_weight(self, out: Tensor, layer: Projection, scale: float) -> None:
        """Writes a layer's weight plus its LoRA update, divided by `scale`, as float16."""
        for some in blocks(*out.shape):
            weight, own = layer.weight, layer.stored(some)
            rows = weight[own] if isinstance(weight, Tensor) else weight.rows(own)
            if layer.pair is not None:
                rows = torch.addmm(rows, layer.pair[1][some], layer.pair[0])
            torch.mul(rows, 1 / scale, out=out[some])

    def thin_product(self, large: Tensor, thin: Tensor, scales: Tensor | None = None) -> Tensor:
        """`large @ thin * scales`. `large` is float16, and the rest float32."""
        columns = self.to_half(thin.T)
        found = wide_product(large, columns.values.T).mul_(columns.scales.T)
        return found if scales is None else found.mul_(scales)

    def gate(self, activation: str, both: Scaled) -> Scaled:
        """The product of a gated MLP's two branches, which are side by side in `both`."""
        rows, columns = both.values.shape
        found = empty_scaled(rows, columns // 2, both.values.device)
        for some in blocks(rows, columns // 2):
            branches = self._branches(both.rows(some))
            _write_rows(found.rows(some), gated(activation, *branches))
        return found

    def gate_backward(self, activation: str, both: Scaled, gradient: Scaled) -> Scaled:
        """The gradient of `both`, from that of `gate`."""
        rows, columns = both.values.shape
        found = empty_scaled(rows, columns, both.values.device)
        for some in blocks(rows, columns // 2):
            branches = [each.requires_grad_() for each in self._branches(both.rows(some))]
            with torch.enable_grad():
                hidden = gated(activation, *branches)
            parts = torch.autograd.grad(hidden, branches, self.to_float(gradient.rows(some)))
            _write_rows(found.rows(some), *parts)
        return found

    def convert_heads(
        self, x: Tensor, factor: Tensor | None = None, angles: Angles | None = None, sign: int = 1
    ) -> Tensor:
        """Converts [tokens, heads, values] from float32 to float16, or back.

        Args:
            factor: a scalar by which it is multiplied.
            angles: by which RoPE rotates it, backwards if `sign` is -1.
        """
        dtype = torch.float32 if x.dtype == torch.float16 else torch.float16
        found, x = x.new_empty(x.shape, dtype=dtype), x.float()
        if angles is None:
            return found.copy_(x) if factor is None else torch.mul(x, factor, out=found)
        cos, sin = angles if factor is None else (each * factor for each in angles)
        half = cos.shape[-1]
        first, second, rest = torch.split(x, [half, half, x.shape[-1] - 2 * half], -1)
        torch.addcmul(first * cos, second, sin, value=-sign, out=found[..., :half])
        torch.addcmul(second * cos, first, sin, value=sign, out=found[..., half : 2 * half])
        found[..., 2 * half :] = rest if factor is None else rest * factor
        return found

    def _branches(self, both: Scaled) -> list[Tensor]:
        return [self.to_float(both._replace(values=each)) for each in both.values.chunk(2, 1)]


def _write_rows(out: Scaled, *parts: Tensor) -> None:
    norms = torch.linalg.vector_norm(parts[0], dim=1, keepdim=True)
    for part in parts[1:]:
        norms = norms.hypot(torch.linalg.vector_norm(part, dim=1, keepdim=True))
    out.scales.copy_(scales_for(norms, ROW_NORM_MAX))
    for part, values in zip(parts, out.values.chunk(len(parts), 1), strict=True):
        torch.div(part, out.scales, out=values)
