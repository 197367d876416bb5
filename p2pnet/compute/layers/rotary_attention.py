"""Self-attention with rotary position embeddings (RoPE) and grouped queries (GQA)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor, nn

from p2pnet.compute.backends.cpu.packed_attention import attend, rotate
from p2pnet.compute.devices import moved
from p2pnet.compute.layers.attention import grouped_attention
from p2pnet.compute.layers.fusion import Fusable
from p2pnet.compute.layers.kv_cache import KVCacheBatch, causal
from p2pnet.compute.layers.lora import adapted, pairs
from p2pnet.compute.layers.packed import SharedPrefixes
from p2pnet.compute.layers.projections import Projection, project
from p2pnet.compute.layers.rms_norm import rms_norm
from p2pnet.graph.catalogue.sequences import YARN_LLAMA4

_MAX_DISTANCE = 128  # the distance in tokens beyond which all share one bucket

Rope = tuple[int, str, float, tuple[float, ...]]  # the arguments of `frequencies`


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

    def forward_packed(
        self,
        lengths: Sequence[int],
        x: Tensor,
        adapter: Tensor | None = None,
        shared: SharedPrefixes | None = None,
    ) -> Tensor:
        """See `p2pnet.compute.layers.packed`. Packed networks are causal."""
        if (fused := self._forward_fused(lengths, x, adapter, shared)) is not None:
            return fused
        *into, out = pairs(adapter, self._sizes)
        outputs = project(x, self.projections(self._sizes[:-1], into))
        query, key, value = (output.view(x.shape[1], -1, self.head_dim) for output in outputs)
        gate = None
        if self.gated:
            query, gate = query[:, ::2], query[:, 1::2]
        if self.q_norm is not None and self.k_norm is not None:
            query, key = rms_norm(self.q_norm, query), rms_norm(self.k_norm, key)
        if shared is None or shared.shares_queries:
            output = self._attend_packed(lengths, query, key, value, shared)
        else:
            query, key, value = (shared.expand(each, 0) for each in (query, key, value))
            output = shared.compact(self._attend_packed(lengths, query, key, value, None), 0)
        if gate is not None:
            output = output * gate.sigmoid()
        return project(output.flatten(1)[None], [Projection.of(self.o_proj, out)])[0]

    def _forward_fused(
        self,
        lengths: Sequence[int],
        x: Tensor,
        adapter: Tensor | None,
        shared: SharedPrefixes | None,
    ) -> Tensor | None:
        """`forward_packed` in kernels; None where they do not apply."""
        layers = self.fused_layers(x, self._sizes, self.o_proj, adapter)
        if not layers or self.sinks is not None or self.gated or self.scales_queries:
            return None
        from p2pnet.compute.backends.cpu.fused_training import FusedAttention, short_pack

        if (pack := short_pack(tuple(lengths), shared, self.window)) is None:
            return None
        norms = [norm for norm in (self.q_norm, self.k_norm) if norm is not None]
        angles = () if self.rope is None else pack_angles(self.rope, (pack.longest,), x.device)
        return FusedAttention(layers, pack, self.head_dim, norms, angles)(x, adapter)

    def _attend_packed(
        self,
        lengths: Sequence[int],
        query: Tensor,
        key: Tensor,
        value: Tensor,
        shared: SharedPrefixes | None,
    ) -> Tensor:
        """Of `shared` tokens, only the keys and values are repeated."""

        def compact(by_token: Tensor) -> Tensor:
            return by_token if shared is None else shared.compact(by_token, 0)

        if self.rope is not None:
            cos, sin = map(compact, pack_angles(self.rope, tuple(lengths), query.device))
            query, key = rotate(query, cos, sin), rotate(key, cos, sin)
        if self.scales_queries:
            scales = self.query_scales(torch.cat([torch.arange(length) for length in lengths]))
            query = query * compact(scales.to(query.device))[:, None, None]
        if shared is not None:
            key, value = shared.expand(key, 0), shared.expand(value, 0)
        skipped = () if shared is None else shared.shared_lengths
        return attend(query, key, value, lengths, self.window, sinks=self.sinks, skipped=skipped)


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


@lru_cache(maxsize=8)  # the same in all layers
def pack_angles(
    rope: Rope, lengths: tuple[int, ...], device: torch.device
) -> tuple[Tensor, Tensor]:
    """RoPE's cosines and sines for the tokens of a pack, [tokens, 1, pairs]."""
    inv_freq, scale = frequencies(*rope)
    places = torch.cat([torch.arange(length, device=device) for length in lengths])
    angles = places[:, None, None].float() * moved(inv_freq, device)
    return angles.cos() * scale, angles.sin() * scale


def _rotate(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    if (size := cos.shape[-1]) < x.shape[-1]:
        return torch.cat([_rotate(x[..., :size], cos, sin), x[..., size:]], dim=-1)
    first, second = x.chunk(2, dim=-1)
    return x * cos + torch.cat([-second, first], dim=-1) * sin


@lru_cache(maxsize=16)  # also so that a GPU keeps them
def frequencies(
    head_dim: int, kind: str, theta: float, scaling: tuple[float, ...], *, nearest: bool = False
) -> tuple[Tensor, float]:
    """RoPE's frequency for each pair of a head's values, and a factor for all values.

    `kind` is the method of context extension, and `scaling` its parameters:

        default
        linear        factor
        llama3        factor, low and high frequency factor, original length
        yarn          factor, original length, fast and slow beta, attention factor
        yarn_exact    the same, without rounding
        yarn_llama4   those of yarn, then the beta of `RotaryAttention.query_scales`
        proportional  the fraction of pairs that rotate, factor
        longrope      attention factor, then a factor for each pair

    With `nearest`, the last bits are the same on every CPU, instead of matching transformers'.
    """
    exponents = torch.arange(0, head_dim, 2, device="cpu").float() / head_dim
    inv_freq = 1.0 / (theta ** (exponents.double() if nearest else exponents)).float()
    if kind == "linear":
        return inv_freq / scaling[0], 1.0
    if kind == "proportional":
        inv_freq[int(scaling[0] * head_dim // 2) :] = 0
        return inv_freq / scaling[1], 1.0
    if kind == "longrope":  # Ding et al., "LongRoPE", ICML 2024
        return inv_freq / torch.tensor(scaling[1:], device="cpu"), scaling[0]
    if kind == "llama3":
        factor, low, high, length = scaling
        waves = 2 * math.pi / inv_freq
        share = ((length / waves - low) / (high - low)).clamp(0, 1)
        return (1 - share) * inv_freq / factor + share * inv_freq, 1.0
    if kind in ("yarn", "yarn_exact", YARN_LLAMA4):  # Peng et al., "YaRN", 2023
        factor, length, fast, slow, attention = scaling[:5]

        def pair(rotations: float) -> float:
            return head_dim * math.log(length / (rotations * 2 * math.pi)) / (2 * math.log(theta))

        low, high = pair(fast), pair(slow)
        if kind != "yarn_exact":
            low, high = math.floor(low), math.ceil(high)
        low, high = max(low, 0), min(high, head_dim - 1)
        width = high - low or 0.001
        stretched = ((torch.arange(head_dim // 2, device="cpu") - low) / width).clamp(0, 1)
        return stretched * inv_freq / factor + (1 - stretched) * inv_freq, attention
    return inv_freq, 1.0
