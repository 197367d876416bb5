"""Self-attention with rotary position embeddings (RoPE) and grouped queries (GQA)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor, nn

from p2pnet.compute.backends.backend import AttentionSettings, Backend, Layer
from p2pnet.compute.backends.plain import PLAIN
from p2pnet.compute.devices import moved
from p2pnet.compute.layers.fusion import Fusable
from p2pnet.compute.operations.lora import pairs
from p2pnet.compute.operations.projections import Projection
from p2pnet.compute.rope import Rope
from p2pnet.graph.catalogue.sequences import YARN_LLAMA4

_MAX_DISTANCE = 128  # the distance in tokens beyond which all share one bucket


class RotaryAttention(Fusable, Layer):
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

    @property
    def settings(self) -> AttentionSettings:
        return AttentionSettings(
            self.heads,
            self.head_dim,
            self.rope,
            self.window,
            q_norm=self.q_norm,
            k_norm=self.k_norm,
            is_gated=self.gated,
            sinks=self.sinks,
            query_scales=self.query_scales if self.scales_queries else None,
            is_causal=not self.ahead,
            bias=None if self.distance is None else self._distance_bias,
        )

    def forward(
        self, x: Tensor, adapter: Tensor | None = None, *, backend: Backend = PLAIN
    ) -> Tensor:
        *into, out = self.layers(adapter)
        output = backend.attend(backend.project(x, into), self.settings)
        return backend.project(output, [out])[0]

    def layers(self, adapter: Tensor | None = None) -> list[Projection]:
        """The projections of the queries, the keys, the values and the output."""
        *into, out = pairs(adapter, self._sizes)
        return [*self.projections(self._sizes[:-1], into), Projection.of(self.o_proj, out)]

    def _distance_bias(self, tokens: int) -> Tensor:
        assert self.distance is not None
        buckets = moved(_position_buckets(tokens, self.distances), self.distance.weight.device)
        bias: Tensor = self.distance(buckets)
        return bias.permute(2, 0, 1)[None]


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
