"""The output layer and its cross-entropy, by slices of the vocabulary with an online softmax.

The logits are float32 results of float16 products. A target's own logit is kept out of the sums:
its probability may be nearly 1, and the gradient is what little remains.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from p2pnet.compute.backends.gpu.kernels import Scaled, wide_product
from p2pnet.compute.backends.gpu.products import Stack, weight_gradient
from p2pnet.compute.operations.head_loss import TokenLosses

_SLICE_VALUES = 1 << 25  # of a slice's logits, and of its weights
_ROWS = 128  # a slice has a multiple of so many, which suits the matrix units
_PROBABILITY_SCALE = 2.0**14  # keeps small probabilities within float16's range
_LOWEST = torch.finfo(torch.float32).min / 2  # a logit without effect, which gives no NaN


class _Slice(NamedTuple):
    """Some of the vocabulary.

    Attributes:
        slopes: the derivatives of the soft cap, if there is one.
        is_target: for each logit.
    """

    ids: slice
    matrix: Tensor
    logits: Tensor
    slopes: Tensor | None
    is_target: Tensor


def head_loss(head: Stack, hidden: Tensor, targets: Tensor, cap: float) -> TokenLosses:
    """`PackBackend.head_loss`, for a stack of one layer."""
    x = head.kernels.to_half(hidden)
    # For each token: its target's logit, and the highest and the logarithmic sum of the others.
    right, top, others = (torch.full_like(x.scales, _LOWEST) for _ in range(3))
    mean_row = torch.zeros_like(hidden)  # by the others' softmax
    for ids, matrix, logits, slopes, is_target in _slices(head, x, targets, cap):
        columns = targets[:, None] - ids.start
        own = logits.gather(1, columns.clamp(0, len(matrix) - 1))
        right = torch.where((columns >= 0) & (columns < len(matrix)), own, right)
        highest, best = logits.masked_fill_(is_target, _LOWEST).max(1, keepdim=True)
        shares = torch.softmax(logits, 1)
        total = highest - shares.gather(1, best).log()
        before, others, top = others, torch.logaddexp(others, total), torch.maximum(top, highest)
        rows = wide_product(_to_half(shares, slopes), matrix)
        share = (total - others).exp_().mul_(head.scale / _PROBABILITY_SCALE)
        mean_row.mul_((before - others).exp_()).addcmul_(rows, share)
        del logits, shares, slopes, rows

    logprobs = torch.nn.functional.logsigmoid(right - others)
    scores = torch.cat([logprobs, (right > top).float()], 1).T
    (layer,) = head.layers
    weight = layer.weight
    own_rows = weight[targets] if isinstance(weight, Tensor) else weight.rows(targets)
    if cap:
        own_rows *= 1 - (right / cap).square()
    missing = (others - right).sigmoid()  # of each target's probability
    gradient = mean_row.sub_(own_rows).mul_(missing)
    if not layer.learns:
        return TokenLosses(scores, gradient)
    total = torch.logaddexp(others, right)
    return TokenLosses(scores, gradient, _weight_gradients(head, x, targets, cap, total, missing))


def _slices(head: Stack, x: Scaled, targets: Tensor, cap: float) -> Iterator[_Slice]:
    (layer,) = head.layers
    step = _ROWS * max(1, _SLICE_VALUES // max(x.values.shape) // _ROWS)
    scales = x.scales * head.scale
    for begin in range(0, layer.size, step):
        ids = slice(begin, min(begin + step, layer.size))
        some = replace(layer, first=begin, size=ids.stop - begin)
        matrix = Stack(head.kernels, [some], head.scale).matrix(x.values.device)
        logits, slopes = wide_product(x.values, matrix.T).mul_(scales), None
        if layer.bias is not None:
            logits += layer.bias[ids]
        if cap:
            slopes = logits.div_(cap).tanh_().square().neg_().add_(1)
            logits *= cap
        is_target = targets[:, None] == torch.arange(begin, ids.stop, device=targets.device)
        yield _Slice(ids, matrix, logits, slopes, is_target)
        del logits, slopes


def _weight_gradients(
    head: Stack, x: Scaled, targets: Tensor, cap: float, total: Tensor, missing: Tensor
) -> list[Tensor]:
    """They need the final softmax, so the logits are computed again."""
    (layer,) = head.layers
    for_weight = x.scales.new_empty(layer.size, x.values.shape[1])
    for_bias = x.scales.new_empty(layer.size)
    for ids, _, logits, slopes, is_target in _slices(head, x, targets, cap):
        errors = _to_half(torch.where(is_target, -missing, logits.sub_(total).exp_()), slopes)
        for_weight[ids] = weight_gradient(errors, x.values, x.scales / _PROBABILITY_SCALE)
        if layer.bias is not None:
            for_bias[ids] = errors.sum(0, dtype=torch.float32) / _PROBABILITY_SCALE
    return [for_weight] if layer.bias is None else [for_weight, for_bias]


def _to_half(probabilities: Tensor, slopes: Tensor | None) -> Tensor:
    if slopes is not None:
        probabilities *= slopes
    out = torch.empty_like(probabilities, dtype=torch.float16)
    return torch.mul(probabilities, _PROBABILITY_SCALE, out=out)
