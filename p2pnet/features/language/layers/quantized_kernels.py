"""Quantized layers on the CPU kernels. Decoding is memory-bound, so fewer bits are faster."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import cache, cached_property

import torch
from torch import Tensor, nn

from p2pnet.features.language.inference.graph_capture import Call
from p2pnet.hops.tensors import Array
from p2pnet.vnode.quantization import dequantize

logger = logging.getLogger(__name__)

_VOCABULARY = 8192  # a matrix with at least this many rows may be an LM head


class KernelLinear(nn.Module):
    """A Linear with a quantized weight. With `scores`, its outputs may be logits."""

    def __init__(
        self, parts: Mapping[str, Array], bias: Array | None, *, scores: bool = False
    ) -> None:
        super().__init__()
        self.on_arrays = _product(parts, bias, scores)

    def forward(self, x: Tensor) -> Tensor:
        return torch.from_numpy(self.on_arrays(x.numpy()))


class KernelEmbedding(nn.Module):
    """An Embedding with a quantized weight, which a TiedLinear can share."""

    def __init__(self, parts: Mapping[str, Array]) -> None:
        super().__init__()
        self._parts = dict(parts)

    @cached_property
    def on_arrays(self) -> Call:
        """`scores` on arrays; built on first use, as not all models tie their embeddings."""
        return _product(self._parts, None, scores=True)

    def forward(self, tokens: Tensor) -> Tensor:
        rows = tokens.flatten().numpy()
        taken = dequantize({suffix: array[rows] for suffix, array in self._parts.items()})
        return torch.from_numpy(taken).view(*tokens.shape, -1)

    def scores(self, x: Tensor) -> Tensor:
        """The output of the TiedLinear that shares this weight."""
        return torch.from_numpy(self.on_arrays(x.numpy()))


def _product(parts: Mapping[str, Array], bias: Array | None, scores: bool) -> Call:
    # Imported here, as a host that only trains needs no LLVM.
    from p2pnet.features.language.kernels.matmul import Product

    return Product(parts, bias, scores=scores and len(next(iter(parts.values()))) >= _VOCABULARY)


@cache
def has_kernels() -> bool:
    """Whether the compiled kernels work in this process."""
    try:
        from p2pnet.features.language.kernels import codegen, launch

        codegen.this_cpu()
    except (ImportError, OSError) as error:
        logger.warning(
            "this node cannot run code that llvmlite compiles, so language models are many times "
            "slower: install it, or allow that (%s)",
            error,
        )
        return False
    launch.use_threads(torch._C.__file__, torch.get_num_threads)
    return True
