"""Scales attention's operands to float16, and its results back.

Attention mixes tokens, so the values have one scale for all of them, and so has the output's
gradient. Queries and keys are not scaled: the kernels take their factor from the host, which would
have to wait for it. They are projections of normalized inputs, and far from overflowing.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from p2pnet.compute.backends.backend import AttentionSettings
from p2pnet.compute.backends.gpu.attention_kernels import AttentionKernel
from p2pnet.compute.backends.gpu.kernels import Kernels, scales_for
from p2pnet.compute.batch import Batch
from p2pnet.compute.rope import Angles

_VALUE_MAX = 8.0  # the backward pass sums products of two such values over a head


@dataclass(slots=True)
class _Scales:
    """What the two ends of one call share. The gradient's scale is known in the backward pass."""

    kernels: Kernels
    angles: Angles | None
    value: Tensor
    gradient: Tensor | None = None


def attend(
    kernels: Kernels,
    kernel: AttentionKernel,
    batch: Batch,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    settings: AttentionSettings,
) -> Tensor:
    """`PackBackend.attend_pack`, without query scales. Sinks get no gradient."""
    rope, window, scale, sinks = settings.rope, settings.window, settings.scale, settings.sinks
    scales = _Scales(kernels, None if rope is None else batch.angles(rope), _scale_of(value))
    query, key, value = _ToHalf.apply(scales, query, key, value)  # type: ignore[no-untyped-call]
    output = kernel(batch, query, key, value, window, scale or query.shape[-1] ** -0.5, sinks)
    found: Tensor = _ToFloat.apply(scales, output)  # type: ignore[no-untyped-call]
    return found


def _scale_of(x: Tensor) -> Tensor:
    return scales_for(torch.linalg.vector_norm(x.detach(), math.inf), _VALUE_MAX)


class _ToHalf(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, scales: _Scales, query: Tensor, key: Tensor, value: Tensor
    ) -> tuple[Tensor, ...]:
        ctx.scales, convert = scales, scales.kernels.convert_heads
        query, key = (convert(each, None, scales.angles) for each in (query, key))
        return query, key, convert(value, scales.value.reciprocal())

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        scales, (query, key, value) = ctx.scales, gradients
        convert, of_scores = scales.kernels.convert_heads, scales.gradient * scales.value
        query, key = (convert(each, of_scores, scales.angles, -1) for each in (query, key))
        return None, query, key, convert(value, scales.gradient)


class _ToFloat(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, scales: _Scales, output: Tensor) -> Tensor:
        ctx.scales = scales
        return scales.kernels.convert_heads(output, scales.value)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        scales = ctx.scales
        scales.gradient = _scale_of(gradients[0])
        return None, scales.kernels.convert_heads(gradients[0], scales.gradient.reciprocal())
