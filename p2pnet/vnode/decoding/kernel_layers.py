"""The forward passes of frozen language-model layers, as CPU kernel calls on numpy arrays.

A token is only a few hundred numbers, so torch's overhead exceeds the operations themselves. These
use the modules' weights, and match their results except in the last bits.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from functools import lru_cache, partial, reduce

import numpy as np
import torch
from torch import Tensor, nn

from p2pnet.compute.backends.cpu.kernels.attention import CACHE_FIELDS, Attention, Heads
from p2pnet.compute.backends.cpu.kernels.delta_rule import DeltaRule
from p2pnet.compute.backends.cpu.kernels.elementwise import Elementwise, Gate, Norm, activation
from p2pnet.compute.backends.cpu.kernels.launch import Operation, Plan, floats
from p2pnet.compute.backends.cpu.kernels.lora import LoraProduct
from p2pnet.compute.backends.cpu.kernels.matmul import PlainProduct
from p2pnet.compute.layers.attention import MultiheadAttention
from p2pnet.compute.layers.feedforward import Experts, GatedMLP, Router
from p2pnet.compute.layers.fusion import Fusable
from p2pnet.compute.layers.gated_delta_net import GatedDeltaNet
from p2pnet.compute.layers.kv_cache import KVCache, KVCacheBatch
from p2pnet.compute.layers.lora import Pair, Sizes, pairs
from p2pnet.compute.layers.modules import Add, Embedding, SoftCap
from p2pnet.compute.layers.rotary_attention import RotaryAttention, positions
from p2pnet.compute.layers.shared_kv import KVProjection, SharedKVAttention
from p2pnet.compute.layers.short_conv import ShortConv
from p2pnet.compute.rope import Rope, frequencies
from p2pnet.compute.weights.quantized_kernels import KernelEmbedding, KernelLinear
from p2pnet.graph.catalogue.sequences import HEAD_SIZE_MAX
from p2pnet.hops.tensors import Array
from p2pnet.vnode.decoding.graph_capture import Call, Dispatch, run_eagerly

# Computes a component from its inputs and caches, or returns None to fall back to torch. Which
# calls it makes depends only on the inputs' shapes and dtypes.
KernelForward = Callable[[Dispatch, Sequence[Array], KVCacheBatch | None], Array | None]
Lora = Sequence[Pair]  # for each of some linear layers; empty without an adapter


def lora_pairs(adapter: nn.Module, sizes: Sizes) -> list[Pair]:
    """The current matrices of an `Adapter`, for layers of these sizes."""
    return [pair for pair in pairs(adapter(torch.empty(1)).detach().cpu(), sizes) if pair]


def kernel_forward(module: nn.Module, lora: Lora = ()) -> KernelForward | None:
    """The kernel forward pass of a frozen module on the CPU; None if there is none.

    It copies `lora`. An adapter that comes as a further input instead needs torch.
    """
    if isinstance(module, Add):
        return partial(_added, Elementwise(operator.add, 2))
    if isinstance(module, RotaryAttention | MultiheadAttention):
        return _attention(module, lora) if module.head_dim <= HEAD_SIZE_MAX else None
    if isinstance(module, SharedKVAttention):
        return _shared_attention(module, lora) if module.head_dim <= HEAD_SIZE_MAX else None
    if isinstance(module, GatedDeltaNet) and max(module.sizes) <= HEAD_SIZE_MAX:
        recur = _DeltaNet(module, lora)
        return _with_cache(1, lambda do, caches, x: do(recur, x, caches=caches))
    if isinstance(module, ShortConv):
        return _short_conv(module, lora)
    if isinstance(module, Experts):
        each = partial(_experts, {int(number): _calls(expert) for number, expert in module.items()})
        return lambda do, inputs, caches: do(each, *inputs)
    if isinstance(module, Embedding | KernelEmbedding):
        return partial(_logits, module)
    if calls := _calls(module, lora):
        return lambda do, inputs, caches: None if inputs[1:] else _run_chain(do, calls, inputs[0])
    return None


def _with_cache(count: int, forward: Callable[..., Array]) -> KernelForward:
    """Calls `forward(do, caches, *inputs)` in a session, if there is no adapter after `count`."""
    return lambda do, inputs, caches: (
        None if caches is None or len(inputs) > count else forward(do, caches, *inputs)
    )


def _run_chain(do: Dispatch, calls: Sequence[Call], x: Array) -> Array:
    return reduce(lambda x, call: do(call, x), calls, x)


def _added(add: Elementwise, do: Dispatch, inputs: Sequence[Array], _: object) -> Array | None:
    if any(array.shape != inputs[0].shape or array.dtype != np.float32 for array in inputs):
        return None
    return reduce(partial(do, add), inputs)


def _logits(table: nn.Module, do: Dispatch, inputs: Sequence[Array], _: object) -> Array | None:
    """The logits of a TiedLinear, which gets floats whereas the Embedding gets token ids."""
    if inputs[0].dtype != np.float32:
        return None
    if isinstance(table, Embedding):
        return do(_plain(table.weight, None), inputs[0])
    return do(_linear(table), inputs[0])


def _experts(experts: dict[int, list[Call]], x: Array, shares: Array) -> Array:
    """The forward pass of `Experts`."""
    found = np.zeros_like(x)
    for number, calls in experts.items():
        if (routed := shares[..., number] != 0).any():
            output = _run_chain(run_eagerly, calls, x[routed])
            found[routed] += output * shares[routed, number, None]
    return found


def _calls(module: nn.Module, lora: Lora = ()) -> list[Call]:
    """The chain of calls that computes a module; empty if it has no kernels."""
    match module:
        case Router():
            return [_linear(module), partial(_shares, module)]
        case KernelLinear() | nn.Linear():
            return [_linear(module, lora)]
        case nn.RMSNorm(normalized_shape=[_], weight=Tensor() as weight, eps=float(eps)):
            return [Norm(eps, weight.numpy())]
        case nn.LayerNorm(normalized_shape=[_], weight=Tensor() as weight, bias=Tensor() as bias):
            return [Norm(module.eps, weight.numpy(), bias.numpy())]
        case nn.Sigmoid():
            return [activation("sigmoid")]
        case nn.GELU():
            return [activation("gelu_tanh" if module.approximate == "tanh" else "gelu")]
        case GatedMLP():
            gate = Gate(module.activation, module.hidden)
            return [_fused(module, lora[:-1]), gate, _linear(module.down_proj, lora[-1:])]
        case KVProjection():
            keys = Norm(module.eps, module.k_norm.weight.numpy())
            values = Norm(module.eps, np.ones(module.head_dim, np.float32))
            return [_fused(module, lora), partial(_keys_and_values, module, keys, values)]
        case SoftCap():
            return [partial(_capped, module.cap)]
    return []


def _capped(cap: float, x: Array) -> Array:
    return (np.tanh(x.astype(np.float64) / cap) * cap).astype(np.float32)  # see `_rope_table`


def _by_head(norm: Norm, size: int, x: Array) -> Array:
    return norm(np.ascontiguousarray(x).reshape(-1, size)).reshape(x.shape)


def _keys_and_values(module: KVProjection, keys: Norm, values: Norm, x: Array) -> Array:
    size, width = module.head_dim, module.heads * module.head_dim
    both = _by_head(keys, size, x[..., :width]), _by_head(values, size, x[..., -width:])
    return np.concatenate(both, axis=-1)


def _shares(router: Router, scores: Array) -> Array:
    return router.shares(torch.from_numpy(scores).double()).float().numpy()  # see `_rope_table`


def _linear(layer: nn.Module, lora: Lora = ()) -> Call:
    if isinstance(layer, KernelLinear | KernelEmbedding):
        # In float32, an adapter of rank 8 can have an eighth of the bytes that a decode step reads.
        return _adapted(layer.on_arrays, [(a.half(), b.half()) for a, b in lora])
    assert isinstance(layer, nn.Linear)
    return _plain(layer.weight, layer.bias, lora)


def _plain(weight: Tensor, bias: Tensor | None, lora: Lora = ()) -> Call:
    return _adapted(PlainProduct(weight.numpy(), None if bias is None else bias.numpy()), lora)


def _adapted(base: Operation, lora: Lora) -> Call:
    return LoraProduct(base, [(a.numpy(), b.numpy()) for a, b in lora]) if lora else base


def _linears(layers: Sequence[nn.Module], lora: Lora) -> list[Call]:
    return [_linear(layer, lora[at : at + 1]) for at, layer in enumerate(layers)]


def _fused(module: Fusable, lora: Lora) -> Call:
    """The concatenated outputs of a module's fusable layers."""
    if module.joined is not None:
        return _linear(module.joined, lora)
    each = _linears([getattr(module, name) for name in module.beside], lora)
    return lambda x: np.concatenate([layer(x) for layer in each], axis=-1)


