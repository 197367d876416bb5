"""Repeats a computation as a machine might that rounds differently.

An operator graph may make decisions on values that it has rounded itself: a ReLU after a product, a
maximum, the top k, a comparison. If such a value is within rounding of the threshold, two honest
hosts decide differently, and their results differ by far more than rounding. No fixed tolerance
fits that. So a verifier measures it: it adds noise of a multiple of the rounding error to what
kernels round, and sees how far the results move (as in Monte Carlo arithmetic; Parker 1997).
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

# Relative to a result's root mean square: about thirty times the rounding error, so that the noise
# of one trial, or else its opposite in the next, crosses a threshold that rounding can cross.
NOISE, COARSE_NOISE = 1e-5, 2e-2
TRIALS = 12

# Parts of kernels' names. The terms of the first two kinds may cancel, but not their errors.
_PRODUCTS = ("mm", "mv", "dot", "conv", "trilinear", "attention", "rnn")
_SUMS = ("sum", "mean", "norm", "avg_pool", "fft", "linear", "cubic", "grid_sampler", "cross")
_OTHERS = ("softmax", "var", "std", "dist", "prod", "loss")
_EXACT = (
    "abs", "clamp", "clamp_max", "clamp_min", "clone", "hardtanh", "masked_fill", "maximum",
    "minimum", "neg", "relu", "threshold", "where",
)  # fmt: skip


class Perturbed(TorchDispatchMode):
    """Adds noise to the results of the forward pass's kernels that round.

    Args:
        trial: 0 to `TRIALS` - 1. An odd one has the opposite noise of the one before.
        is_coarse: machines multiply at reduced precision.
    """

    def __init__(self, trial: int, *, is_coarse: bool) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._generator = torch.Generator().manual_seed(trial // 2)
        self._sign = -1 if trial % 2 else 1
        self._product_noise = COARSE_NOISE if is_coarse else NOISE

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = func(*args, **(kwargs or {})), func.overloadpacket.__name__
        is_backward = torch._C._current_graph_task_id() >= 0
        if is_backward or func.is_view or func._schema.is_mutable or name in _EXACT:
            return result
        is_pointwise = torch.Tag.pointwise in func.tags
        if not is_pointwise and any(part in name for part in _PRODUCTS):
            return tree_map_only(Tensor, self._after_product, result)
        if not is_pointwise and any(part in name for part in _SUMS):
            return tree_map_only(Tensor, self._after_sum, result)
        if is_pointwise or any(part in name for part in _OTHERS):
            return tree_map_only(Tensor, self._after_function, result)
        return result

    def _after_product(self, values: Tensor) -> Tensor:
        return values + self._noise(values, self._product_noise, cancels=True)

    def _after_sum(self, values: Tensor) -> Tensor:
        return _unless_whole(values, self._noise(values, NOISE, cancels=True))

    def _after_function(self, values: Tensor) -> Tensor:
        return _unless_whole(values, self._noise(values, NOISE, cancels=False))

    def _noise(self, values: Tensor, size: float, *, cancels: bool) -> Tensor:
        if not values.is_floating_point() or values.is_meta:
            return torch.zeros_like(values)
        scale = values.nan_to_num(0, 0, 0).abs()
        if cancels:
            scale = scale + scale.float().square().mean().sqrt()
        drawn = torch.rand(values.shape, generator=self._generator) * 2 - 1
        drawn = (drawn + drawn.sign()) / 2  # at least half the size
        size = max(size, torch.finfo(values.dtype).eps)
        return self._sign * size * scale * drawn.to(values)


def _unless_whole(values: Tensor, noise: Tensor) -> Tensor:
    """Whole numbers stay, as they are exact if they are masks or counts."""
    if not values.is_floating_point():
        return values
    return torch.where(values == values.round(), values, values + noise)
