"""Gated DeltaNet: linear attention with a recurrent state instead of a KV cache."""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.features.language.layers.kv_cache import KVCache, KVCacheBatch
from p2pnet.graph.catalogue.sequences import DELTA_LEAST, DELTA_TOKENS
from p2pnet.vnode.layers.lora import adapted, pairs


class GatedDeltaNet(nn.Module):
    """The layers that Qwen 3.5 has between those with attention, with the names of transformers.

    Instead of all earlier keys and values they keep a matrix for each head, however long a text is
    (Yang et al., "Gated Delta Networks: Improving Mamba2 with Delta Rule", ICLR 2025).
    """

    def __init__(
        self,
        embed_dim: int,
        num_heads: int,
        num_key_heads: int,
        key_dim: int,
        value_dim: int,
        kernel_size: int,
        eps: float,
    ) -> None:
        super().__init__()
        keys, values = num_key_heads * key_dim, num_heads * value_dim
        self.heads, self.sizes = (num_heads, num_key_heads), (key_dim, value_dim)
        self._parts = [keys, keys, values]
        mixed = sum(self._parts)
        self.dt_bias = nn.Parameter(torch.ones(num_heads))
        self.A_log = nn.Parameter(torch.zeros(num_heads))
        self.conv1d = nn.Conv1d(mixed, mixed, kernel_size, groups=mixed, bias=False)
        self.norm = nn.RMSNorm(value_dim, eps)
        self.in_proj_qkv = nn.Linear(embed_dim, mixed, bias=False)
        self.in_proj_z = nn.Linear(embed_dim, values, bias=False)
        self.in_proj_b = nn.Linear(embed_dim, num_heads, bias=False)
        self.in_proj_a = nn.Linear(embed_dim, num_heads, bias=False)
        self.out_proj = nn.Linear(values, embed_dim, bias=False)
        into = (mixed, values, num_heads, num_heads)
        self._sizes = [*((embed_dim, size) for size in into), (values, embed_dim)]

    @property
    def into(self) -> list[nn.Module]:
        """The layers that take its input."""
        return [self.in_proj_qkv, self.in_proj_z, self.in_proj_b, self.in_proj_a]

    def with_earlier(self, cache: KVCache, mixed: Tensor) -> Tensor:
        """The next part of what is convolved, after the tokens before it that this needs.

        The cache counts the part, and has matrices as its `values`, to which it is to be added.
        """
        samples, tokens, channels = mixed.shape
        if not cache.tokens or cache.keys is None:
            cache.keys = mixed.new_zeros(samples, self.conv1d.kernel_size[0] - 1, channels)
            cache.values = mixed.new_zeros(samples, self.heads[0], *self.sizes)
        known = torch.cat([cache.keys, mixed], dim=1)
        cache.keys = known[:, tokens:].clone()
        cache.earliest = cache.tokens = cache.tokens + tokens
        return known

    def forward(
        self, x: Tensor, adapter: Tensor | None = None, caches: KVCacheBatch | None = None
    ) -> Tensor:
        *into, out = pairs(adapter, self._sizes)
        mixed, gate, share, decay = (
            adapted(layer, x, pair) for layer, pair in zip(self.into, into, strict=True)
        )
        # The logarithm of how much of the matrices stays at each token.
        decay = -self.A_log.exp() * F.softplus(decay + self.dt_bias)
        given = (mixed, share.sigmoid(), decay)
        found = self._next(KVCache(), *given) if caches is None else caches.each(self._next, *given)
        found = self.norm(found) * F.silu(gate.view_as(found))
        return adapted(self.out_proj, found.flatten(2), out)

    def _next(self, cache: KVCache, mixed: Tensor, share: Tensor, decay: Tensor) -> Tensor:
        """The next part of sequences, [samples, tokens, heads, values]."""
        (samples, tokens, _), (heads, key_heads) = mixed.shape, self.heads
        mixed = F.silu(self.conv1d(self.with_earlier(cache, mixed).transpose(1, 2))).transpose(1, 2)
        query, key, value = (
            part.reshape(samples, tokens, count, -1).transpose(1, 2)
            for part, count in zip(
                torch.split(mixed, self._parts, dim=2), (key_heads, key_heads, heads), strict=True
            )
        )
        query, key = (
            (it * torch.rsqrt((it * it).sum(dim=-1, keepdim=True) + DELTA_LEAST)).repeat_interleave(
                heads // key_heads, dim=1
            )
            for it in (query, key)
        )
        query = query / math.sqrt(query.shape[-1])
        matrices, found = cache.values, []
        assert matrices is not None
        share, decay = share.transpose(1, 2)[..., None], decay.transpose(1, 2)
        for begin in range(0, tokens, DELTA_TOKENS):
            some = slice(begin, begin + DELTA_TOKENS)
            given = (query[:, :, some], key[:, :, some], value[:, :, some], share[:, :, some])
            output, matrices = _delta_rule(*given, decay[:, :, some], matrices)
            found.append(output)
        cache.values = matrices
        return torch.cat(found, dim=2).transpose(1, 2)


def _delta_rule(
    query: Tensor, key: Tensor, value: Tensor, share: Tensor, decay: Tensor, matrices: Tensor
) -> tuple[Tensor, Tensor]:
    """What a few tokens read, [samples, heads, tokens, values], and the matrices after them.

    Each token's key finds a value in the matrix, and a share of the difference to its own value is
    added. What it finds depends on the tokens before it, so this solves a triangular system.
    """
    later = torch.ones(2 * decay.shape[-1:], dtype=torch.bool, device=decay.device).triu(1)
    # CUDA's cumsum is not deterministic.
    total = decay.cumsum(dim=2) if decay.is_cpu else F.linear(decay, (~later).float())
    # How much of what a token added is still there at another one.
    left = (total[..., :, None] - total[..., None, :]).masked_fill(later, -math.inf).exp()
    kept = total.exp()[..., None]
    system = share * (key @ key.transpose(2, 3)) * left
    wanted = share * (value - kept * (key @ matrices))
    added = torch.linalg.solve_triangular(system, wanted, upper=False, unitriangular=True)
    output = kept * (query @ matrices) + (query @ key.transpose(2, 3) * left) @ added
    last = left[:, :, -1, :, None]
    return output, kept[:, :, -1:] * matrices + (key * last).transpose(2, 3) @ added
