"""Layers whose weights stay packed in memory, where that is faster than unpacked ones.

Computing a token reads every weight once, so fewer bits take less time. For int8 and int4
activations are rounded for the product: to 8 bits in groups, or without ONNX Runtime to bfloat16.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping
from functools import cache, cached_property

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.hops.tensors import Array
from p2pnet.kernels.packing import BFLOAT16, GROUP, INT4, INT8, SCALES, pack, split, unpack
from p2pnet.vnode.batching import largest
from p2pnet.vnode.tapes import Call

logger = logging.getLogger(__name__)

_VOCABULARY = 8192  # rows, from which a matrix gives scores of words
_REFINED, _REFINED_ROWS = 256, 64
_MANY = 4  # rows, as of a prompt, or of several texts
_PROMPT = 12  # rows, from which it is faster to widen int8 first
_WIDENED = 1 << 20  # values at a time
_PREPARED = 1 << 23  # values at a time, for which there is memory as float32
_SLOWER = 1.2  # is still better, as packed weights need less memory
Product = Callable[[Tensor], Tensor]


class PackedLinear(nn.Module):
    """A Linear with a packed weight. `scores`: see `product_of`."""

    def __init__(
        self, parts: Mapping[str, Array], bias: Array | None, *, scores: bool = False
    ) -> None:
        super().__init__()
        self.on_arrays = product_of(parts, bias, scores=scores)

    def forward(self, x: Tensor) -> Tensor:
        return torch.from_numpy(self.on_arrays(x.numpy()))


class PackedEmbedding(nn.Module):
    """An Embedding with a packed weight, which a TiedLinear can share."""

    def __init__(self, parts: Mapping[str, Array]) -> None:
        super().__init__()
        self._parts = dict(parts)

    @cached_property
    def on_arrays(self) -> Call:
        """`scores`; made when it is asked for, as not all models share their words."""
        return product_of(self._parts, scores=True)

    def forward(self, tokens: Tensor) -> Tensor:
        rows = tokens.flatten().numpy()
        taken = unpack({suffix: array[rows] for suffix, array in self._parts.items()})
        return torch.from_numpy(taken).view(*tokens.shape, -1)

    def scores(self, x: Tensor) -> Tensor:
        """See `p2pnet.vnode.modules.Embedding`."""
        return torch.from_numpy(self.on_arrays(x.numpy()))


def product_of(
    parts: Mapping[str, Array], bias: Array | None = None, *, scores: bool = False
) -> Call:
    """Multiplies inputs [..., columns] with a packed matrix, and adds a bias.

    `scores`: if there are as many outputs as words, they need more digits than others.
    """
    scores = scores and len(next(iter(parts.values()))) >= _VOCABULARY
    if has_kernels():
        from p2pnet.kernels import products

        return products.Product(parts, bias, scores=scores)
    if BFLOAT16 in parts:
        matrix = torch.from_numpy(parts[BFLOAT16].view(np.int16)).view(torch.bfloat16)
        exact = _has_halves() and bool(matrix.isfinite().all())
        multiply = on_arrays(_halved(matrix) if exact else _rounding(matrix))
        scores &= not exact
    else:
        multiply = on_arrays(_by_torch(parts))
    product = _refining(multiply, parts) if scores else multiply
    return product if bias is None else lambda x: product(x) + bias


def _refining(multiply: Call, parts: Mapping[str, Array]) -> Call:
    def refined(x: Array) -> Array:
        found = multiply(x)
        if math.prod(x.shape[:-1]) <= _REFINED_ROWS:
            _refine(found, x, parts)
        return found

    return refined


def on_arrays(product: Product) -> Call:
    """The same for arrays."""
    return lambda x: product(torch.from_numpy(x)).numpy()


@cache
def _has_halves() -> bool:
    """Whether torch has the kernel of `_halved` for this processor."""
    try:
        _halved(torch.ones(1, 1))(torch.ones(1, 1))
    except (RuntimeError, AttributeError):
        return False
    return True


def _halved(matrix: Tensor) -> Product:
    """Multiplies float32 with weights that are kept as float16, by FBGEMM.

    That has more digits than bfloat16, and smaller exponents: so very large or small weights are
    scaled. Several rows take little longer than one, as each weight is read and widened once.
    """
    largest = float(matrix.abs().max())
    scale = 1.0 if 2**-6 < largest < 2**15 or not largest else 2.0 ** math.frexp(largest)[1]
    some = max(1, _PREPARED // matrix.shape[1])
    blocks = [
        torch.ops.quantized.linear_prepack_fp16(block.float() / scale, None)
        for block in torch.split(matrix, some)
    ]
    multiply = torch.ops.quantized.linear_dynamic_fp16

    def product(x: Tensor) -> Tensor:
        found = [multiply(x, block) for block in blocks]
        whole = found[0] if len(found) == 1 else torch.cat(found, dim=-1)
        return whole if scale == 1.0 else whole * scale

    return product


def _refine(found: Array, x: Array, parts: Mapping[str, Array]) -> None:
    """Computes the largest values anew, in float32.

    Scores of words are large numbers that differ little, which bfloat16 has no digits for.
    """
    for place in np.ndindex(x.shape[:-1]):
        likeliest = largest(found[place], _REFINED)
        words = unpack({suffix: array[likeliest] for suffix, array in parts.items()})
        found[place][likeliest] = np.einsum("ij,j", words, x[place])  # `@` would start threads


def _rounding(matrix: Tensor) -> Product:
    def product(x: Tensor) -> Tensor:
        if x.shape[:-1].numel() >= _MANY:
            return _widened(x, matrix)
        return F.linear(x.bfloat16(), matrix).float()

    return product


def _widened(x: Tensor, matrix: Tensor) -> Tensor:
    """Multiplies in float32, with a part of the matrix after another in the processor's cache."""
    rows, columns = matrix.shape
    some = max(1, _WIDENED // columns)
    if some >= rows:
        return F.linear(x, matrix.float())
    found = x.new_empty(*x.shape[:-1], rows)
    for begin in range(0, rows, some):
        found[..., begin : begin + some] = F.linear(x, matrix[begin : begin + some].float())
    return found


@cache
def has_kernels() -> bool:
    """Whether `p2pnet.kernels` work here."""
    try:
        from p2pnet.kernels import code, plans

        code.this_cpu()
    except ImportError:
        logger.warning(
            "this node computes language models faster after `pip install 'p2pnet[fast]'`"
        )
        return False
    except (OSError, RuntimeError) as error:
        logger.warning("this node computes language models slowly, by torch: %s", error)
        return False
    plans.use_threads(torch._C.__file__, torch.get_num_threads)
    return True


def _by_torch(parts: Mapping[str, Array]) -> Product:
    if INT8 in parts:
        bytes_, scales = (torch.from_numpy(parts[it]) for it in (INT8, SCALES))
        short = scales.bfloat16()

        def product(x: Tensor) -> Tensor:
            if x.shape[:-1].numel() >= _PROMPT:
                return _widened(x, bytes_) * scales
            return _rounded(x, lambda rows: torch.ops.aten._weight_int8pack_mm(rows, bytes_, short))

        return product
    values = torch.from_numpy(split(parts[INT4]).astype(np.int32))
    packed = torch.ops.aten._convert_weight_to_int4pack_for_cpu(values, 1)
    scale, low = torch.from_numpy(parts[SCALES].astype(np.float32)).unbind(2)
    # torch has the value of 8 where the state has that of 0.
    terms = torch.stack([scale, low + 8 * scale], dim=2).transpose(0, 1).bfloat16().contiguous()
    multiply = torch.ops.aten._weight_int4pack_mm_for_cpu
    return lambda x: _rounded(x, lambda rows: multiply(rows, packed, GROUP, terms))


def _rounded(x: Tensor, multiply: Product) -> Tensor:
    """By a kernel that takes rows of bfloat16."""
    found = multiply(x.reshape(-1, x.shape[-1]).bfloat16()).float()
    return found.view(*x.shape[:-1], -1)


@cache
def is_faster(kind: str) -> bool:
    """Whether this machine computes a token about as fast with that form as with float32.

    The matrix is larger than a processor's cache, as those of a whole model are.
    """
    matrix = np.random.default_rng(0).standard_normal((4096, 2048), np.float32)
    x, whole = np.ones((1, 2048), np.float32), torch.from_numpy(matrix)
    try:
        packed = product_of(pack(matrix, kind))
        return _took_s(packed, x) < _SLOWER * _took_s(on_arrays(lambda x: F.linear(x, whole)), x)
    except (RuntimeError, AttributeError):  # no such kernel here
        return False


def _took_s(product: Call, x: Array) -> float:
    times = []
    for _ in range(8):
        began = time.perf_counter()
        product(x)
        times.append(time.perf_counter() - began)
    return min(times)
