"""Quantized layers whose weights stay on the disk; see `p2pnet.compute.weights`.

They are only for training, where they give the same bits as the layers in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from p2pnet.compute.backends.backend import Layer
from p2pnet.compute.devices import copied
from p2pnet.compute.operations.projections import FrozenMatrix
from p2pnet.compute.stored_weights import StoredWeight
from p2pnet.compute.weights.dequantize import dequantized
from p2pnet.compute.weights.frozen_layer import multiply
from p2pnet.compute.weights.layer_window import LayerWindow
from p2pnet.compute.weights.quantized import QuantizedLinear, selected
from p2pnet.compute.weights.quantized_kernels import KernelLinear, can_add_products
from p2pnet.hops.tensors import Array

if TYPE_CHECKING:
    from p2pnet.compute.backends.cpu.kernels.launch import Plan


class StreamedRows(FrozenMatrix):
    """A matrix that is used a few rows at a time, such as the output layer's."""

    def __init__(
        self, parts: Mapping[str, Array], bias: Array | None, device: torch.device
    ) -> None:
        super().__init__()
        self._parts, self._device = parts, device
        self.bias = None if bias is None else copied(np.asarray(bias)).to(device)
        self.vocabulary, self.columns = StoredWeight(parts).shape

    def rows(self, which: Tensor | slice, columns: slice = slice(None)) -> Tensor:
        some = which if isinstance(which, slice) else which.cpu().numpy()
        read = {suffix: copied(part[some]).to(self._device) for suffix, part in self._parts.items()}
        return dequantized(selected(read, slice(None), columns, self.columns))

    forward: Callable[..., Tensor] = multiply


class StreamedEmbedding(StreamedRows):
    """An Embedding, whose weight a TiedLinear can share."""

    def forward(self, tokens: Tensor) -> Tensor:
        return self.rows(tokens.flatten()).view(*tokens.shape, -1)

    scores = multiply


class StreamedLinear(StreamedRows, Layer):
    """A Linear whose weight is in memory while a window is at its layer."""

    def __init__(
        self,
        parts: Mapping[str, Array],
        bias: Array | None,
        device: torch.device,
        kernels: bool,
        window: LayerWindow,
        layer: int,
    ) -> None:
        def load() -> FrozenMatrix:
            read = {suffix: np.asarray(part) for suffix, part in parts.items()}
            if kernels:
                return KernelLinear(read, None, exact=True)
            return QuantizedLinear(read, None, device)

        super().__init__(parts, bias, device)
        self.can_add_product = kernels and can_add_products()
        self._loaded = window.add(layer, load)

    def rows(self, which: Tensor | slice, columns: slice = slice(None)) -> Tensor:
        return self._loaded().rows(which, columns)

    def product_plan(
        self, total: Array, x: Array, rows: slice, columns: slice, *, transposed: bool
    ) -> Plan:
        return self._loaded().product_plan(total, x, rows, columns, transposed=transposed)
