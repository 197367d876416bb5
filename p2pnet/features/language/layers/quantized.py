"""Quantized layers in torch, for any device: used where the CPU kernels are not.

Each pass dequantizes a few rows at a time, to the same values as `vnode.quantization`. So a GPU
holds no more than is reserved for the quantized weights. To decode, it uses `device_products`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

import torch
import torch.nn.functional as F
from torch import Tensor

from p2pnet.features.language.layers.device_products import fused_product, has_fused_product
from p2pnet.features.language.layers.projections import FrozenMatrix
from p2pnet.hops.tensors import Array
from p2pnet.vnode.layers.devices import copied
from p2pnet.vnode.quantization import BFLOAT16, GROUP, INT4, INT8, SCALES
from p2pnet.vnode.stored_weights import StoredWeight

Stored = TypeVar("Stored", Tensor, Array)

# Weights dequantized at a time in inference: what fits a CPU's cache; on a GPU, enough for few
# launches.
_CPU_VALUES, _GPU_VALUES = 1 << 18, 1 << 22
_FUSED_TOKENS_MAX = 16  # more share the cost of dequantizing, and get float32 products


def dequantized(parts: Mapping[str, Tensor]) -> Tensor:
    """`vnode.quantization.dequantize` in torch."""
    if BFLOAT16 in parts:
        return parts[BFLOAT16].float()
    scales = parts[SCALES].float()
    if INT8 in parts:
        return parts[INT8].float().mul_(scales[:, None])
    pairs = parts[INT4].short()  # each nibble gets a byte, which is faster than interleaving
    values = (pairs * 16).bitwise_or_(pairs).bitwise_and_(0x0F0F).view(torch.uint8)
    groups = torch.unflatten(values.float(), 1, (-1, GROUP))
    return groups.mul_(scales[..., :1]).add_(scales[..., 1:]).flatten(1)


def selected(
    parts: Mapping[str, Stored], rows: Any, columns: slice, width: int
) -> dict[str, Stored]:
    """Some rows and columns of a quantized matrix that has `width` columns."""
    begin, end, _ = columns.indices(width)
    return {
        suffix: part[rows]
        if part.ndim == 1
        else part[rows, part.shape[1] * begin // width : part.shape[1] * end // width]
        for suffix, part in parts.items()
    }


class _Matrix(FrozenMatrix):
    """A quantized matrix on a device, and a bias.

    Attributes:
        is_exact: it can be trained through; always true with `exact`. Otherwise a GPU has only the
            layout of the int4 kernel, and `rows` come from the host's memory.
    """

    def __init__(
        self,
        parts: Mapping[str, Array],
        bias: Array | None,
        device: torch.device,
        exact: bool = True,
    ) -> None:
        super().__init__()
        kind = StoredWeight(parts).kind
        is_fused = device.type != "cpu" and not (exact and kind == INT4)
        is_fused = is_fused and has_fused_product(kind, device)
        self.is_exact, self._device = not (is_fused and kind == INT4), device
        home = device if self.is_exact else "cpu"
        self._parts = {suffix: copied(array).to(home) for suffix, array in parts.items()}
        self._fused = fused_product(self._parts, device) if is_fused else None
        self.bias = None if bias is None else copied(bias).to(device)
        self.vocabulary, self.columns = StoredWeight(parts).shape
        self._step = max(1, (_CPU_VALUES if device.type == "cpu" else _GPU_VALUES) // self.columns)

    def rows(self, which: Tensor | slice, columns: slice = slice(None)) -> Tensor:
        if isinstance(which, Tensor) and not self.is_exact:
            which = which.cpu()
        return dequantized(selected(self._parts, which, columns, self.columns)).to(self._device)

    def infer(self, x: Tensor) -> Tensor:
        tokens, shape = x.reshape(-1, self.columns), (*x.shape[:-1], self.vocabulary)
        if self._fused and (len(tokens) <= _FUSED_TOKENS_MAX or not self.is_exact):
            found = self._fused(tokens.contiguous()).view(shape)
        else:
            found = x.new_empty(shape)
            for begin in range(0, self.vocabulary, self._step):
                some = slice(begin, begin + self._step)
                found[..., some] = F.linear(x, self.rows(some))
        return found if self.bias is None else found.add_(self.bias)


class QuantizedLinear(_Matrix):
    """A Linear with a quantized weight."""

    forward = FrozenMatrix.multiply


class QuantizedEmbedding(_Matrix):
    """An Embedding with a quantized weight, which a TiedLinear can share."""

    def __init__(
        self, parts: Mapping[str, Array], device: torch.device, exact: bool = True
    ) -> None:
        super().__init__(parts, None, device, exact)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.rows(tokens.flatten()).view(*tokens.shape, -1)

    scores = FrozenMatrix.multiply  # the output of the TiedLinear that shares this weight
