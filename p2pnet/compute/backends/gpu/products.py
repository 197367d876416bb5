"""Linear layers and gated MLPs with float16 products.

Weights stay in their stored format. In each pass, those of the layers that share an input are
written to one float16 matrix, with their LoRA updates added. So every format takes the same single
product, and an adapter costs nothing in it. LoRA's own gradients take four thin products.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from p2pnet.compute.backends.gpu.kernels import (
    Kernels,
    Scaled,
    blocks,
    product,
    weight_scale,
    wide_product,
)
from p2pnet.compute.operations.projections import FrozenMatrix, Projection


class WeightNorms:
    """The Frobenius norms of weights, on the host."""

    def __init__(self) -> None:
        self._norms: Any = WeakIdKeyDictionary()

    def update(self, weights: Sequence[Tensor]) -> None:
        """Measures weights that have changed, and waits for the device only once."""
        if weights:
            norms = torch.stack([torch.linalg.vector_norm(each.detach()) for each in weights])
            for weight, norm in zip(weights, norms.tolist(), strict=True):
                self._norms[weight] = norm

    def of(self, weight: Tensor | FrozenMatrix) -> float:
        if weight not in self._norms and isinstance(weight, Tensor):
            self.update([weight])
        elif weight not in self._norms:
            matrix = cast(FrozenMatrix, weight)
            each = blocks(matrix.vocabulary, matrix.columns)
            norms = torch.stack([torch.linalg.vector_norm(matrix.rows(some)) for some in each])
            self._norms[weight] = math.hypot(*norms.tolist())
        return float(self._norms[weight])

    def scale(self, layers: Sequence[Projection]) -> float:
        """The scale of the matrix that stacks these layers' weights."""
        return weight_scale(math.hypot(*(self.of(layer.weight) for layer in layers)))


class Stack:
    """Linear layers that share an input, as one matrix that is divided by `scale`."""

    def __init__(self, kernels: Kernels, layers: Sequence[Projection], scale: float) -> None:
        self.kernels, self.layers, self.scale = kernels, layers, scale
        ends = accumulate((layer.size for layer in layers), initial=0)
        self.columns = [slice(*each) for each in pairwise(ends)]  # of the output, by layer

    @property
    def tensors(self) -> list[Tensor | None]:
        """What may need a gradient; see `Projection.tensors`."""
        return [tensor for layer in self.layers for tensor in layer.tensors]

    @property
    def learns(self) -> bool:
        """Whether `gradients` needs the input."""
        return any(layer.learns for layer in self.layers)

    def matrix(self, device: torch.device) -> Tensor:
        first = self.layers[0].weight
        width = first.shape[1] if isinstance(first, Tensor) else first.columns
        matrix = torch.empty(self.columns[-1].stop, width, dtype=torch.float16, device=device)
        for layer, rows in zip(self.layers, self.columns, strict=True):
            self.kernels.write_weight(matrix[rows], layer, self.scale)
        return matrix

    def forward(self, x: Scaled) -> Scaled:
        """The layers' outputs side by side, without biases."""
        output = product(x.values, self.matrix(x.values.device).T)
        return Scaled(output, x.scales, self.scale)

    def backward(self, gradient: Scaled) -> Scaled:
        """The gradient of the input."""
        for_x = product(gradient.values, self.matrix(gradient.values.device))
        return Scaled(for_x, gradient.scales, self.scale)

    def gradients(self, x: Scaled, gradient: Scaled) -> list[Tensor | None]:
        """Those of `tensors`."""
        found: list[Tensor | None] = []
        if not self.learns:
            return [None] * len(self.tensors)
        thin_product, scales = self.kernels.thin_product, x.scales * gradient.scales
        for layer, columns in zip(self.layers, self.columns, strict=True):
            own, (weight, bias, down, up) = gradient.values[:, columns], layer.tensors
            for_weight = for_bias = for_down = for_up = None
            if weight is not None and weight.requires_grad:
                for_weight = weight_gradient(own, x.values, scales)
            if bias is not None and bias.requires_grad:
                for_bias = thin_product(own.T, gradient.scales)[:, 0]
            if down is not None and up is not None:
                for_down = thin_product(x.values.T, thin_product(own, up, scales)).T
                for_up = thin_product(own.T, thin_product(x.values, down.T, scales))
            found += for_weight, for_bias, for_down, for_up
        return found


