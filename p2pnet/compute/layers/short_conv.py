"""LFM2's gated short convolution, which mixes each token with the few before it."""

from __future__ import annotations

from torch import Tensor, nn

from p2pnet.compute.backends.backend import Backend, Layer
from p2pnet.compute.backends.plain import PLAIN
from p2pnet.compute.operations.kv_cache import KVCache
from p2pnet.compute.operations.lora import pairs
from p2pnet.compute.operations.projections import Projection


class ShortConv(nn.Module, Layer):
    """A causal depthwise convolution between two gates, with the parameter names of transformers.

    Its state is the convolution's last inputs, whatever the sequence length.
    """

    def __init__(self, embed_dim: int, kernel_size: int) -> None:
        super().__init__()
        self.conv = nn.Conv1d(embed_dim, embed_dim, kernel_size, groups=embed_dim, bias=False)
        self.in_proj = nn.Linear(embed_dim, 3 * embed_dim, bias=False)
        self.out_proj = nn.Linear(embed_dim, embed_dim, bias=False)
        self._sizes = [(embed_dim, 3 * embed_dim), (embed_dim, embed_dim)]

    def forward(
        self, x: Tensor, adapter: Tensor | None = None, *, backend: Backend = PLAIN
    ) -> Tensor:
        into, out = pairs(adapter, self._sizes)
        (projected,) = backend.project(x, [Projection.of(self.in_proj, into)])
        mixed = backend.convolve(self.mix, projected)
        return backend.project(mixed, [Projection.of(self.out_proj, out)])[0]

    def mix(self, cache: KVCache, projected: Tensor) -> Tensor:
        """Gates and convolves the next chunk's projections, and advances the cache.

        Each product and sum is rounded by itself, so all CPUs get the same bits, as GRPO needs.
        """
        input_gate, output_gate, values = projected.chunk(3, dim=-1)
        first, *others = self.conv.weight[:, 0].T.contiguous()
        known = cache.with_last_inputs(input_gate * values, len(others))
        tokens = projected.shape[1]
        total = known[:, :tokens] * first
        for offset, tap in enumerate(others, start=1):
            total = total + known[:, offset : offset + tokens] * tap
        output: Tensor = output_gate * total
        return output
