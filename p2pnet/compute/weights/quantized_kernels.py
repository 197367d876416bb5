"""Quantized layers on the CPU kernels. Decoding is memory-bound, so fewer bits are faster.

Training reads the same memory, so a served model and its adapters need the weights only once.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import cache, cached_property
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from p2pnet.base.installation import install_command
from p2pnet.compute.backends.backend import Layer
from p2pnet.compute.devices import copied
from p2pnet.compute.operations.projections import FrozenMatrix
from p2pnet.compute.quantization import dequantize
from p2pnet.compute.stored_weights import StoredWeight
from p2pnet.compute.weights.dequantize import dequantized
from p2pnet.compute.weights.frozen_layer import multiply
from p2pnet.compute.weights.quantized import selected
from p2pnet.hops.tensors import Array

if TYPE_CHECKING:
    from p2pnet.compute.backends.cpu.kernels.launch import Plan
    from p2pnet.compute.backends.cpu.kernels.matmul import Product

logger = logging.getLogger(__name__)

_VOCABULARY = 8192  # a matrix with at least this many rows may be an LM head


class KernelLinear(FrozenMatrix, Layer):
    """A Linear with a quantized weight. With `scores`, its outputs may be logits.

    Attributes:
        is_exact: it can be trained through; always true with `exact`. See `Product`.
    """

    def __init__(
        self,
        parts: Mapping[str, Array],
        bias: Array | None,
        *,
        scores: bool = False,
        exact: bool = False,
    ) -> None:
        super().__init__()
        self.on_arrays = _product(parts, bias, scores, exact)
        self.can_add_product = can_add_products()
        self.is_exact = self.on_arrays.is_exact
        self.bias = None if bias is None else copied(bias)
        self.vocabulary, self.columns = StoredWeight(parts).shape

    def rows(self, which: Tensor | slice, columns: slice = slice(None)) -> Tensor:
        if isinstance(which, slice):
            which = torch.arange(*which.indices(self.vocabulary))
        begin, end, _ = columns.indices(self.columns)
        found = torch.empty(len(which), end - begin)  # aligned by torch, as products depend on it
        self.on_arrays.dequantize(which.numpy(), found.numpy(), begin)
        return found

    def product_plan(
        self, total: Array, x: Array, rows: slice, columns: slice, *, transposed: bool
    ) -> Plan:
        from p2pnet.compute.backends.cpu.kernels.float_matmul import product_plan

        return product_plan(total, x, self.on_arrays, rows, columns, transposed=transposed)

    def infer(self, x: Tensor) -> Tensor:
        return torch.from_numpy(self.on_arrays(x.numpy()))

    forward = multiply


class KernelEmbedding(FrozenMatrix):
    """An Embedding with a quantized weight, which a TiedLinear can share."""

    def __init__(self, parts: Mapping[str, Array]) -> None:
        super().__init__()
        self._parts, self.bias = dict(parts), None
        self.vocabulary, self.columns = StoredWeight(parts).shape

    @cached_property
    def on_arrays(self) -> Product:
        """`infer` on arrays; built on first use, as not all models tie their embeddings."""
        return _product(self._parts, None, scores=True, exact=False)

    def forward(self, tokens: Tensor) -> Tensor:
        rows = tokens.flatten().numpy()  # numpy is faster for the few tokens of a decode step
        taken = dequantize({suffix: array[rows] for suffix, array in self._parts.items()})
        return torch.from_numpy(taken).view(*tokens.shape, -1)

    def rows(self, which: Tensor | slice, columns: slice = slice(None)) -> Tensor:
        some = which if isinstance(which, slice) else which.numpy()
        parts = selected(self._parts, some, columns, self.columns)
        return dequantized({suffix: copied(array) for suffix, array in parts.items()})

    def infer(self, x: Tensor) -> Tensor:
        return torch.from_numpy(self.on_arrays(x.numpy()))

    scores = multiply  # the output of the TiedLinear that shares this weight


def _product(parts: Mapping[str, Array], bias: Array | None, scores: bool, exact: bool) -> Product:
    # Imported here, as a host without quantized weights needs no LLVM.
    from p2pnet.compute.backends.cpu.kernels.matmul import Product

    is_large = StoredWeight(parts).shape[0] >= _VOCABULARY
    return Product(parts, bias, scores=scores and is_large, exact=exact)


def can_add_products() -> bool:
    """Whether this CPU trains short packs with `float_matmul`."""
    from p2pnet.compute.backends.cpu.kernels.codegen import this_cpu

    return this_cpu().has("avx2", "fma")  # on ARM, a BLAS may have matrix units


@cache
def has_kernels() -> bool:
    """Whether the compiled kernels work in this process."""
    try:
        from p2pnet.compute.backends.cpu.kernels import codegen

        codegen.this_cpu()
    except (ImportError, OSError) as error:
        logger.warning(
            "this node cannot run code that llvmlite compiles, so language models are many times "
            "slower: allow that, or install it with `%s` (%s)",
            install_command("llvmlite"),
            error,
        )
        return False
    return True
