"""Attention layers and position embeddings."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.compute.backends.backend import AttentionSettings, Backend, Layer
from p2pnet.compute.backends.plain import PLAIN
from p2pnet.compute.operations.attention import grouped_attention
from p2pnet.compute.operations.lora import Pair, pairs
from p2pnet.compute.operations.projections import Projection


class PositionalEmbedding(nn.Embedding, Layer):
    """Adds the embedding of each token's position in the sequence."""

    def __init__(self, num_embeddings: int, embedding_dim: int, kept_as: str) -> None:
        super().__init__(num_embeddings, embedding_dim)

    def forward(self, x: Tensor, *, backend: Backend = PLAIN) -> Tensor:
        return x + super().forward(backend.positions(x))


class MultiheadAttention(nn.MultiheadAttention, Layer):
    """torch's MultiheadAttention as self-attention, batch first, optionally causal."""

    def __init__(self, causal: bool, need_weights: bool, **config: Any) -> None:
        super().__init__(**config, batch_first=True)
        self.causal, self.need_weights = causal, need_weights

    def forward(  # type: ignore[override]
        self, x: Tensor, adapter: Tensor | None = None, *, backend: Backend = PLAIN
    ) -> Tensor:
        if backend is PLAIN:  # a user's torch model keeps torch's bits
            return self._attend(x, adapter, None)
        into, out = self.lora_pairs(adapter)
        first = Projection(self.in_proj_weight, self.in_proj_bias, into, 0, 3 * self.embed_dim)
        dropout = self.dropout if self.training else 0.0
        settings = AttentionSettings((self.num_heads,) * 2, self.head_dim, dropout=dropout)
        output = backend.attend([backend.linear(x, first)], settings)
        return backend.linear(output, Projection.of(self.out_proj, out))

    def lora_pairs(self, adapter: Tensor | None) -> list[Pair | None]:
        """The LoRA matrices of the input and the output projection."""
        width = self.embed_dim
        return pairs(adapter, [(width, 3 * width), (width, width)])

    def _attend(self, x: Tensor, adapter: Tensor | None, padding: Tensor | None) -> Tensor:
        # Calls the function behind torch's class, as the class has an inexact inference fast path.
        into, out = self.lora_pairs(adapter)
        tokens_first = x.transpose(1, 0)
        mask = x.new_ones(x.shape[1], x.shape[1], dtype=torch.bool).triu(1) if self.causal else None
        output, _ = F.multi_head_attention_forward(
            tokens_first, tokens_first, tokens_first, self.embed_dim, self.num_heads,
            _merged(self.in_proj_weight, into), self.in_proj_bias, None, None, False, self.dropout,
            _merged(self.out_proj.weight, out), self.out_proj.bias, training=self.training,
            key_padding_mask=padding, need_weights=self.need_weights, attn_mask=mask,
            is_causal=self.causal and not self.need_weights and padding is None,
        )  # fmt: skip
        return output.transpose(1, 0)


class MaskedAttention(MultiheadAttention):
    """MultiheadAttention with a mask per sample: 1 for a token, 0 for padding."""

    def forward(self, x: Tensor, mask: Tensor) -> Tensor:  # type: ignore[override]
        return self._attend(x, None, mask == 0)


def _merged(weight: Tensor, pair: Pair | None) -> Tensor:
    return weight if pair is None else weight + pair[1] @ pair[0]


class ScaledDotProductAttention(nn.Module):
    """Scaled dot-product attention on tensors of shape [samples, ..., tokens, values].

    A `mask` is boolean (1: attend) or additive. A `scale` of 0 means torch's default.
    """

    def __init__(self, causal: bool, dropout: float, scale: float, mask: str) -> None:
        super().__init__()
        self.causal, self.dropout, self.scale, self.added = causal, dropout, scale, mask == "add"

    def forward(
        self, query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None = None
    ) -> Tensor:
        if mask is not None and not self.added:
            mask = mask != 0
        dropout = self.dropout if self.training else 0.0
        return grouped_attention(
            query, key, value, mask, is_causal=self.causal, scale=self.scale, dropout=dropout
        )
