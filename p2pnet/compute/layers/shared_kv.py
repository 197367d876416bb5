"""Attention whose keys and values several layers can share; see `graph.catalogue.shared_kv`."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.compute.backends.backend import AttentionSettings, Backend, Layer
from p2pnet.compute.backends.plain import PLAIN
from p2pnet.compute.layers.fusion import Fusable
from p2pnet.compute.operations.lora import pairs
from p2pnet.compute.operations.projections import Projection
from p2pnet.compute.rope import Rope


class KVProjection(Fusable):
    """Projects to concatenated keys and values, normalized per head and before RoPE."""

    def __init__(
        self, embed_dim: int, num_kv_heads: int, head_dim: int, bias: bool, eps: float, k_eq_v: bool
    ) -> None:
        super().__init__()
        self.beside = ("k_proj",) if k_eq_v else ("k_proj", "v_proj")
        for name in self.beside:
            setattr(self, name, nn.Linear(embed_dim, num_kv_heads * head_dim, bias=bias))
        self.k_norm = nn.RMSNorm(head_dim, eps)
        self.heads, self.head_dim, self.eps = num_kv_heads, head_dim, eps
        self._sizes = [(embed_dim, num_kv_heads * head_dim)] * len(self.beside)

    def layers(self, adapter: Tensor | None = None) -> list[Projection]:
        """The projections of the keys and, unless they are the same, of the values."""
        return self.projections(self._sizes, pairs(adapter, self._sizes))

    def forward(self, x: Tensor, adapter: Tensor | None = None) -> Tensor:
        outputs = PLAIN.project(x, self.layers(adapter))
        key, value = (outputs[at].reshape(*x.shape[:2], -1, self.head_dim) for at in (0, -1))
        both = [self.k_norm(key), F.rms_norm(value, [self.head_dim], eps=self.eps)]
        return torch.cat(both, dim=2).flatten(2)


class SharedKVAttention(nn.Module, Layer):
    """Causal attention with RoPE over the output of a KVProjection.

    Queries are normalized like keys, and the attention scores are not scaled.
    """

    def __init__(
        self,
        embed_dim: int,
        num_kv_heads: int,
        head_dim: int,
        bias: bool,
        eps: float,
        num_heads: int,
        window: int,
        rope: str,
        theta: float,
        rope_scaling: Sequence[float],
    ) -> None:
        super().__init__()
        self.q_proj = nn.Linear(embed_dim, num_heads * head_dim, bias=bias)
        self.o_proj = nn.Linear(num_heads * head_dim, embed_dim, bias=bias)
        self.q_norm = nn.RMSNorm(head_dim, eps)
        self.heads, self.head_dim = (num_heads, num_kv_heads), head_dim
        self.window, self.eps = window, eps
        self._sizes = [(embed_dim, num_heads * head_dim), (num_heads * head_dim, embed_dim)]
        rotary = (head_dim, rope, theta, tuple(rope_scaling))
        self.rope: Rope | None = None if rope == "none" else rotary

    def forward(
        self, x: Tensor, kv: Tensor, adapter: Tensor | None = None, *, backend: Backend = PLAIN
    ) -> Tensor:
        into, out = pairs(adapter, self._sizes)
        (query,) = backend.project(x, [Projection.of(self.q_proj, into)])
        settings = AttentionSettings(
            self.heads, self.head_dim, self.rope, self.window, scale=1.0, q_norm=self.q_norm
        )
        output = backend.attend([query, kv], settings)
        return backend.project(output, [Projection.of(self.o_proj, out)])[0]
