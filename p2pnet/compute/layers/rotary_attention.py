"""Self-attention with rotary position embeddings (RoPE) and grouped queries (GQA)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor, nn

from p2pnet.compute.backends.backend import AttentionSettings
from p2pnet.compute.batch import Batch
from p2pnet.compute.devices import moved
from p2pnet.compute.layers.attention import grouped_attention
from p2pnet.compute.layers.fusion import Fusable
from p2pnet.compute.layers.kv_cache import KVCacheBatch, causal
from p2pnet.compute.layers.lora import adapted, pairs
from p2pnet.compute.layers.projections import Projection
from p2pnet.compute.rope import Rope, frequencies
from p2pnet.graph.catalogue.sequences import YARN_LLAMA4

_MAX_DISTANCE = 128  # the distance in tokens beyond which all share one bucket


class RotaryAttention(Fusable):
    """The self-attention of Llama, Mistral and Qwen; causal unless `ahead` is set.

    RoPE rotates queries and keys (Su et al., "RoFormer", 2021), or only the first `turned` values
    of each. Several query heads can share a KV head (Ainslie et al., "GQA", EMNLP 2023). If
    `gated`, the query projection also yields a sigmoid gate for the output.
    """

    beside = ("q_proj", "k_proj", "v_proj")
    shares_prefixes = True  # so that the projections compute shared tokens once

    def __init__(
        self,
        embed_dim: int,
        num_heads: int,
        num_kv_heads: int,
        head_dim: int,
        bias: bool,
        out_bias: bool,
        qk_norm: bool,
        eps: float,
        window: int,
        rope: str,
        theta: float,
        rope_scaling: Sequence[float],
        turned: int,
        gated: bool,
        sinks: bool,
        ahead: bool,
        distances: int,
    ) -> None:
        super().__init__()
        query_size, kv_size = num_heads * head_dim, num_kv_heads * head_dim
        self.q_proj = nn.Linear(embed_dim, query_size * (1 + gated), bias=bias)
        self.k_proj = nn.Linear(embed_dim, num_kv_heads * head_dim, bias=bias)
        self.v_proj = nn.Linear(embed_dim, num_kv_heads * head_dim, bias=bias)
        self.o_proj = nn.Linear(num_heads * head_dim, embed_dim, bias=out_bias)
        self.q_norm = nn.RMSNorm(head_dim, eps) if qk_norm else None
        self.k_norm = nn.RMSNorm(head_dim, eps) if qk_norm else None
        self.sinks = nn.Parameter(torch.zeros(num_heads)) if sinks else None
        self.distance = nn.Embedding(distances, num_heads) if distances else None
        self.distances, self.heads = distances, (num_heads, num_kv_heads)
        self.head_dim, self.window, self.gated, self.ahead = head_dim, window, gated, ahead
        into = (query_size * (1 + gated), kv_size, kv_size)
        self._sizes = [*((embed_dim, size) for size in into), (query_size, embed_dim)]
        rotary = (turned or head_dim, rope, theta, tuple(rope_scaling))
        self.rope: Rope | None = None if rope == "none" else rotary
        self.scales_queries, self._rope_scaling = rope == YARN_LLAMA4, tuple(rope_scaling)

    def query_scales(self, places: Tensor) -> Tensor:
        """Llama 4's attention temperature tuning: the factors for queries at these positions."""
        _, length, *_, beta = self._rope_scaling
        # In float32, CPUs would round the logarithm differently.
        return (1 + beta * (places.double() // length).log1p()).float()

    def forward(
        self, x: Tensor, adapter: Tensor | None = None, caches: KVCacheBatch | None = None
    ) -> Tensor:
        samples, tokens, _ = x.shape
        heads = (samples, tokens, -1, self.head_dim)
        *into, out = pairs(adapter, self._sizes)
        outputs = self.outputs(x, self._sizes[:-1], into)
        query, key, value = (output.view(heads) for output in outputs)
        value, gate = value.transpose(1, 2), None
        if self.gated:
            query, gate = query[:, :, ::2], query[:, :, 1::2]
        if self.q_norm is not None and self.k_norm is not None:
            query, key = self.q_norm(query), self.k_norm(key)
        if self.scales_queries:
            scales = self.query_scales(positions((0,) if caches is None else caches.begin, tokens))
            query = query * scales.to(x.device)[:, :, None, None]
        query, key = query.transpose(1, 2), key.transpose(1, 2)
        if self.rope is not None:
            query, key = rotated(query, key, self.rope, caches)
        if caches is not None:
            output = caches.attend(query, key, value, self.window, sinks=self.sinks)
        elif self.ahead:
            near = None
            if self.distance is not None:
                near = self.distance(moved(_position_buckets(tokens, self.distances), x.device))
                near = near.permute(2, 0, 1)[None].to(query.dtype)
            output = grouped_attention(query, key, value, near)
        else:
            output = causal(query, key, value, self.window, sinks=self.sinks)
        output = output.transpose(1, 2)
        if gate is not None:
            output = output * gate.sigmoid()
        return adapted(self.o_proj, output.reshape(samples, tokens, -1), out)

    def forward_packed(self, batch: Batch, x: Tensor, adapter: Tensor | None = None) -> Tensor:
        """See `p2pnet.compute.layers.packed`. Packed networks are causal."""
        if (fused := self._forward_fused(batch, x, adapter)) is not None:
            return fused
        backend = batch.backend
        *into, out = pairs(adapter, self._sizes)
        outputs = backend.project(x, self.projections(self._sizes[:-1], into))
        query, key, value = (output.view(x.shape[1], -1, self.head_dim) for output in outputs)
        gate = None
        if self.gated:
            query, gate = query[:, ::2], query[:, 1::2]
        if self.q_norm is not None and self.k_norm is not None:
            query, key = backend.rms_norm(self.q_norm, query), backend.rms_norm(self.k_norm, key)
        query_scales = None
        if self.scales_queries:
            places = torch.cat([torch.arange(length) for length in batch.lengths])
            query_scales = self.query_scales(places).to(x.device)
        settings = AttentionSettings(self.rope, self.window, 0.0, self.sinks, query_scales)
        output = backend.attend(batch, query, key, value, settings)
        if gate is not None:
            output = output * gate.sigmoid()
        return backend.project(output.flatten(1)[None], [Projection.of(self.o_proj, out)])[0]

    def _forward_fused(self, batch: Batch, x: Tensor, adapter: Tensor | None) -> Tensor | None:
        """`forward_packed` in kernels; None where they do not apply."""
        layers = self.fused_layers(x, self._sizes, self.o_proj, adapter)
        if not layers or self.sinks is not None or self.gated or self.scales_queries:
            return None
        from p2pnet.compute.backends.cpu.fused_training import FusedAttention, short_pack

        if (pack := short_pack(tuple(batch.lengths), batch.shared, self.window)) is None:
            return None
        norms = [norm for norm in (self.q_norm, self.k_norm) if norm is not None]
        angles = () if self.rope is None else batch.angles_by_position(self.rope)
        return FusedAttention(layers, pack, self.head_dim, norms, angles)(x, adapter)


def rotated(
    query: Tensor, key: Tensor, rope: Rope, caches: KVCacheBatch | None
) -> tuple[Tensor, Tensor]:
    """Applies RoPE to queries and keys of shape [samples, heads, tokens, values]."""
    begin = (0,) if caches is None else caches.begin
    cos, sin = (moved(angles, query.device) for angles in _angles(rope, begin, query.shape[2]))
    both = _rotate(torch.cat([query, key], dim=1), cos, sin)
    return both[:, : query.shape[1]], both[:, query.shape[1] :]


@lru_cache(maxsize=8)  # the same in all layers
def _position_buckets(tokens: int, buckets: int) -> Tensor:
    """The relative position bucket of each pair of tokens (Raffel et al., "T5", JMLR 2020).

    Each direction has half of the buckets. Near distances have one each, and far ones share.
    """
    places = torch.arange(tokens)
    away = places[None] - places[:, None]
    half, near = buckets // 2, buckets // 4
    far = (
        (away.abs().clamp(min=1).float() / near).log()
        / math.log(_MAX_DISTANCE / near)
        * (half - near)
    )
    shared = (near + far.long()).clamp(max=half - 1)
    return torch.where(away.abs() < near, away.abs(), shared) + half * (away > 0)


def positions(begin: Sequence[int], tokens: int) -> Tensor:
    """The positions of the next tokens, [sequences, tokens]."""
    return torch.tensor(begin)[:, None] + torch.arange(tokens)


@lru_cache(maxsize=8)  # the same in all layers
def _angles(rope: Rope, begin: tuple[int, ...], tokens: int) -> tuple[Tensor, Tensor]:
    """RoPE's cosines and sines, [sequences, 1, tokens, values]."""
    inv_freq, scale = frequencies(*rope)
    angles = positions(begin, tokens)[..., None].float() * inv_freq
    angles = torch.cat([angles, angles], dim=-1)[:, None]
    return angles.cos() * scale, angles.sin() * scale


def _rotate(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    if (size := cos.shape[-1]) < x.shape[-1]:
        return torch.cat([_rotate(x[..., :size], cos, sin), x[..., size:]], dim=-1)
    first, second = x.chunk(2, dim=-1)
    return x * cos + torch.cat([-second, first], dim=-1) * sin
