"""An adapted attention or MLP as one launch of CPU kernels in each pass of an inner loop.

With the few tokens of a short pack, torch's many small operations cost more than the matrix
products. Each product also evicts the interpreter from the caches, which makes the Python between
two of them several times slower. So a pass is planned as a whole, and then launched.

Importing this module imports llvmlite, so its callers do that only for layers that have kernels.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from p2pnet.compute.backends.cpu.kernels import (
    gate_gradients,
    norm_gradients,
    short_attention,
    thin_matmul,
)
from p2pnet.compute.backends.cpu.kernels.elementwise import Norm
from p2pnet.compute.backends.cpu.kernels.launch import Plan
from p2pnet.compute.operations.lora import Pair, pairs
from p2pnet.compute.operations.projections import FrozenMatrix, Projection
from p2pnet.compute.parallel import TILE_WORKERS
from p2pnet.compute.tiles import in_tiles
from p2pnet.graph.tiles import TILE_WORK_MIN
from p2pnet.hops.tensors import Array

if TYPE_CHECKING:
    from p2pnet.compute.batch import SharedPrefixes


def _array(tensor: Tensor) -> Array:
    return np.ascontiguousarray(tensor.detach().numpy())


def _empty(*shape: int) -> Array:
    """Aligned to a cache line, unlike numpy's arrays."""
    return torch.empty(shape).numpy()


