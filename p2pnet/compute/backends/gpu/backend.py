"""`PackBackend` with float16 products; see the package."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from p2pnet.compute.backends.backend import AttentionSettings, Mlp
from p2pnet.compute.backends.float32 import FLOAT32
from p2pnet.compute.backends.gpu import attention, products
from p2pnet.compute.backends.gpu.attention_kernels import AttentionKernel, Heads, fastest_kernel
from p2pnet.compute.backends.gpu.head import head_loss
from p2pnet.compute.backends.gpu.kernels import Kernels
from p2pnet.compute.backends.gpu.products import ExpertStacks, Stack, WeightNorms
from p2pnet.compute.backends.packs import PackBackend
from p2pnet.compute.operations.head_loss import TokenLosses
from p2pnet.compute.operations.projections import Projection


class GpuBackend(PackBackend):
    """Computes for one model. Its batches have no shared prefixes.

    Args:
        kernels: by default those of plain torch.
        attention_kernels: those to try, the fastest first.
    """

    def __init__(
        self, kernels: Kernels | None = None, attention_kernels: Sequence[AttentionKernel] = ()
    ) -> None:
        super().__init__()
        self._kernels, self._attention_kernels = kernels or Kernels(), tuple(attention_kernels)
        self._norms = WeightNorms()
        self._used: dict[str, None] = {}  # the names of the attention kernels
        torch.backends.cuda.matmul.allow_fp16_reduced_precision_reduction = False

    @property
    def name(self) -> str:
        return ", ".join(["float16", f"{self._kernels.name} kernels", *self._used])

    def note_weights(self, weights: Sequence[Tensor]) -> None:
        self._norms.update(weights)

    def linear(self, x: Tensor, layer: Projection) -> Tensor:
        return self.project(x, [layer])[0]

    def project(self, x: Tensor, layers: Sequence[Projection]) -> list[Tensor]:
        outputs = products.project(x.reshape(-1, x.shape[-1]), self._stack(*layers))
        return [output.view(*x.shape[:-1], output.shape[1]) for output in outputs]

    def gated_mlp(self, x: Tensor, mlp: Mlp) -> Tensor:
        if not x.numel():
            return FLOAT32.gated_mlp(x, mlp)
        if _has_bias(mlp):
            return super().gated_mlp(x, mlp)
        into, down = self._stack(mlp.gate, mlp.up), self._stack(mlp.down)
        return products.gated_mlp(x.flatten(0, -2), into, down, mlp.activation).view_as(x)

    def expert_mlps(self, x: Tensor, counts: Sequence[int], mlps: Sequence[Mlp]) -> Tensor:
        if any(mlp.learns or _has_bias(mlp) for mlp in mlps):
            return super().expert_mlps(x, counts, mlps)
        into = ExpertStacks([self._stack(mlp.gate, mlp.up) for mlp in mlps], counts)
        down = ExpertStacks([self._stack(mlp.down) for mlp in mlps], counts)
        return products.gated_mlp(x, into, down, mlps[0].activation)

    def attend_pack(
        self, query: Tensor, key: Tensor, value: Tensor, settings: AttentionSettings
    ) -> Tensor:
        sinks = settings.sinks
        if settings.dropout or (sinks is not None and sinks.requires_grad):
            return FLOAT32.of(self.batch).attend_pack(query, key, value, settings)
        if (scales := self.query_scales(settings)) is not None:
            query = query * scales
        group = query.shape[1] // key.shape[1]
        heads = Heads(query.shape[2], group, settings.window > 0, sinks is not None)
        kernel = fastest_kernel(self._attention_kernels, heads, query.device)
        self._used[kernel.__name__.replace("_", " ")] = None
        return attention.attend(self._kernels, kernel, self.batch, query, key, value, settings)

    def head_loss(self, head: nn.Module, x: Tensor, targets: Tensor, cap: float) -> TokenLosses:
        stack = self._stack(Projection.of(head))
        return head_loss(stack, x, targets, cap)

    def _stack(self, *layers: Projection) -> Stack:
        return Stack(self._kernels, layers, self._norms.scale(layers))


def _has_bias(mlp: Mlp) -> bool:
    return any(layer.bias is not None for layer in mlp.layers)
