"""The backend of torch's own operations, on any device.

It computes inference, with or without KV caches, and trains networks that are not packed.
Importing this module imports torch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.compute import tiles
from p2pnet.compute.backends.backend import AttentionSettings, Backend, DeltaNet, Expert, Mlp
from p2pnet.compute.operations.attention import grouped_attention
from p2pnet.compute.operations.gates import gated
from p2pnet.compute.operations.kv_cache import KVCache, KVCacheBatch, causal
from p2pnet.compute.operations.lora import add_lora
from p2pnet.compute.operations.projections import Projection, project
from p2pnet.compute.operations.rotation import positions, rotated


class PlainBackend(Backend):
    """With `caches`, the tokens follow those in them, and are added."""

    def __init__(self, caches: KVCacheBatch | None = None) -> None:
        self._caches = caches

    def linear(self, x: Tensor, layer: Projection) -> Tensor:
        if isinstance(layer.weight, Tensor):
            output = tiles.linear(x, layer.weight, layer.bias)
        elif torch.is_grad_enabled():
            (output,) = project(x, [replace(layer, pair=None)])
        else:
            output = layer.weight.infer(x)
        return add_lora(output, x, layer.pair)

    def project(self, x: Tensor, layers: Sequence[Projection]) -> list[Tensor]:
        first = layers[0].weight
        if not isinstance(first, Tensor) and torch.is_grad_enabled():
            return project(x, layers)
        if not isinstance(first, Tensor) and layers[-1].weight is first:  # they are fused
            outputs = [*first.infer(x).split_with_sizes([layer.size for layer in layers], -1)]
            return [add_lora(y, x, layer.pair) for y, layer in zip(outputs, layers, strict=True)]
        return [
            add_lora(F.linear(x, layer.weight, layer.bias), x, layer.pair)
            if isinstance(layer.weight, Tensor)
            else self.linear(x, layer)
            for layer in layers
        ]

    def gated_mlp(self, x: Tensor, mlp: Mlp) -> Tensor:
        hidden = gated(mlp.activation, *self.project(x, [mlp.gate, mlp.up]))
        return self.project(hidden, [mlp.down])[0]

    def experts(self, x: Tensor, shares: Tensor, first: int, experts: Sequence[Expert]) -> Tensor:
        if not torch.is_grad_enabled():
            return self._gathering_once(x, shares, first, experts)
        # Autograd sums a token's gradients as in transformers' loop.
        tokens, rows = x.flatten(0, -2), shares.flatten(0, -2)
        output = torch.zeros_like(tokens)
        for number, expert in enumerate(experts, first):
            share = rows[:, number]
            routed = share.nonzero()[:, 0]
            weighted = self.gated_mlp(tokens[routed], expert.mlp()) * share[routed, None]
            output = output.index_add(0, routed, weighted)
        return output.view_as(x)

    def attend(self, projected: Sequence[Tensor], settings: AttentionSettings) -> Tensor:
        *separate, last = projected
        parts = [*separate, *(last.chunk(3 - len(separate), -1) if len(projected) < 3 else [last])]
        query, key, value = (x.reshape(*x.shape[:2], -1, settings.head_dim) for x in parts)
        gate = None
        if settings.is_gated:
            query, gate = query[:, :, ::2], query[:, :, 1::2]
        if settings.q_norm is not None:
            query = self.rms_norm(settings.q_norm, query)
        if settings.k_norm is not None:
            key = self.rms_norm(settings.k_norm, key)
        output = self._attend_heads(query, key, value, settings)
        if gate is not None:
            output = output * gate.sigmoid()
        return output.reshape(*output.shape[:2], -1)

    def positions(self, x: Tensor) -> Tensor:
        if self._caches is None:
            return torch.arange(x.shape[1], device=x.device)
        found = positions(self._caches.begin, x.shape[1]).to(x.device)
        self._caches.advance(x.shape[1])
        return found

    def convolve(self, mix: Callable[[KVCache, Tensor], Tensor], x: Tensor) -> Tensor:
        return self._with_caches(mix, x)

    def delta_rule(
        self, layer: DeltaNet, mixed: Tensor, gate: Tensor, beta: Tensor, decay: Tensor
    ) -> Tensor:
        found = self._delta_heads(layer, mixed, beta.sigmoid(), layer.log_decay(decay))
        return (self.rms_norm(layer.norm, found) * F.silu(gate.view_as(found))).flatten(2)

    def rms_norm(self, norm: nn.RMSNorm, x: Tensor) -> Tensor:
        """Like `norm(x)`."""
        output: Tensor = norm(x)
        return output

    def expert_mlps(self, x: Tensor, counts: Sequence[int], mlps: Sequence[Mlp]) -> Tensor:
        """`gated_mlp` for [tokens, values], where each MLP takes the next `counts` tokens."""
        return torch.cat([*map(self.gated_mlp, torch.split(x, list(counts)), mlps)])

    def _gathering_once(
        self, x: Tensor, shares: Tensor, first: int, experts: Sequence[Expert]
    ) -> Tensor:
        """`experts`, which waits for the device once and not for each expert."""
        tokens, own = x.flatten(0, -2), shares.flatten(0, -2)[:, first : first + len(experts)].T
        numbers, routed = own.nonzero().T
        counts = numbers.bincount(minlength=len(experts)).tolist()
        learns = any(param.requires_grad for param in experts[0].parameters())
        # An expert without tokens is left out, unless it needs gradients of zero.
        used = [number for number, count in enumerate(counts) if count or learns]
        outputs = tokens.index_select(0, routed)
        if used:
            mlps = [experts[number].mlp() for number in used]
            outputs = self.expert_mlps(outputs, [counts[number] for number in used], mlps)
        weighted = outputs * own[numbers, routed, None]
        return torch.zeros_like(tokens).index_add_(0, routed, weighted).view_as(x)

    def _attend_heads(
        self, query: Tensor, key: Tensor, value: Tensor, settings: AttentionSettings
    ) -> Tensor:
        """RoPE and attention for [samples, tokens, heads, values]."""
        caches, tokens = self._caches, query.shape[1]
        begin = (0,) if caches is None else caches.begin
        if settings.query_scales is not None:
            scales = settings.query_scales(positions(begin, tokens))
            query = query * scales.to(query.device)[:, :, None, None]
        query, key, value = (each.transpose(1, 2) for each in (query, key, value))
        if settings.rope is not None:
            query, key = rotated(query, key, settings.rope, begin)
        if caches is None and not settings.is_causal:
            bias = None if settings.bias is None else settings.bias(tokens).to(query.dtype)
            return grouped_attention(query, key, value, bias).transpose(1, 2)
        attention = causal if caches is None else caches.attend
        output = attention(
            query, key, value, settings.window, scale=settings.scale, sinks=settings.sinks
        )
        return output.transpose(1, 2)

    def _delta_heads(self, layer: DeltaNet, mixed: Tensor, beta: Tensor, decay: Tensor) -> Tensor:
        """The recurrence of `delta_rule`: [samples, tokens, heads, values]."""
        return self._with_caches(layer.continued, mixed, beta, decay)

    def _with_caches(self, read: Callable[..., Tensor], *inputs: Tensor) -> Tensor:
        return (self._caches or KVCacheBatch([KVCache()])).each(read, *inputs)


PLAIN = PlainBackend()
