"""Muon's Newton-Schulz iteration, which brings a matrix's singular values near 1.

The coefficients are those of Jordan et al. (kellerjordan.github.io/posts/muon). torch.optim.Muon
iterates in bfloat16, which would put honest replays further apart than verifiers tolerate.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from p2pnet.graph.muon import NEWTON_SCHULZ_STEPS

_A, _B, _C = 3.4445, -4.775, 2.0315
_NORM_MIN = 1e-7
_GRID = 2.0**24
_NORM_GRID = 2.0**11


def orthogonalize(matrix: Tensor, *, exact: bool = False) -> Tensor:
    """Returns about U @ V.T, for a float32 matrix with the singular value decomposition U, S, V.

    Args:
        exact: every machine gets the same bits, in a good twice the time.
    """
    if len(matrix) > matrix.shape[1]:  # the smaller Gram matrix is cheaper
        return orthogonalize(matrix.T, exact=exact).T
    if exact:
        return _in_fixed_point(matrix.double()).float()
    x: Tensor = matrix / matrix.norm().clamp_(min=_NORM_MIN)
    for _ in range(NEWTON_SCHULZ_STEPS):
        gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=_B, alpha=_C), x, beta=_A)
    return x


def _in_fixed_point(x: Tensor) -> Tensor:
    """The same iteration without rounding in any sum, so that their order does not matter.

    The factors of a product are multiples of 2**-24, with spectral norms below 4. So by the
    Cauchy-Schwarz inequality every partial sum is a multiple of 2**-48 below 16, which float64
    holds exactly.
    """
    unit = max(float(x.abs().max()), _NORM_MIN) / _NORM_GRID
    squares = (x * (1 / unit)).abs_().ceil_().square_().sum()  # of integers, and not too small
    x = _rounded(x * (1 / max(unit * math.sqrt(float(squares)), _NORM_MIN)))
    for _ in range(NEWTON_SCHULZ_STEPS):
        gram = _rounded(x @ x.T)
        polynomial = _rounded((gram @ gram).mul_(_C).add_(gram.mul_(_B)))
        x = _rounded((polynomial @ x).add_(x.mul_(_A)))
    return x


def _rounded(x: Tensor) -> Tensor:
    return x.mul_(_GRID).round_().mul_(1 / _GRID).add_(0.0)  # the sum turns -0 into 0