def _attention(module: RotaryAttention | MultiheadAttention, lora: Lora) -> KernelForward:
    if isinstance(module, MultiheadAttention):
        heads = Heads(module.num_heads, module.num_heads, module.head_dim)
        attend = _CachedAttention(Attention(heads), None)
        into = _plain(module.in_proj_weight, module.in_proj_bias, lora[:-1])
        out = _linear(module.out_proj, lora[-1:])
    else:
        norms = [norm for norm in (module.q_norm, module.k_norm) if norm is not None]
        turned, eps = module.rope[0] if module.rope else 0, norms[0].eps if norms else None
        heads = Heads(*module.heads, module.head_dim, module.window, turned, eps, module.gated)
        sinks = None if module.sinks is None else module.sinks.numpy()
        attend = _CachedAttention(
            Attention(heads, [norm.weight.numpy() for norm in norms], sinks), module.rope
        )
        into, out = _fused(module, lora[:-1]), _linear(module.o_proj, lora[-1:])

    def forward(do: Dispatch, caches: KVCacheBatch, x: Array) -> Array:
        projected = do(into, x)
        if isinstance(module, RotaryAttention) and module.scales_queries:
            projected = do(partial(_with_scaled_queries, module), projected, caches=caches)
        return do(out, do(attend, projected, caches=caches))

    return _with_cache(1, forward)


