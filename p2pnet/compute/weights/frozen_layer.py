"""A frozen matrix as the layer of a VNode."""

from __future__ import annotations

from torch import Tensor

from p2pnet.compute.backends.backend import Backend
from p2pnet.compute.backends.plain import PLAIN
from p2pnet.compute.operations.lora import pairs
from p2pnet.compute.operations.projections import FrozenMatrix, Projection


def multiply(
    matrix: FrozenMatrix, x: Tensor, adapter: Tensor | None = None, *, backend: Backend = PLAIN
) -> Tensor:
    """The `forward` of a Linear with this weight, and with an optional LoRA adapter."""
    (pair,) = pairs(adapter, [(matrix.columns, matrix.vocabulary)])
    return backend.project(x, [Projection.of(matrix, pair)])[0]
