"""Quantized layers in torch, for any device: used where the CPU kernels are not.

Each pass dequantizes a few rows at a time, to the same values as `compute.quantization`. So a GPU
holds no more than is reserved for the quantized weights. To decode, it uses `device_products`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

import torch
import torch.nn.functional as F
from torch import Tensor

from p2pnet.compute.backends.backend import Layer
from p2pnet.compute.devices import copied
from p2pnet.compute.operations.projections import FrozenMatrix
from p2pnet.compute.quantization import INT4
from p2pnet.compute.stored_weights import StoredWeight
from p2pnet.compute.weights.dequantize import dequantized
from p2pnet.compute.weights.device_products import (
    Product,
    fused_product,
    has_fused_product,
)
from p2pnet.compute.weights.frozen_layer import multiply
from p2pnet.hops.tensors import Array

Stored = TypeVar("Stored", Tensor, Array)

# Weights dequantized at a time in inference: what fits a CPU's cache; on a GPU, enough for few
# launches.
_CPU_VALUES, _GPU_VALUES = 1 << 18, 1 << 22
_FUSED_TOKENS_MAX = 16  # more share the cost of dequantizing, and get float32 products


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

    Decoding int4 on a GPU needs the fused kernel's layout, which training cannot read. A model and
    its adapters share this matrix, and memory is reserved for it once. So the GPU holds the layout
    that was used last, and from the first inference on the main memory keeps the stored one.
    """

    def __init__(
        self, parts: Mapping[str, Array], bias: Array | None, device: torch.device
    ) -> None:
        super().__init__()
        kind = StoredWeight(parts).kind
        self._device = device
        shape = StoredWeight(parts).shape
        self._can_fuse = device.type != "cpu" and has_fused_product(kind, device, _tested(*shape))
        self._has_two_layouts = self._can_fuse and kind == INT4
        # In the stored layout; `_parts` is empty while the device has the other one.
        self._parts = {suffix: copied(array).to(device) for suffix, array in parts.items()}
        self._host_parts: dict[str, Tensor] = {}
        self._fused: Product | None = None
        self.bias = None if bias is None else copied(bias).to(device)
        self.vocabulary, self.columns = shape
        self._step = max(1, (_CPU_VALUES if device.type == "cpu" else _GPU_VALUES) // self.columns)

    def rows(self, which: Tensor | slice, columns: slice = slice(None)) -> Tensor:
        if not self._parts and isinstance(which, Tensor):  # a lookup, which decoding needs too
            some = selected(self._host_parts, which.cpu(), columns, self.columns)
            return dequantized(some).to(self._device)
        return dequantized(selected(self.parts(), which, columns, self.columns))

    def parts(self) -> Mapping[str, Tensor]:
        if not self._parts:
            self._fused = None
            self._parts = {name: part.to(self._device) for name, part in self._host_parts.items()}
        return self._parts

    def infer(self, x: Tensor) -> Tensor:
        tokens, shape = x.reshape(-1, self.columns), (*x.shape[:-1], self.vocabulary)
        if self._can_fuse and (len(tokens) <= _FUSED_TOKENS_MAX or self._has_two_layouts):
            found = self._fused_product()(tokens.contiguous()).view(shape)
        else:
            found = x.new_empty(shape)
            for begin in range(0, self.vocabulary, self._step):
                some = slice(begin, begin + self._step)
                found[..., some] = F.linear(x, self.rows(some))
        return found if self.bias is None else found.add_(self.bias)

    def _fused_product(self) -> Product:
        if self._fused is None:
            if self._has_two_layouts:
                if not self._host_parts:
                    self._host_parts = {name: part.cpu() for name, part in self._parts.items()}
                self._parts = {}
            self._fused = fused_product(self._parts or self._host_parts, self._device)
        return self._fused


def _tested(rows: int, columns: int) -> tuple[int, int]:
    """A small shape that is aligned like this one. Some kernels need multiples of 8 to 128."""
    return 128 + rows % 128, 128 + columns % 128


class QuantizedLinear(_Matrix, Layer):
    """A Linear with a quantized weight."""

    forward = multiply


class QuantizedEmbedding(_Matrix):
    """An Embedding with a quantized weight, which a TiedLinear can share."""

    def __init__(self, parts: Mapping[str, Array], device: torch.device) -> None:
        super().__init__(parts, None, device)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.rows(tokens.flatten()).view(*tokens.shape, -1)

    scores = multiply  # the output of the TiedLinear that shares this weight
