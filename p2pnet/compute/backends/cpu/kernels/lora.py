"""Kernels for a linear layer with LoRA updates: W x + B (A x)."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from p2pnet.compute.backends.cpu.kernels.codegen import F16, F32, Code, Kind, Variable, compiled
from p2pnet.compute.backends.cpu.kernels.launch import Operation, Plan
from p2pnet.compute.backends.cpu.kernels.matmul import PlainProduct
from p2pnet.hops.tensors import Array

_TILE = 64  # outputs that are updated at once; the bits do not depend on it


class LoraProduct(Operation):
    """Adds low-rank updates to the product `base`, which may be of several fused layers.

    `pairs` has A and B for each layer, all of one rank, in float32 or float16. They are copied.
    """

    def __init__(self, base: Operation, pairs: Sequence[tuple[Array, Array]]) -> None:
        down, sizes = np.concatenate([a for a, _ in pairs]), tuple(len(b) for _, b in pairs)
        self._columns, self._outputs, self._ranks = down.shape[1], sum(sizes), len(down)
        if base.shape_for((self._columns,)) != (self._outputs,):
            raise ValueError(f"LoRA matrices for {sizes} outputs do not fit their layer")
        self._base, self._down = base, PlainProduct(down)
        self._up = np.concatenate([_tiled(b) for _, b in pairs])
        kind = F16 if down.dtype == np.float16 else F32
        self._kernel = compiled(_add_updates, kind, len(down) // len(pairs), sizes)

    def plan(self, found: Array, *inputs: Array) -> Plan:
        rows = found.size // self._outputs
        low = np.empty((rows, self._ranks), np.float32)
        add = Plan(((self._kernel, (found, low, self._up, rows)),), rows * self._up.size)
        return self._base.plan(found, *inputs) + self._down.plan(low, *inputs) + add


def _tiled(matrix: Array) -> Array:
    """Lays out B in reading order, [tiles, rank, outputs], padded with zeros."""
    padded = np.zeros((-(-len(matrix) // _TILE) * _TILE, matrix.shape[1]), matrix.dtype)
    padded[: len(matrix)] = matrix
    return np.ascontiguousarray(padded.reshape(-1, _TILE, matrix.shape[1]).swapaxes(1, 2))


def _add_updates(code: Code, kind: Kind, rank: int, sizes: Sequence[int]) -> None:
    """Each lane is one output, which adds its terms from the first to the last."""
    (found, low, up), (rows,) = code.arrays(F32, F32, kind), code.arguments(1)
    for size in sizes:
        tiles = -(-size // _TILE)
        for tile in code.share(code.value(tiles)):
            only = code.below(code.value(size) - tile * _TILE, _TILE) if size % _TILE else None
            for row in code.range(0, rows):
                place = found + (row * sum(sizes) + tile * _TILE)
                total = Variable(place.load(_TILE, only))
                for term in code.range(0, rank):
                    weights = (up + (tile * rank + term) * _TILE).load(_TILE).to(F32)
                    factor = (low + (row * (rank * len(sizes)) + term)).load()
                    total.set(weights.fma(factor, total.get()))
                place.store(total.get(), only)
        found, low, up = found + size, low + rank, up + tiles * rank * _TILE
