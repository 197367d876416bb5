"""Fuses linear layers that share an input, such as the Q, K and V projections."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

from torch import nn

from p2pnet.compute.operations.lora import Pair, Sizes
from p2pnet.compute.operations.projections import Projection


class Fusable(nn.Module):
    """A component with several linear layers that take the same input.

    If they are frozen they can be fused into one layer, `joined`, which is faster.
    """

    beside: tuple[str, ...]  # the names of these layers

    def __init__(self) -> None:
        super().__init__()
        self.joined: nn.Module | None = None

    def projections(self, sizes: Sizes, pairs: Sequence[Pair | None]) -> list[Projection]:
        """The fusable layers. Training has the same bits whether or not they are fused."""
        if self.joined is None:
            layers = (getattr(self, name) for name in self.beside)
            return [Projection.of(layer, pair) for layer, pair in zip(layers, pairs, strict=True)]
        ends = pairwise(accumulate((size for _, size in sizes), initial=0))
        return [
            Projection.of(self.joined, pair, slice(*rows))
            for rows, pair in zip(ends, pairs, strict=True)
        ]
