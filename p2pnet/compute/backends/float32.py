"""The backend that computes everything in float32, on any device. It is the others' reference.

On a CPU its operations are divided into tiles, and short packs run in kernels; see
`p2pnet.compute.backends.cpu`. Importing this module imports torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from p2pnet.compute import tiles
from p2pnet.compute.backends.backend import AttentionSettings, Backend, Mlp, TokenLosses
from p2pnet.compute.backends.cpu.packed_attention import attend, rotate
from p2pnet.compute.batch import Batch, SharedPrefixes
from p2pnet.compute.layers.gates import gated
from p2pnet.compute.layers.head_loss import token_losses
from p2pnet.compute.layers.lora import add_lora
from p2pnet.compute.layers.projections import Projection, project
from p2pnet.compute.layers.rms_norm import rms_norm


class Float32Backend(Backend):
    """It has no state."""

    @property
    def name(self) -> str:
        return "float32"

    def linear(self, x: Tensor, layer: Projection) -> Tensor:
        if isinstance(layer.weight, Tensor):
            return add_lora(tiles.linear(x, layer.weight, layer.bias), x, layer.pair)
        return project(x, [layer])[0]

    def project(self, x: Tensor, layers: Sequence[Projection]) -> list[Tensor]:
        return project(x, layers)

    def gated_mlp(self, x: Tensor, mlp: Mlp) -> Tensor:
        gate, up = project(x, [mlp.gate, mlp.up])
        found: Tensor = _GatedDown.apply(mlp.activation, mlp.down, gate, up, *mlp.down.tensors)  # type: ignore[no-untyped-call]
        return found

    def rms_norm(self, norm: nn.RMSNorm, x: Tensor) -> Tensor:
        return rms_norm(norm, x)

    def attend(
        self, batch: Batch, query: Tensor, key: Tensor, value: Tensor, settings: AttentionSettings
    ) -> Tensor:
        if (shared := batch.shared) is None or shared.shares_queries:
            return _attend(batch, query, key, value, settings, shared)
        query, key, value = (shared.expand(each, 0) for each in (query, key, value))
        return shared.compact(_attend(batch, query, key, value, settings, None), 0)

    def head_loss(self, head: nn.Module, x: Tensor, targets: Tensor, cap: float) -> TokenLosses:
        return token_losses(head, x, targets, cap)


FLOAT32 = Float32Backend()


def _attend(
    batch: Batch,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    settings: AttentionSettings,
    shared: SharedPrefixes | None,
) -> Tensor:
    """Of `shared` tokens, only the keys and values are repeated."""

    def compact(by_token: Tensor) -> Tensor:
        return by_token if shared is None else shared.compact(by_token, 0)

    rope, window, scale, sinks, query_scales = settings
    if rope is not None:
        cos, sin = map(compact, batch.angles(rope))
        query, key = rotate(query, cos, sin), rotate(key, cos, sin)
    if query_scales is not None:
        query = query * compact(query_scales)[:, None, None]
    if shared is not None:
        key, value = shared.expand(key, 0), shared.expand(value, 0)
    skipped = () if shared is None else shared.shared_lengths
    lengths = batch.lengths
    return attend(query, key, value, lengths, window, scale=scale, sinks=sinks, skipped=skipped)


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
