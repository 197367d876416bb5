"""Computes operations in tiles, with the help of idle workers; see `p2pnet.graph.tiles`.

Importing this module imports torch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from p2pnet.compute.parallel import TILE_WORKERS, Item, T, in_parallel, tiling
from p2pnet.graph.tiles import TILE_WORK_MIN, split


def tiles(columns: int, work: int, count_max: int = 64) -> list[slice]:
    """Like `split` within `tiling`; otherwise all columns are one tile."""
    is_split = columns * work >= TILE_WORK_MIN and TILE_WORKERS.get()
    return split(columns, work, count_max) if is_split else [slice(0, columns)]


def in_tiles(fn: Callable[[Item], T], items: Sequence[Item]) -> list[T]:
    """Maps `fn` over tiles, for a caller without autograd. Only a single one is split again."""
    if len(items) == 1:
        return [fn(items[0])]
    workers = TILE_WORKERS.get()
    with tiling(0):  # as in the other workers
        return in_parallel(torch.no_grad()(fn), items, workers)


def product(left: Tensor, right: Tensor, out: Tensor | None = None, beta: int = 0) -> Tensor:
    """`left @ right + beta * out`, in tiles along the longer side of the result."""
    found = left.new_empty(len(left), right.shape[1]) if out is None else out
    rows, columns = found.shape
    if len(each := tiles(max(rows, columns), min(rows, columns) * right.shape[0])) == 1:
        found.addmm_(left, right, beta=beta)
    elif rows > columns:
        in_tiles(lambda some: found[some].addmm_(left[some], right, beta=beta), each)
    else:
        in_tiles(lambda some: found[:, some].addmm_(left, right[:, some], beta=beta), each)
    return found


def linear(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """`F.linear`, with both passes in tiles if it is large."""
    if not TILE_WORKERS.get() or len(tiles(max(weight.shape), x.numel())) == 1:
        return F.linear(x, weight, bias)
    found: Tensor = _Linear.apply(x.flatten(0, -2), weight)  # type: ignore[no-untyped-call]
    return (found if bias is None else found.add_(bias)).view(*x.shape[:-1], -1)


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(x if ctx.needs_input_grad[1] else None, weight)
        return product(x, weight.T)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        (x, weight), gradient = ctx.saved_tensors, gradients[0].contiguous()
        for_x = product(gradient, weight) if ctx.needs_input_grad[0] else None
        return for_x, None if x is None else product(gradient.T, x)
