"""Self-attention with rotary position embeddings (RoPE) and grouped queries (GQA)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor, nn

from p2pnet.features.language.layers.fusion import Fusable
from p2pnet.features.language.layers.kv_cache import KVCacheBatch, causal
from p2pnet.vnode.layers.attention import grouped_attention
from p2pnet.vnode.layers.lora import adapted, pairs

_FAR = 128  # tokens, from which all distances are alike

Rope = tuple[int, str, float, tuple[float, ...]]  # the arguments of `frequencies`


class RotaryAttention(Fusable):
    """The self-attention of Llama, Mistral and Qwen; causal unless tokens see `ahead`.

    Positions turn queries and keys (Su et al., "RoFormer", 2021), or the first `turned` values of
    each, and several query heads can share a key (Ainslie et al., "GQA", EMNLP 2023). If it is
    `gated`, each query comes with numbers that say how much of the output counts.
    """

    beside = ("q_proj", "k_proj", "v_proj")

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
        asked, kept = num_heads * head_dim, num_kv_heads * head_dim
        self.q_proj = nn.Linear(embed_dim, asked * (1 + gated), bias=bias)
        self.k_proj = nn.Linear(embed_dim, num_kv_heads * head_dim, bias=bias)
        self.v_proj = nn.Linear(embed_dim, num_kv_heads * head_dim, bias=bias)
        self.o_proj = nn.Linear(num_heads * head_dim, embed_dim, bias=out_bias)
        self.q_norm = nn.RMSNorm(head_dim, eps) if qk_norm else None
        self.k_norm = nn.RMSNorm(head_dim, eps) if qk_norm else None
        self.sinks = nn.Parameter(torch.zeros(num_heads)) if sinks else None
        self.distance = nn.Embedding(distances, num_heads) if distances else None
        self.distances, self.heads = distances, (num_heads, num_kv_heads)
        self.head_dim, self.window, self.gated, self.ahead = head_dim, window, gated, ahead
        into = (asked * (1 + gated), kept, kept)
        self._sizes = [*((embed_dim, size) for size in into), (asked, embed_dim)]
        rotary = (turned or head_dim, rope, theta, tuple(rope_scaling))
        self.rope: Rope | None = None if rope == "none" else rotary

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
        query, key = query.transpose(1, 2), key.transpose(1, 2)
        if self.rope is not None:
            query, key = rotated(query, key, self.rope, caches)
        if caches is not None:
            output = caches.attend(query, key, value, self.window, sinks=self.sinks)
        elif self.ahead:
            near = None
            if self.distance is not None:
                near = self.distance(_distances(tokens, self.distances).to(x.device))
                near = near.permute(2, 0, 1)[None].to(query.dtype)
            output = grouped_attention(query, key, value, near)
        else:
            output = causal(query, key, value, self.window, sinks=self.sinks)
        output = output.transpose(1, 2)
        if gate is not None:
            output = output * gate.sigmoid()
        return adapted(self.o_proj, output.reshape(samples, tokens, -1), out)


def rotated(
    query: Tensor, key: Tensor, rope: Rope, caches: KVCacheBatch | None
) -> tuple[Tensor, Tensor]:
    """Both at their positions, [samples, heads, tokens, values]."""
    begin = (0,) if caches is None else caches.begin
    cos, sin = (angles.to(query.device) for angles in _angles(rope, begin, query.shape[2]))
    both = _turned(torch.cat([query, key], dim=1), cos, sin)
    return both[:, : query.shape[1]], both[:, query.shape[1] :]


@lru_cache(maxsize=8)  # all layers of a model have the same
def _distances(tokens: int, kinds: int) -> Tensor:
    """The kind of distance from each token to each other one (Raffel et al., "T5", JMLR 2020).

    Half of them are for tokens behind it; near ones have one each, and far ones share some.
    """
    places = torch.arange(tokens)
    away = places[None] - places[:, None]
    half, near = kinds // 2, kinds // 4
    far = (away.abs().clamp(min=1).float() / near).log() / math.log(_FAR / near) * (half - near)
    shared = (near + far.long()).clamp(max=half - 1)
    return torch.where(away.abs() < near, away.abs(), shared) + half * (away > 0)


def positions(begin: Sequence[int], tokens: int) -> Tensor:
    """The positions of the next tokens, [sequences, tokens]."""
    return torch.tensor(begin)[:, None] + torch.arange(tokens)


@lru_cache(maxsize=8)  # all layers of a model turn alike
def _angles(rope: Rope, begin: tuple[int, ...], tokens: int) -> tuple[Tensor, Tensor]:
    """Cosine and sine of how far each position is turned, [sequences, 1, tokens, values]."""
    turns, scale = frequencies(*rope)
    angles = positions(begin, tokens)[..., None].float() * turns
    angles = torch.cat([angles, angles], dim=-1)[:, None]
    return angles.cos() * scale, angles.sin() * scale


def _turned(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    if (size := cos.shape[-1]) < x.shape[-1]:
        return torch.cat([_turned(x[..., :size], cos, sin), x[..., size:]], dim=-1)
    first, second = x.chunk(2, dim=-1)
    return x * cos + torch.cat([-second, first], dim=-1) * sin


def frequencies(
    head_dim: int, kind: str, theta: float, scaling: Sequence[float], *, nearest: bool = False
) -> tuple[Tensor, float]:
    """By how much each pair of a head's values turns from token to token, and a factor for all.

    `kind` and `scaling` are how a model was stretched to longer sequences than it began with:

        default
        linear   factor
        llama3   factor, low and high frequency factor, original length
        yarn     factor, original length, fast and slow beta, attention factor
        yarn_exact  the same, without rounding
        proportional  the share of pairs that turn at all, factor
        longrope  attention factor, then a factor for each pair

    `nearest`: with the same last bits on every CPU, instead of those that transformers has here.
    """
    exponents = torch.arange(0, head_dim, 2, device="cpu").float() / head_dim
    turns = 1.0 / (theta ** (exponents.double() if nearest else exponents)).float()
    if kind == "linear":
        return turns / scaling[0], 1.0
    if kind == "proportional":
        turns[int(scaling[0] * head_dim // 2) :] = 0
        return turns / scaling[1], 1.0
    if kind == "longrope":  # Ding et al., "LongRoPE", ICML 2024
        return turns / torch.tensor(scaling[1:], device="cpu"), scaling[0]
    if kind == "llama3":
        factor, low, high, length = scaling
        waves = 2 * math.pi / turns
        share = ((length / waves - low) / (high - low)).clamp(0, 1)
        return (1 - share) * turns / factor + share * turns, 1.0
    if kind in ("yarn", "yarn_exact"):  # Peng et al., "YaRN", 2023
        factor, length, fast, slow, attention = scaling

        def pair(rotations: float) -> float:
            return head_dim * math.log(length / (rotations * 2 * math.pi)) / (2 * math.log(theta))

        low, high = pair(fast), pair(slow)
        if kind == "yarn":
            low, high = math.floor(low), math.ceil(high)
        low, high = max(low, 0), min(high, head_dim - 1)
        width = high - low or 0.001
        stretched = ((torch.arange(head_dim // 2, device="cpu") - low) / width).clamp(0, 1)
        return stretched * turns / factor + (1 - stretched) * turns, attention
    return turns, 1.0
