"""Linear layers in the training of packed networks: float32 products with LoRA, and gradients.

A frozen weight stays in its stored format, and is dequantized block by block in each pass (Dettmers
et al., "QLoRA", NeurIPS 2023). The blocks depend only on the layer's shape and the device, so the
bits are the same whether or not a host has fused the layer with others, or laid it out for the
kernels. Each tile of a product (`p2pnet.graph.tiles`) dequantizes only its own rows or columns.

The exception is a short pack in an inner loop, which a kernel multiplies. See also
`fused_training`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor, nn

from p2pnet.compute.operations.lora import Pair
from p2pnet.compute.parallel import IS_FUSED
from p2pnet.compute.tiles import in_tiles, product, tiles
from p2pnet.hops.tensors import Array

if TYPE_CHECKING:
    from p2pnet.compute.backends.cpu.kernels.launch import Plan

_BLOCK_VALUES = 1 << 21  # smaller blocks make the products slower
_GPU_BLOCK_VALUES = 1 << 25  # on a GPU, each block costs several kernel launches
_SHORT_PACK_TOKENS = 512  # with more, a BLAS makes up for dequantizing into main memory


class FrozenMatrix(nn.Module):
    """A layer with a quantized weight. With autograd enabled, its products are in float32.

    Attributes:
        vocabulary, columns: the weight's shape.
        can_add_product: whether it implements `product_plan`.
    """

    vocabulary: int
    columns: int
    bias: Tensor | None
    can_add_product = False

    def rows(self, which: Tensor | slice, columns: slice = slice(None)) -> Tensor:
        """Some rows of the weight as float32, with the values of `compute.quantization`.

        `columns` must begin and end with a group of the quantization.
        """
        raise NotImplementedError

    def parts(self) -> Mapping[str, Tensor] | None:
        """The weight's tensors by suffix, as in `compute.quantization`; None if it has none."""
        return None

    def product_plan(
        self, total: Array, x: Array, rows: slice, columns: slice, *, transposed: bool
    ) -> Plan:
        """Plans to add `x @ self.rows(rows, columns)` to `total`, or that with the transpose."""
        raise NotImplementedError

    def infer(self, x: Tensor) -> Tensor:
        """Like `F.linear(x, weight, bias)` without autograd. It may round unlike training."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class Projection:
    """A linear layer with its LoRA matrices, and a backward pass that needs no autograd graph.

    Attributes:
        weight: a float32 weight, or a matrix that has this layer's `size` rows from `first` on.
    """

    weight: Tensor | FrozenMatrix
    bias: Tensor | None
    pair: Pair | None
    first: int
    size: int

    @staticmethod
    def of(layer: nn.Module, pair: Pair | None = None, rows: slice = slice(None)) -> Projection:
        """The projection of a Linear, of a tied Embedding, or of some rows of a `FrozenMatrix`."""
        if isinstance(layer, nn.Linear | nn.Embedding):
            bias = getattr(layer, "bias", None)
            return Projection(layer.weight, bias, pair, 0, len(layer.weight))
        assert isinstance(layer, FrozenMatrix)
        first, end, _ = rows.indices(layer.vocabulary)
        bias = None if layer.bias is None else layer.bias[rows]
        return Projection(layer, bias, pair, first, end - first)

    @property
    def tensors(self) -> tuple[Tensor | None, ...]:
        """What may need a gradient: the weight, the bias, and LoRA's A and B."""
        weight = self.weight if isinstance(self.weight, Tensor) else None
        return weight, self.bias, *(self.pair or (None, None))

    @property
    def learns(self) -> bool:
        """Whether `parameter_gradients` needs the input."""
        return any(tensor is not None and tensor.requires_grad for tensor in self.tensors)

    @property
    def has_kernel(self) -> bool:
        """Whether its weight has a `product_plan`."""
        return isinstance(self.weight, FrozenMatrix) and self.weight.can_add_product

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor | None]:
        """The output for [tokens, values], and LoRA's low-rank activations, [rank, tokens]."""
        output = x.new_empty(len(x), self.size)
        # Thin products are up to six times faster with the rank first.
        low = None if self.pair is None else self.pair[0] @ x.T
        fused, columns = self._fused_for(len(x)), slice(0, x.shape[1])

        def compute(tile: slice) -> None:
            if fused is None:
                for some, rows in self._blocks(tile, columns, x.device):
                    product(x, rows.T, _cut(output, 1, some))
            else:
                total = _cut(output, 1, tile).zero_()
                _add_product(fused, total, x, self.stored(tile), columns, transposed=True)
            if self.bias is not None:
                _cut(output, 1, tile).add_(_cut(self.bias, 0, tile))
            if self.pair is not None and low is not None:
                _cut(output, 1, tile).addmm_(low.T, _cut(self.pair[1], 0, tile).T)

        in_tiles(compute, _tiles(self.size, x.numel()))
        return output, low

    def backward(
        self, gradient: Tensor, x: Tensor | None, low: Tensor | None, for_x: Tensor | None
    ) -> list[Tensor | None]:
        """Adds the input's gradient to `for_x`, and returns the gradients of `tensors`.

        `x` is needed only if the layer `learns`.
        """
        found: list[Tensor | None] = [None] * 4
        for_low = None if self.pair is None else self.pair[1].T.contiguous() @ gradient.T
        fused, own = self._fused_for(len(gradient)), slice(0, self.size)

        def add_to(total: Tensor, tile: slice) -> None:
            total = _cut(total, 1, tile)
            if fused is None:
                for some, rows in self._blocks(own, tile, total.device):
                    product(_cut(gradient, 1, some), rows, total, beta=1)
            else:
                _add_product(fused, total, gradient, self.stored(own), tile, transposed=False)
            if self.pair is not None and for_low is not None:
                total.addmm_(for_low.T, _cut(self.pair[0], 1, tile))

        if for_x is not None:
            in_tiles(partial(add_to, for_x), _tiles(for_x.shape[1], gradient.numel()))
        if x is not None and isinstance(self.weight, Tensor) and self.weight.requires_grad:
            found[0] = product(gradient.T, x)
        if self.bias is not None and self.bias.requires_grad:
            found[1] = gradient.sum(0)
        if x is not None and low is not None and for_low is not None:
            found[2:] = for_low @ x, (low @ gradient).T
        return found

    def _fused_for(self, tokens: int) -> FrozenMatrix | None:
        """The weight, if its `product_plan` is used for a pack of this length."""
        is_used = self.has_kernel and IS_FUSED.get() and tokens <= _SHORT_PACK_TOKENS
        return cast(FrozenMatrix, self.weight) if is_used else None

    def stored(self, rows: slice) -> slice:
        """Where some of its rows are in `weight`."""
        return slice(self.first + rows.start, self.first + rows.stop)

    def _blocks(
        self, rows: slice, columns: slice, device: torch.device
    ) -> Iterator[tuple[slice, Tensor]]:
        if isinstance(self.weight, Tensor):
            yield rows, _cut(_cut(self.weight, 0, rows), 1, columns)
            return
        values = _BLOCK_VALUES if device.type == "cpu" else _GPU_BLOCK_VALUES
        step = max(1, values // (columns.stop - columns.start))
        for begin in range(rows.start, rows.stop, step):
            some = slice(begin, min(begin + step, rows.stop))
            yield some, self.weight.rows(self.stored(some), columns)


def _add_product(
    matrix: FrozenMatrix, total: Tensor, x: Tensor, rows: slice, columns: slice, *, transposed: bool
) -> None:
    arrays = total.numpy(), x.detach().contiguous().numpy()
    matrix.product_plan(*arrays, rows, columns, transposed=transposed)()


def _tiles(columns: int, work: int) -> list[slice]:
    """The tiles of a result. A narrow one is left to `product`, which may split its tokens."""
    return found if len(found := tiles(columns, work)) > 2 else [slice(0, columns)]


def _cut(tensor: Tensor, dim: int, some: slice) -> Tensor:
    """A slice along a dimension. Small layers save the time of making a view of everything."""
    size = some.stop - some.start
    return tensor if size == tensor.shape[dim] else tensor.narrow(dim, some.start, size)


def project(x: Tensor, layers: Sequence[Projection]) -> list[Tensor]:
    """The outputs of layers that share an input, which is saved only if one of them learns."""
    tensors = (tensor for layer in layers for tensor in layer.tensors)
    outputs = _Project.apply(layers, x.reshape(-1, x.shape[-1]), *tensors)  # type: ignore[no-untyped-call]
    return [output.view(*x.shape[:-1], output.shape[1]) for output in outputs]


class _Project(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, layers: Sequence[Projection], x: Tensor, *_: Any) -> tuple[Tensor, ...]:
        outputs, lows = zip(*(layer.forward(x) for layer in layers), strict=True)
        ctx.layers, ctx.shape = layers, x.shape
        ctx.save_for_backward(x if any(layer.learns for layer in layers) else None, *lows)
        return outputs

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        x, *lows = ctx.saved_tensors
        for_x = gradients[0].new_zeros(ctx.shape) if ctx.needs_input_grad[1] else None
        found: list[Tensor | None] = []
        for layer, gradient, low in zip(ctx.layers, gradients, lows, strict=True):
            found += layer.backward(gradient.contiguous(), x, low, for_x)
        return None, for_x, *found
