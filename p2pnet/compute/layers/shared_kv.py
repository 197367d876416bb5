"""Attention whose keys and values several layers can share; see `graph.catalogue.shared_kv`."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.compute.backends.backend import AttentionSettings
from p2pnet.compute.batch import Batch
from p2pnet.compute.layers.fusion import Fusable
from p2pnet.compute.layers.kv_cache import KVCacheBatch, causal
from p2pnet.compute.layers.lora import adapted, pairs
from p2pnet.compute.layers.projections import Projection
from p2pnet.compute.layers.rotary_attention import rotated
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

    def forward(self, x: Tensor, adapter: Tensor | None = None) -> Tensor:
        outputs = self.outputs(x, self._sizes, pairs(adapter, self._sizes))
        key, value = (outputs[at].reshape(*x.shape[:2], -1, self.head_dim) for at in (0, -1))
        both = [self.k_norm(key), F.rms_norm(value, [self.head_dim], eps=self.eps)]
        return torch.cat(both, dim=2).flatten(2)


class SharedKVAttention(nn.Module):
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
        self,
        x: Tensor,
        kv: Tensor,
        adapter: Tensor | None = None,
        caches: KVCacheBatch | None = None,
    ) -> Tensor:
        into, out = pairs(adapter, self._sizes)
        heads = (*x.shape[:2], -1, self.head_dim)
        query = self.q_norm(adapted(self.q_proj, x, into).reshape(heads)).transpose(1, 2)
        key, value = kv.reshape(heads).transpose(1, 2).chunk(2, dim=1)
        if self.rope is not None:
            query, key = rotated(query, key, self.rope, caches)
        attention = causal if caches is None else caches.attend
        output = attention(query, key, value, self.window, scale=1.0)
        return adapted(self.o_proj, output.transpose(1, 2).flatten(2), out)

    def forward_packed(
        self, batch: Batch, x: Tensor, kv: Tensor, adapter: Tensor | None = None
    ) -> Tensor:
        """The output for a pack, in which each sample attends only to its own tokens."""
        into, out = pairs(adapter, self._sizes)
        heads = (x.shape[1], -1, self.head_dim)
        backend = batch.backend
        (query,) = backend.project(x, [Projection.of(self.q_proj, into)])
        query = backend.rms_norm(self.q_norm, query.view(heads))
        key, value = kv.reshape(heads).chunk(2, dim=1)
        settings = AttentionSettings(self.rope, self.window, scale=1.0)
        output = backend.attend(batch, query, key, value, settings)
        return backend.project(output.flatten(1)[None], [Projection.of(self.o_proj, out)])[0]
