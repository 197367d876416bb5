"""RoPE for sequences that continue after their cached tokens."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import torch
from torch import Tensor

from p2pnet.compute.devices import moved
from p2pnet.compute.rope import Rope, frequencies


def rotated(
    query: Tensor, key: Tensor, rope: Rope, begin: tuple[int, ...]
) -> tuple[Tensor, Tensor]:
    """Applies RoPE to queries and keys of shape [samples, heads, tokens, values]."""
    cos, sin = (moved(angles, query.device) for angles in _angles(rope, begin, query.shape[2]))
    both = _rotate(torch.cat([query, key], dim=1), cos, sin)
    return both[:, : query.shape[1]], both[:, query.shape[1] :]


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
