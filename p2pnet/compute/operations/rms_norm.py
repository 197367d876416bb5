"""RMSNorm for packed networks. torch's saves twice as much on a CPU, and makes more passes.

Importing this module imports torch.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


def rms_norm(module: nn.RMSNorm, x: Tensor) -> Tensor:
    """Like `module(x)`, except in the last bits."""
    if module.weight is None or module.weight.shape != x.shape[-1:]:
        found: Tensor = module(x)
        return found
    eps = torch.finfo(x.dtype).eps if module.eps is None else module.eps
    found = _RMSNorm.apply(x, module.weight, eps)  # type: ignore[no-untyped-call]
    return found


class _RMSNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, eps: float) -> Tensor:
        output = x * x
        factor = output.mean(-1, keepdim=True).add_(eps).rsqrt_()
        ctx.save_for_backward(x, weight, factor)
        return torch.mul(x, factor, out=output).mul_(weight)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        (x, weight, factor), (gradient,) = ctx.saved_tensors, gradients
        both = (gradient * x).reshape(-1, len(weight))
        for_weight = both.T @ factor.flatten() if ctx.needs_input_grad[1] else None
        along = (both @ weight).view_as(factor).mul_(factor).mul_(factor).div_(-len(weight))
        for_x = torch.mul(gradient, weight, out=both.view_as(x)).addcmul_(x, along).mul_(factor)
        return for_x, for_weight, None