def _with_scaled_queries(module: RotaryAttention, projected: Array, caches: KVCacheBatch) -> Array:
    scales = module.query_scales(positions(caches.begin, projected.shape[1])).numpy()
    found = projected.copy()
    found[..., : module.heads[0] * module.head_dim] *= scales[..., None]
    return found


def _short_conv(module: ShortConv, lora: Lora) -> KernelForward:
    into, out = _linears([module.in_proj, module.out_proj], lora)

    def mix(projected: Array, caches: KVCacheBatch) -> Array:
        return caches.each(module.mix, torch.from_numpy(projected)).numpy()

    return _with_cache(1, lambda do, caches, x: do(out, do(mix, do(into, x), caches=caches)))


def _shared_attention(module: SharedKVAttention, lora: Lora) -> KernelForward:
    size, (into, out) = module.head_dim, _linears([module.q_proj, module.o_proj], lora)
    heads = Heads(*module.heads, size, module.window, size if module.rope else 0)
    attend = _CachedAttention(Attention(heads), module.rope)
    norm = Norm(module.eps, module.q_norm.weight.numpy() * size**0.5)  # undoes the kernel's scaling

    def joined(queries: Array, kv: Array) -> Array:
        return np.concatenate([_by_head(norm, size, queries), kv], axis=-1)

    def forward(do: Dispatch, caches: KVCacheBatch, x: Array, kv: Array) -> Array:
        return do(out, do(attend, do(joined, do(into, x), kv), caches=caches))

    return _with_cache(2, forward)