class _Launch:
    """Collects the kernels of a pass. Their results exist only after `run`."""

    def __init__(self) -> None:
        self._plan = Plan(())  # it keeps alive what the kernels read

    def add(self, *plans: Plan) -> None:
        self._plan = sum(plans, self._plan)

    def run(self) -> None:
        """Idle workers help. The bits do not depend on their number."""
        workers = max(1, min(TILE_WORKERS.get(), self._plan.work // TILE_WORK_MIN))
        call = self._plan.prepare(workers)
        in_tiles(lambda _: call(), range(workers))


class _LoraLinear:
    """A frozen linear layer with its LoRA update, for one forward and backward pass.

    Attributes:
        gradients: of A and B, after the backward pass.
    """

    def __init__(self, layer: Projection, down: Array, up: Array) -> None:
        self._matrix = cast(FrozenMatrix, layer.weight)
        self._rows = layer.stored(slice(0, layer.size))
        self._bias = None if layer.bias is None else _array(layer.bias)[None]
        self._down, self._up = down, _empty(*up.shape[::-1])
        self._up[...] = up.T
        self._low = self._for_low = self._up[:0]
        self.gradients: tuple[Array, ...] = ()

    def forward(self, launch: _Launch, x: Array) -> Array:
        """Returns the output."""
        output, self._low = _empty(len(x), self._up.shape[1]), _empty(len(x), len(self._down))
        launch.add(
            thin_matmul.dot_products_plan(self._low, x, self._down),
            thin_matmul.product_plan(output, self._low, self._up),
            self._matrix.product_plan(output, x, self._rows, slice(None), transposed=True),
        )
        if self._bias is not None:
            ones = np.ones((len(x), 1), np.float32)
            launch.add(thin_matmul.product_plan(output, ones, self._bias, adds=True))
        return output

    def backward(
        self, launch: _Launch, gradient: Array, for_x: Array | None, *, adds: bool = False
    ) -> None:
        """Writes the input's gradient to `for_x`, or adds it. `learn` must follow."""
        self._for_low, for_up = _empty(*self._low.shape), _empty(*self._up.shape)
        self.gradients = _empty(*self._down.shape), for_up.T
        launch.add(
            thin_matmul.dot_products_plan(self._for_low, gradient, self._up),
            thin_matmul.product_plan(for_up, self._low.T, gradient),
        )
        if for_x is not None:
            launch.add(
                thin_matmul.product_plan(for_x, self._for_low, self._down, adds=adds),
                self._matrix.product_plan(
                    for_x, gradient, self._rows, slice(None), transposed=False
                ),
            )

    def learn(self, launch: _Launch, x: Array) -> None:
        """Completes `gradients`. Only this needs the input, which may have to be recomputed."""
        launch.add(thin_matmul.product_plan(self.gradients[0], self._for_low.T, x))


class _FusedComponent(ABC):
    """One call of a component: linear layers on its input, a function of them, and a last layer."""

    def __init__(self, layers: Sequence[Projection]) -> None:
        self._frozen = layers
        self._layers: list[_LoraLinear] = []

    def __call__(self, x: Tensor, adapter: Tensor | None) -> Tensor:
        found: Tensor = _Fused.apply(self, x, adapter)  # type: ignore[no-untyped-call]
        return found

    def forward(self, x: Array, adapter: Tensor) -> Array:
        """Returns the output."""
        sizes = [(cast(FrozenMatrix, each.weight).columns, each.size) for each in self._frozen]
        for layer, pair in zip(self._frozen, pairs(adapter, sizes), strict=True):
            down, up = map(_array, cast(Pair, pair))
            self._layers.append(_LoraLinear(layer, down, up))
        launch, (*first, last) = _Launch(), self._layers
        hidden = self._combine(launch, [layer.forward(launch, x) for layer in first])
        output = last.forward(launch, hidden)
        launch.run()
        return output

    def backward(self, x: Array, gradient: Array, for_x: Array | None) -> Array:
        """Writes `for_x`, and returns the adapter's gradient."""
        launch, (*first, last) = _Launch(), self._layers
        for_hidden = _empty(len(x), cast(FrozenMatrix, self._frozen[-1].weight).columns)
        last.backward(launch, gradient, for_hidden)
        hidden, gradients = self._combine_backward(launch, for_hidden)
        last.learn(launch, hidden)
        for number, (layer, for_output) in enumerate(zip(first, gradients, strict=True)):
            layer.backward(launch, for_output, for_x, adds=number > 0)
        for layer in first:
            layer.learn(launch, x)
        launch.run()
        each = (layer.gradients[side].ravel() for side in range(2) for layer in self._layers)
        return np.concatenate([*each])

    @abstractmethod
    def _combine(self, launch: _Launch, outputs: list[Array]) -> Array:
        """Returns the last layer's input, given the outputs of the others."""

    @abstractmethod
    def _combine_backward(self, launch: _Launch, gradient: Array) -> tuple[Array, list[Array]]:
        """Returns that input again, and those outputs' gradients. It may overwrite `gradient`."""


class _Fused(torch.autograd.Function):
    """Allows one backward pass."""

    @staticmethod
    def forward(ctx: Any, component: _FusedComponent, x: Tensor, adapter: Tensor) -> Tensor:
        ctx.component, ctx.x, ctx.shape = component, _array(x).reshape(-1, x.shape[-1]), x.shape
        output = component.forward(ctx.x, adapter.detach())
        return torch.from_numpy(output.reshape(x.shape))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        component, x, ctx.component, ctx.x = ctx.component, ctx.x, None, None
        for_x = _empty(*x.shape) if ctx.needs_input_grad[1] else None
        for_adapter = component.backward(x, _array(gradients[0]).reshape(x.shape), for_x)
        found = None if for_x is None else torch.from_numpy(for_x.reshape(ctx.shape))
        return None, found, torch.from_numpy(for_adapter[None])


class FusedMLP(_FusedComponent):
    """A `GatedMLP`. The backward pass recomputes the activation."""

    def __init__(self, layers: Sequence[Projection], activation: str) -> None:
        super().__init__(layers)
        self._activation = activation
        self._saved: list[Array] = []

    @staticmethod
    def supports(activation: str) -> bool:
        return activation in gate_gradients.GATES

    def _combine(self, launch: _Launch, outputs: list[Array]) -> Array:
        self._saved, hidden = outputs, _empty(*outputs[0].shape)
        launch.add(gate_gradients.gated_plan(self._activation, hidden, *outputs))
        return hidden

    def _combine_backward(self, launch: _Launch, gradient: Array) -> tuple[Array, list[Array]]:
        for_up, hidden = _empty(*gradient.shape), _empty(*gradient.shape)
        arrays = gradient, for_up, hidden, *self._saved
        launch.add(gate_gradients.gradients_plan(self._activation, *arrays))
        return hidden, [gradient, for_up]


class FusedAttention(_FusedComponent):
    """A `RotaryAttention` without sinks or gates, for a pack of short samples.

    Args:
        norms: of the queries and the keys, or none.
        angles: RoPE's cosines and sines by position, or none.
    """

    def __init__(
        self,
        layers: Sequence[Projection],
        pack: short_attention.Pack,
        head_dim: int,
        norms: Sequence[nn.RMSNorm],
        angles: Sequence[Tensor],
    ) -> None:
        super().__init__(layers)
        self._pack, self._head_dim, self._norms = pack, head_dim, norms
        self._angles = [*map(_array, angles)]
        self._unnormalized: list[Array] = []
        self._saved: list[Array] = []

    def _combine(self, launch: _Launch, outputs: list[Array]) -> Array:
        heads = [each.reshape(len(each), -1, self._head_dim) for each in outputs]
        for place, norm in enumerate(self._norms):
            given, heads[place] = heads[place], _empty(*heads[place].shape)
            launch.add(Norm(_eps(norm), _array(norm.weight)).plan(heads[place], given))
            self._unnormalized.append(given)
        query, key, value = heads
        self._rotate(launch, (query, key), 1)
        output = _empty(*query.shape)
        launch.add(short_attention.attention_plan(output, query, key, value, self._pack))
        self._saved = [output, query, key, value]
        return output.reshape(len(output), -1)

    def _combine_backward(self, launch: _Launch, gradient: Array) -> tuple[Array, list[Array]]:
        output, query, key, value = self._saved
        for_query, for_both = gradient.reshape(query.shape), torch.zeros(2, *key.shape).numpy()
        launch.add(
            short_attention.gradients_plan(for_query, for_both, query, key, value, self._pack)
        )
        gradients = [for_query, *for_both]
        self._rotate(launch, gradients[:2], -1)
        for norm, x, for_x in zip(self._norms, self._unnormalized, gradients, strict=False):
            launch.add(norm_gradients.gradient_plan(for_x, x, _array(norm.weight), _eps(norm)))
        return output.reshape(gradient.shape), [each.reshape(len(each), -1) for each in gradients]

    def _rotate(self, launch: _Launch, arrays: Sequence[Array], sign: int) -> None:
        for array in arrays if self._angles else ():
            cos, sin = self._angles
            launch.add(short_attention.rotation_plan(array, self._pack, cos, sin, sign))


def _eps(norm: nn.RMSNorm) -> float:
    return cast(float, norm.eps)


@lru_cache(maxsize=8)  # the same in all layers
def short_pack(
    lengths: tuple[int, ...], shared: SharedPrefixes | None, window: int
) -> short_attention.Pack | None:
    """The pack for `FusedAttention`; None if a sample is too long for it."""
    if max(lengths) > short_attention.SHORT_SAMPLE_TOKENS:
        return None
    if shared is None:
        skipped, tokens = [0] * len(lengths), np.arange(sum(lengths))
    else:
        skipped, tokens = shared.shared_lengths, shared.every_token.numpy()
    return short_attention.Pack.of(lengths, skipped, tokens, window)
