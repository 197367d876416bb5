"""The backend with which a CPU decodes: it turns a frozen layer into calls of compiled kernels.

A token is only a few hundred numbers, so torch's overhead exceeds the operations themselves. So a
layer's `forward` runs only once, on placeholders, and the `Tracer` records a kernel for each of its
operations. The kernels use the layer's weights, and match its results except in the last bits.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn

from p2pnet.compute.backends.backend import AttentionSettings, Backend, Expert, Layer, Mlp
from p2pnet.compute.backends.cpu.cached_calls import CachedAttention, CachedDeltaRule
from p2pnet.compute.backends.cpu.graph_capture import Call, Dispatch
from p2pnet.compute.backends.cpu.kernels.attention import Attention, Heads
from p2pnet.compute.backends.cpu.kernels.elementwise import Elementwise, Gate, Norm, activation
from p2pnet.compute.backends.cpu.kernels.launch import Operation
from p2pnet.compute.backends.cpu.kernels.lora import LoraProduct
from p2pnet.compute.backends.cpu.kernels.matmul import PlainProduct
from p2pnet.compute.layers.feedforward import Router
from p2pnet.compute.layers.modules import Add, Embedding, SoftCap
from p2pnet.compute.layers.shared_kv import KVProjection
from p2pnet.compute.operations.kv_cache import KVCache, KVCacheBatch
from p2pnet.compute.operations.projections import Projection
from p2pnet.compute.operations.rotation import positions
from p2pnet.compute.weights.quantized_kernels import KernelEmbedding, KernelLinear
from p2pnet.graph.catalogue.sequences import HEAD_SIZE_MAX
from p2pnet.hops.tensors import Array

# Computes a component from its inputs and caches, or returns None to fall back to torch. Which
# calls it makes depends only on the inputs' shapes and dtypes.
KernelForward = Callable[[Dispatch, Sequence[Array], KVCacheBatch | None], Array | None]
Value = Any  # a placeholder for a tensor: the number of an input, or of a later call's output


class _NoKernelError(Exception):
    """An operation has no kernel, so torch computes its layer."""


class _Step(NamedTuple):
    call: Call
    inputs: tuple[Value, ...]
    takes_caches: bool


def kernel_forward(
    module: nn.Module, inputs: int, adapter: nn.Module | None = None
) -> KernelForward | None:
    """The kernel forward pass of a frozen module on the CPU; None if there is none.

    Args:
        inputs: how many it takes, without an adapter's output.
        adapter: its current matrices are copied. One that comes as a further input needs torch.
    """
    if isinstance(module, Add):
        return partial(_added, Elementwise(operator.add, 2))
    if isinstance(module, Embedding | KernelEmbedding):
        return partial(_logits, module)
    tracer = Tracer(inputs)
    matrices = [] if adapter is None else [adapter(torch.empty(1)).detach().cpu()]
    try:
        if isinstance(module, Layer):
            module.forward(*range(inputs), *matrices, backend=tracer)
        else:
            tracer.chain(_calls(module, *matrices), 0)
    except _NoKernelError:
        return None
    return tracer.run


class Tracer(Backend):
    """Records the calls that compute one layer. The last one gives its output."""

    def __init__(self, inputs: int) -> None:
        self._inputs, self._steps, self._needs_caches = inputs, list[_Step](), False

    def run(
        self, do: Dispatch, inputs: Sequence[Array], caches: KVCacheBatch | None
    ) -> Array | None:
        """The recorded `KernelForward`."""
        if len(inputs) != self._inputs or (self._needs_caches and caches is None):
            return None
        values: list[Any] = list(inputs)
        for call, taken, takes_caches in self._steps:
            given = [values[number] for number in taken]
            for number in taken:  # each is taken once, and a long prompt's are large
                values[number] = None if number >= self._inputs else values[number]
            values.append(do(call, *given, caches=caches if takes_caches else None))
        output: Array = values[-1]
        return output

    def chain(self, calls: Sequence[Call], x: Value) -> Value:
        """Records calls that each take the output of the one before."""
        return reduce(lambda x, call: self._record(call, x), calls, x)

    def linear(self, x: Value, layer: Projection) -> Value:
        return self._record(_product([layer]), x)

    def project(self, x: Value, layers: Sequence[Projection]) -> list[Value]:
        """The outputs of fused layers stay side by side, as one value that stands for each."""
        if _are_fused(layers):
            return [self._record(_product(layers), x)] * len(layers)
        return [self.linear(x, layer) for layer in layers]

    def gated_mlp(self, x: Value, mlp: Mlp) -> Value:
        return self.chain(_mlp_calls(mlp), x)

    def experts(self, x: Value, shares: Value, first: int, experts: Sequence[Expert]) -> Value:
        calls = {number: _mlp_calls(each.mlp()) for number, each in enumerate(experts, first)}
        return self._record(partial(_experts, calls), x, shares)

    def attend(self, projected: Sequence[Value], settings: AttentionSettings) -> Value:
        size, rope = settings.head_dim, settings.rope
        if size > HEAD_SIZE_MAX or not settings.is_causal:
            raise _NoKernelError
        parts = list(dict.fromkeys(projected))
        norms = [norm for norm in (settings.q_norm, settings.k_norm) if norm is not None]
        if len(norms) == 1:  # the kernel normalizes both or neither, and scales the scores
            own = norms.pop()
            factor = settings.scale * size**0.5 if settings.scale else 1.0
            norm = Norm(cast(float, own.eps), own.weight.numpy() * factor)
            parts[0] = self._record(partial(_by_head, norm, size), parts[0])
        joined = parts[0] if len(parts) == 1 else self._record(_concatenated, *parts)
        if settings.query_scales is not None:
            joined = self._record(
                partial(_with_scaled_queries, settings), joined, takes_caches=True
            )
        turned, eps = rope[0] if rope else 0, norms[0].eps if norms else None
        heads = Heads(*settings.heads, size, settings.window, turned, eps, settings.is_gated)
        sinks = None if settings.sinks is None else settings.sinks.numpy()
        kernel = Attention(heads, [norm.weight.numpy() for norm in norms], sinks)
        return self._record(CachedAttention(kernel, rope), joined, takes_caches=True)

    def positions(self, x: Value) -> Value:
        raise _NoKernelError

    def convolve(self, mix: Callable[[KVCache, Tensor], Tensor], x: Value) -> Value:
        def call(projected: Array, caches: KVCacheBatch) -> Array:
            return caches.each(mix, torch.from_numpy(projected)).numpy()

        return self._record(call, x, takes_caches=True)

    def delta_rule(self, layer: Any, mixed: Value, gate: Value, beta: Value, decay: Value) -> Value:
        if max(layer.sizes) > HEAD_SIZE_MAX:
            raise _NoKernelError
        call = CachedDeltaRule(layer, *_calls(layer.norm))
        return self._record(call, mixed, gate, beta, decay, takes_caches=True)

    def _record(self, call: Call, *inputs: Value, takes_caches: bool = False) -> Value:
        self._steps.append(_Step(call, inputs, takes_caches))
        self._needs_caches |= takes_caches
        return self._inputs + len(self._steps) - 1


def _calls(module: nn.Module, adapter: Tensor | None = None) -> list[Call]:
    """The chain of calls that computes a module without a backend. Raises _NoKernelError."""
    match module:
        case Router():
            return [_product([Projection.of(module)]), partial(_shares, module)]
        case nn.RMSNorm(normalized_shape=[_], weight=Tensor() as weight, eps=float(eps)):
            return [Norm(eps, weight.numpy())]
        case nn.LayerNorm(normalized_shape=[_], weight=Tensor() as weight, bias=Tensor() as bias):
            return [Norm(module.eps, weight.numpy(), bias.numpy())]
        case nn.Sigmoid():
            return [activation("sigmoid")]
        case nn.GELU():
            return [activation("gelu_tanh" if module.approximate == "tanh" else "gelu")]
        case KVProjection():
            keys = Norm(module.eps, module.k_norm.weight.numpy())
            values = Norm(module.eps, np.ones(module.head_dim, np.float32))
            normalize = partial(_keys_and_values, module, keys, values)
            return [_side_by_side(module.layers(adapter)), normalize]
        case SoftCap():
            return [partial(_capped, module.cap)]
    raise _NoKernelError


def _are_fused(layers: Sequence[Projection]) -> bool:
    return layers[0].weight is layers[-1].weight


def _product(layers: Sequence[Projection]) -> Call:
    """The call for one linear layer, or for several that are fused."""
    weight, bias = layers[0].weight, layers[0].bias
    lora = [layer.pair for layer in layers if layer.pair is not None]
    base: Operation
    if isinstance(weight, Tensor):
        base = PlainProduct(weight.numpy(), None if bias is None else bias.numpy())
    elif isinstance(weight, KernelLinear | KernelEmbedding):
        # In float32, an adapter of rank 8 can have an eighth of the bytes that a decode step reads.
        base, lora = weight.on_arrays, [(a.half(), b.half()) for a, b in lora]
    else:
        raise _NoKernelError
    return LoraProduct(base, [(a.numpy(), b.numpy()) for a, b in lora]) if lora else base


def _side_by_side(layers: Sequence[Projection]) -> Call:
    """The call for the concatenated outputs of layers that share an input."""
    if _are_fused(layers):
        return _product(layers)
    each = [_product([layer]) for layer in layers]
    return lambda x: _concatenated(*(call(x) for call in each))


def _mlp_calls(mlp: Mlp) -> list[Call]:
    gate = Gate(mlp.activation, mlp.gate.size)
    return [_side_by_side([mlp.gate, mlp.up]), gate, _product([mlp.down])]


def _added(add: Elementwise, do: Dispatch, inputs: Sequence[Array], _: object) -> Array | None:
    if any(array.shape != inputs[0].shape or array.dtype != np.float32 for array in inputs):
        return None
    return reduce(partial(do, add), inputs)


def _logits(table: nn.Module, do: Dispatch, inputs: Sequence[Array], _: object) -> Array | None:
    """The logits of a TiedLinear, which gets floats whereas the Embedding gets token ids."""
    if inputs[0].dtype != np.float32:
        return None
    return do(_product([Projection.of(table)]), inputs[0])


def _experts(experts: dict[int, list[Call]], x: Array, shares: Array) -> Array:
    found = np.zeros_like(x)
    for number, calls in experts.items():
        if (routed := shares[..., number] != 0).any():
            output = reduce(lambda x, call: call(x), calls, x[routed])
            found[routed] += output * shares[routed, number, None]
    return found


def _concatenated(*parts: Array) -> Array:
    return np.concatenate(parts, axis=-1)


def _capped(cap: float, x: Array) -> Array:
    """In float64, since libraries round float32's functions differently."""
    return (np.tanh(x.astype(np.float64) / cap) * cap).astype(np.float32)


def _shares(router: Router, scores: Array) -> Array:
    return router.shares(torch.from_numpy(scores).double()).float().numpy()  # see `_capped`


def _by_head(norm: Norm, size: int, x: Array) -> Array:
    return norm(np.ascontiguousarray(x).reshape(-1, size)).reshape(x.shape)


def _keys_and_values(module: KVProjection, keys: Norm, values: Norm, x: Array) -> Array:
    size, width = module.head_dim, module.heads * module.head_dim
    return _concatenated(
        _by_head(keys, size, x[..., :width]), _by_head(values, size, x[..., -width:])
    )


def _with_scaled_queries(settings: AttentionSettings, joined: Array, caches: KVCacheBatch) -> Array:
    assert settings.query_scales is not None
    scales = settings.query_scales(positions(caches.begin, joined.shape[1])).numpy()
    found = joined.copy()
    found[..., : settings.heads[0] * settings.head_dim] *= scales[..., None]
    return found