class _CachedAttention:
    """The attention kernel with KV caches. It stores keys in a layout that only it can read."""

    def __init__(self, attention: Attention, rope: Rope | None) -> None:
        self._attention, self._rope = attention, rope

    def __call__(self, x: Array, caches: KVCacheBatch) -> Array:
        found = np.empty(self._attention.shape_for(floats(x)), np.float32)
        plan, bind = self.plan_with_caches(found, np.ascontiguousarray(x))
        bind(caches)
        plan()
        return found

    def plan_with_caches(
        self, found: Array, x: Array
    ) -> tuple[Plan, Callable[[KVCacheBatch], None]]:
        (samples, tokens, _), heads = x.shape, self._attention.heads
        kept, tables = np.empty((samples, CACHE_FIELDS), np.int64), list[tuple[int, object]]()

        def bind(caches: KVCacheBatch) -> None:
            places = caches.places(samples, heads.keys, tokens, heads.size)
            # `tables` keeps the arrays alive while the kernel has their addresses.
            tables[:] = [_rope_table(self._rope, *place[-2:]) for place in places]
            each = [(*place, table[0]) for place, table in zip(places, tables, strict=True)]
            kept[:] = each if len(each) == samples else self._attention.by_token(np.array(each))

        return self._attention.plan(found, x, kept), bind


@lru_cache(maxsize=64)  # shared by all layers; at most two per sequence
def _rope_table(rope: Rope | None, begin: int, tokens: int) -> tuple[int, Array | None]:
    """The address and the array of the cosines and sines that `Attention` takes."""
    if rope is None:
        return 0, None
    turns, scale = frequencies(*rope, nearest=True)
    angles = np.arange(begin, begin + tokens, dtype=np.float32)[:, None] * turns.numpy()
    exact = angles.astype(np.float64)  # in float32, libraries round cosines differently
    both = (np.concatenate([np.cos(exact), np.sin(exact)], axis=1) * scale).astype(np.float32)
    return both.ctypes.data, both


class _DeltaNet:
    """The kernel forward pass of `GatedDeltaNet`, with the same cache layout."""

    def __init__(self, module: GatedDeltaNet, lora: Lora) -> None:
        self._module = module
        *self._into, self._out = _linears([*module.into, module.out_proj], lora)
        self._taps = np.ascontiguousarray(module.conv1d.weight.numpy()[:, 0].T)
        self._rule, self._silu = DeltaRule(*module.heads, *module.sizes), activation("silu")
        (self._norm,) = _calls(module.norm)

    def __call__(self, x: Array, caches: KVCacheBatch) -> Array:
        mixed, gate, share, decay = (layer(x) for layer in self._into)
        bias, rate = (
            param.double().numpy() for param in (self._module.dt_bias, self._module.A_log)
        )
        # in float64: see `_rope_table`
        kept = np.exp(-np.exp(rate) * np.logaddexp(0, decay + bias))
        both = np.stack([kept, 1 / (1 + np.exp(-share.astype(np.float64)))], -1).astype(np.float32)
        found = caches.each(self._next, *map(torch.from_numpy, (mixed, both))).numpy()
        return self._out(self._norm(found).reshape(gate.shape) * self._silu(gate))

    def _next(self, cache: KVCache, mixed: Tensor, shares: Tensor) -> Tensor:
        tokens = mixed.shape[1]
        known = self._module.with_conv_state(cache, mixed).numpy()
        taps = (known[:, at : at + tokens] * tap for at, tap in enumerate(self._taps))
        assert cache.values is not None
        found = self._rule(self._silu(reduce(np.add, taps)), shares.numpy(), cache.values.numpy())
        return torch.from_numpy(found)
