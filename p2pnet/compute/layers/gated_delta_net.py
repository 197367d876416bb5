"""Gated DeltaNet: linear attention with a recurrent state instead of a KV cache."""

from __future__ import annotations

import math
from collections.abc import Iterator

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.compute.backends.backend import Backend, Layer
from p2pnet.compute.backends.plain import PLAIN
from p2pnet.compute.operations.kv_cache import KVCache
from p2pnet.compute.operations.lora import pairs
from p2pnet.compute.operations.projections import Projection
from p2pnet.graph.catalogue.sequences import DELTA_EPS, DELTA_TOKENS


class GatedDeltaNet(nn.Module, Layer):
    """The linear attention layer of Qwen 3.5, with the parameter names of transformers.

    Its state is one matrix per head, whatever the sequence length (Yang et al., "Gated Delta
    Networks: Improving Mamba2 with Delta Rule", ICLR 2025).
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
        """The input projections."""
        return [self.in_proj_qkv, self.in_proj_z, self.in_proj_b, self.in_proj_a]

    def with_conv_state(self, cache: KVCache, mixed: Tensor) -> Tensor:
        """Prepends the cached convolution inputs to a chunk's, and advances the cache.

        The cache's `keys` hold those inputs. Its `values` hold the state, which the caller updates.
        """
        if not cache.tokens or cache.values is None:
            cache.values = mixed.new_zeros(len(mixed), self.heads[0], *self.sizes)
        return cache.with_last_inputs(mixed, self.conv1d.kernel_size[0] - 1)

    def forward(
        self, x: Tensor, adapter: Tensor | None = None, *, backend: Backend = PLAIN
    ) -> Tensor:
        *into, out = pairs(adapter, self._sizes)
        projected = backend.project(x, list(map(Projection.of, self.into, into)))
        output = backend.delta_rule(self, *projected)
        return backend.project(output, [Projection.of(self.out_proj, out)])[0]

    def log_decay(self, projected: Tensor) -> Tensor:
        """The logarithm of the state's decay factor at each token."""
        return -self.A_log.exp() * F.softplus(projected + self.dt_bias)

    def continued(self, cache: KVCache, mixed: Tensor, beta: Tensor, decay: Tensor) -> Tensor:
        """The output for the next chunk, [samples, tokens, heads, values]."""
        mixed = F.silu(self.conv1d(self.with_conv_state(cache, mixed).transpose(1, 2)))
        given = (*self._by_head(mixed.transpose(1, 2)), *_gates(beta, decay))
        state, found = cache.values, []
        assert state is not None
        for begin in range(0, beta.shape[1], DELTA_TOKENS):
            some = slice(begin, begin + DELTA_TOKENS)
            query, key, value, beta, decay = (each[:, :, some] for each in given)
            output, state = _delta_rule(query, key, value, beta, decay, state)
            found.append(output)
        cache.values = state
        return torch.cat(found, dim=2).transpose(1, 2)

    def chunks(self, mixed: Tensor, beta: Tensor, decay: Tensor) -> Iterator[Tensor]:
        """Yields the output of `continued` for a whole sample, chunk by chunk.

        Its backward pass takes linear time: a slice's would fill the whole length for each chunk.
        """
        state = mixed.new_zeros(1, self.heads[0], *self.sizes)
        # As an image with its channels last, the sample is convolved without being transposed.
        image = F.pad(mixed, (0, 0, self.conv1d.kernel_size[0] - 1, 0))[:, None].permute(0, 3, 1, 2)
        image = F.conv2d(image, self.conv1d.weight[:, :, None], groups=self.conv1d.groups)
        given = image.permute(0, 2, 3, 1).squeeze(1), beta, decay
        chunks = (torch.split(each, DELTA_TOKENS, 1) for each in given)
        for some, *gates in zip(*chunks, strict=True):
            output, state = _delta_rule(*self._by_head(F.silu(some)), *_gates(*gates), state)
            yield output.transpose(1, 2)

    def _by_head(self, mixed: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """The normalized queries and keys, and the values: [samples, heads, tokens, values]."""
        (samples, tokens, _), (heads, key_heads) = mixed.shape, self.heads
        query, key, value = (
            part.reshape(samples, tokens, count, -1).transpose(1, 2)
            for part, count in zip(
                torch.split(mixed, self._parts, dim=2), (key_heads, key_heads, heads), strict=True
            )
        )
        query, key = (
            (
                part * torch.rsqrt((part * part).sum(dim=-1, keepdim=True) + DELTA_EPS)
            ).repeat_interleave(heads // key_heads, dim=1)
            for part in (query, key)
        )
        return query / math.sqrt(query.shape[-1]), key, value


def _gates(beta: Tensor, decay: Tensor) -> tuple[Tensor, Tensor]:
    """The gates in the layout of `_delta_rule`."""
    return beta.transpose(1, 2)[..., None], decay.transpose(1, 2)


def _delta_rule(
    query: Tensor, key: Tensor, value: Tensor, beta: Tensor, decay: Tensor, state: Tensor
) -> tuple[Tensor, Tensor]:
    """The chunkwise delta rule; returns outputs [samples, heads, tokens, values] and the state.

    Each token's key retrieves a value from the state, which moves by the fraction `beta` toward the
    token's own value. The retrieved value depends on earlier tokens, hence a triangular system.
    """
    later = torch.ones(2 * decay.shape[-1:], dtype=torch.bool, device=decay.device).triu(1)
    # CUDA's cumsum is not deterministic.
    total = decay.cumsum(dim=2) if decay.is_cpu else F.linear(decay, (~later).float())
    # The decay between each pair of tokens.
    left = (total[..., :, None] - total[..., None, :]).masked_fill(later, -math.inf).exp()
    kept = total.exp()[..., None]
    system = beta * (key @ key.transpose(2, 3)) * left
    wanted = beta * (value - kept * (key @ state))
    added = torch.linalg.solve_triangular(system, wanted, upper=False, unitriangular=True)
    output = kept * (query @ state) + (query @ key.transpose(2, 3) * left) @ added
    last = left[:, :, -1, :, None]
    return output, kept[:, :, -1:] * state + (key * last).transpose(2, 3) @ added