class ExpertStacks(Stack):
    """One frozen stack for each expert, which takes the next `counts` rows.

    They have one scale, so that only the products are repeated for each expert.
    """

    def __init__(self, stacks: Sequence[Stack], counts: Sequence[int]) -> None:
        scale = max(stack.scale for stack in stacks)
        super().__init__(stacks[0].kernels, stacks[0].layers, scale)
        rows = (slice(*each) for each in pairwise(accumulate(counts, initial=0)))
        self._experts = [
            (Stack(self.kernels, stack.layers, scale), some)
            for stack, some in zip(stacks, rows, strict=True)
            if some.stop > some.start
        ]

    def forward(self, x: Scaled) -> Scaled:
        return self._products(x, transposed=True)

    def backward(self, gradient: Scaled) -> Scaled:
        return self._products(gradient, transposed=False)

    def _products(self, x: Scaled, *, transposed: bool) -> Scaled:
        output = None
        for stack, rows in self._experts:
            matrix = stack.matrix(x.values.device)
            matrix = matrix.T if transposed else matrix
            if output is None:
                output = matrix.new_empty(len(x.values), matrix.shape[1])
            product(x.values[rows], matrix, output[rows])
        assert output is not None  # its caller has tokens
        return Scaled(output, x.scales, self.scale)


def weight_gradient(gradient: Tensor, x: Tensor, scales: Tensor) -> Tensor:
    """`gradient.T @ (x * scales)` in float32, for two float16 matrices."""
    largest = scales.amax()
    weighted = torch.mul(x, scales / largest, out=torch.empty_like(x))
    return wide_product(gradient.T, weighted).mul_(largest)


def project(x: Tensor, stack: Stack) -> tuple[Tensor, ...]:
    """The outputs of a stack's layers for [tokens, values]."""
    outputs: tuple[Tensor, ...] = _Project.apply(stack, x, *stack.tensors)  # type: ignore[no-untyped-call]
    return outputs


def gated_mlp(x: Tensor, into: Stack, down: Stack, activation: str) -> Tensor:
    """A gated MLP without biases. Its wide activations exist only as float16."""
    tensors = *into.tensors, *down.tensors
    output: Tensor = _GatedMlp.apply(into, down, activation, x, *tensors)  # type: ignore[no-untyped-call]
    return output


class _Project(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, stack: Stack, x: Tensor, *_: Any) -> tuple[Tensor, ...]:
        given = stack.kernels.to_half(x)
        joined, outputs = stack.forward(given), []
        for layer, columns in zip(stack.layers, stack.columns, strict=True):
            output = stack.kernels.to_float(joined.columns(columns))
            outputs.append(output if layer.bias is None else output.add_(layer.bias))
        ctx.stack = stack
        ctx.save_for_backward(given.values if stack.learns else None, given.scales)
        return tuple(outputs)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        stack: Stack = ctx.stack
        gradient, for_x = stack.kernels.to_half(*gradients), None
        if ctx.needs_input_grad[1]:
            for_x = stack.kernels.to_float(stack.backward(gradient))
        return None, for_x, *stack.gradients(Scaled(*ctx.saved_tensors), gradient)


class _GatedMlp(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, into: Stack, down: Stack, activation: str, x: Tensor, *_: Any) -> Tensor:
        kernels = into.kernels
        given = kernels.to_half(x)
        both = into.forward(given)
        hidden = kernels.gate(activation, both)
        ctx.into, ctx.down, ctx.activation = into, down, activation
        # Not with `save_for_backward`, so that the backward pass can free each when it is done.
        ctx.saved = [given, both, hidden if down.learns else None]
        return kernels.to_float(down.forward(hidden))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        into, down, saved = ctx.into, ctx.down, ctx.saved
        kernels, for_x = into.kernels, None
        gradient = kernels.to_half(*gradients)
        for_down = down.gradients(saved.pop(), gradient)
        gradient = kernels.gate_backward(ctx.activation, saved.pop(), down.backward(gradient))
        if ctx.needs_input_grad[3]:
            for_x = kernels.to_float(into.backward(gradient))
        return None, None, None, for_x, *into.gradients(saved.pop(), gradient), *for_down
