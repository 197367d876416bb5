"""torch's attention for grouped queries."""

from __future__ import annotations

import torch.nn.functional as F
from torch import Tensor


def grouped_attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None = None,
    *,
    is_causal: bool = False,
    scale: float = 0.0,
    dropout: float = 0.0,
) -> Tensor:
    """torch's SDPA with grouped-query attention (GQA). A `scale` of 0 means torch's default."""
    grouped = query.ndim > 3 and query.shape[-3] != key.shape[-3]
    if grouped and not query.is_cpu:
        # In float32, CUDA supports `enable_gqa` only in the kernel that materializes all scores.
        heads, grouped = query.shape[-3], False
        key, value = (
            tensor.repeat_interleave(heads // tensor.shape[-3], dim=-3) for tensor in (key, value)
        )
    return F.scaled_dot_product_attention(
        query, key, value, mask, dropout, is_causal, scale=scale or None, enable_gqa=grouped
    )
