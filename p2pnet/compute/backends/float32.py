"""The backend that trains packs in float32, on any device. It is the others' reference.

On a CPU its operations are divided into tiles. Importing this module imports torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from p2pnet.compute.backends.backend import AttentionSettings, Mlp
from p2pnet.compute.backends.packs import PackBackend
from p2pnet.compute.batch import SharedPrefixes
from p2pnet.compute.operations.attention import grouped_attention
from p2pnet.compute.operations.gates import gated
from p2pnet.compute.operations.head_loss import TokenLosses, token_losses
from p2pnet.compute.operations.packed_attention import attend, rotate
from p2pnet.compute.operations.projections import Projection, project
from p2pnet.compute.operations.rms_norm import rms_norm


class Float32Backend(PackBackend):
    """Its operations keep less for the backward pass than torch's own."""

    @property
    def name(self) -> str:
        return "float32"

    def project(self, x: Tensor, layers: Sequence[Projection]) -> list[Tensor]:
        return project(x, layers)

    def gated_mlp(self, x: Tensor, mlp: Mlp) -> Tensor:
        gate, up = project(x.flatten(0, -2), [mlp.gate, mlp.up])
        found: Tensor = _GatedDown.apply(mlp.activation, mlp.down, gate, up, *mlp.down.tensors)  # type: ignore[no-untyped-call]
        return found.view_as(x)

    def rms_norm(self, norm: nn.RMSNorm, x: Tensor) -> Tensor:
        return rms_norm(norm, x)

    def attend_pack(
        self, query: Tensor, key: Tensor, value: Tensor, settings: AttentionSettings
    ) -> Tensor:
        if settings.dropout is not None:
            return self._attend_by_torch(query, key, value, settings.dropout)
        if (shared := self.batch.shared) is None or shared.shares_queries:
            return self._attend_sharing(query, key, value, settings, shared)
        query, key, value = (shared.expand(each, 0) for each in (query, key, value))
        return shared.compact(self._attend_sharing(query, key, value, settings, None), 0)

    def head_loss(self, head: nn.Module, x: Tensor, targets: Tensor, cap: float) -> TokenLosses:
        return token_losses(head, x, targets, cap)

    def _attend_sharing(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        settings: AttentionSettings,
        shared: SharedPrefixes | None,
    ) -> Tensor:
        """Of `shared` tokens, only the keys and values are repeated."""

        def compact(by_token: Tensor) -> Tensor:
            return by_token if shared is None else shared.compact(by_token, 0)

        if settings.rope is not None:
            cos, sin = map(compact, self.batch.angles(settings.rope))
            query, key = rotate(query, cos, sin), rotate(key, cos, sin)
        if (scales := self.query_scales(settings)) is not None:
            query = query * compact(scales)
        if shared is not None:
            key, value = shared.expand(key, 0), shared.expand(value, 0)
        return attend(
            query, key, value, self.batch.lengths, settings.window, scale=settings.scale,
            sinks=settings.sinks, skipped=() if shared is None else shared.shared_lengths,
        )  # fmt: skip

    def _attend_by_torch(self, query: Tensor, key: Tensor, value: Tensor, dropout: float) -> Tensor:
        def attend_sample(*sample: Tensor) -> Tensor:
            query, key, value = (each.transpose(1, 2) for each in sample)
            output = grouped_attention(query, key, value, is_causal=True, dropout=dropout)
            return output.transpose(1, 2)

        return self._by_sample(attend_sample, query[None], key[None], value[None]).squeeze(0)


FLOAT32 = Float32Backend()


class _GatedDown(torch.autograd.Function):
    """The activation and the down projection. The backward pass recomputes the activation."""

    @staticmethod
    def forward(
        ctx: Any, activation: str, down: Projection, gate: Tensor, up: Tensor, *_: Any
    ) -> Tensor:
        output, low = down.forward(gated(activation, gate, up))
        ctx.activation, ctx.down = activation, down
        ctx.save_for_backward(gate, up, low)
        return output

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        *saved, low = ctx.saved_tensors
        inputs = [tensor.detach().requires_grad_() for tensor in saved]
        with torch.enable_grad():
            hidden = gated(ctx.activation, *inputs)
        for_hidden = torch.zeros_like(hidden)
        found = ctx.down.backward(gradients[0].contiguous(), hidden, low, for_hidden)
        return None, None, *torch.autograd.grad(hidden, inputs, for_hidden), *found
