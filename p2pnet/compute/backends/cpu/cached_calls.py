"""The calls of the CPU's decoding kernels that read and extend a sequence's cache."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, reduce

import numpy as np
import torch
from torch import Tensor

from p2pnet.compute.backends.cpu.graph_capture import Call
from p2pnet.compute.backends.cpu.kernels.attention import CACHE_FIELDS, Attention
from p2pnet.compute.backends.cpu.kernels.delta_rule import DeltaRule
from p2pnet.compute.backends.cpu.kernels.elementwise import activation
from p2pnet.compute.backends.cpu.kernels.launch import Plan, floats
from p2pnet.compute.layers.gated_delta_net import GatedDeltaNet
from p2pnet.compute.operations.kv_cache import KVCache, KVCacheBatch
from p2pnet.compute.rope import Rope, frequencies
from p2pnet.hops.tensors import Array


class CachedAttention:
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


class CachedDeltaRule:
    """`Backend.delta_rule`, with the cache layout of `GatedDeltaNet`."""

    def __init__(self, module: GatedDeltaNet, norm: Call) -> None:
        self._module, self._norm = module, norm
        self._taps = np.ascontiguousarray(module.conv1d.weight.numpy()[:, 0].T)
        self._rule, self._silu = DeltaRule(*module.heads, *module.sizes), activation("silu")

    def __call__(
        self, mixed: Array, gate: Array, share: Array, decay: Array, caches: KVCacheBatch
    ) -> Array:
        bias, rate = (
            param.double().numpy() for param in (self._module.dt_bias, self._module.A_log)
        )
        # in float64: see `_rope_table`
        kept = np.exp(-np.exp(rate) * np.logaddexp(0, decay + bias))
        both = np.stack([kept, 1 / (1 + np.exp(-share.astype(np.float64)))], -1).astype(np.float32)
        found = caches.each(self._next, *map(torch.from_numpy, (mixed, both))).numpy()
        gated: Array = self._norm(found).reshape(gate.shape) * self._silu(gate)
        return gated

    def _next(self, cache: KVCache, mixed: Tensor, shares: Tensor) -> Tensor:
        tokens = mixed.shape[1]
        known = self._module.with_conv_state(cache, mixed).numpy()
        taps = (known[:, at : at + tokens] * tap for at, tap in enumerate(self._taps))
        assert cache.values is not None
        found = self._rule(self._silu(reduce(np.add, taps)), shares.numpy(), cache.values.numpy())
        return torch.from_numpy(found)
