"""The frequencies of rotary position embeddings (Su et al., "RoFormer", 2021)."""

from __future__ import annotations

import math
from functools import lru_cache

import torch
from torch import Tensor

from p2pnet.graph.catalogue.sequences import YARN_LLAMA4

Rope = tuple[int, str, float, tuple[float, ...]]  # the arguments of `frequencies`
Angles = tuple[Tensor, Tensor]  # the cosines and sines of some tokens, [tokens, 1, pairs]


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
