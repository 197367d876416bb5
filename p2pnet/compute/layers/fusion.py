"""Fuses linear layers that share an input, such as the Q, K and V projections."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor, nn

from p2pnet.compute.layers.lora import Pair, Sizes, adapted, add_lora
from p2pnet.compute.layers.projections import FrozenMatrix, Projection, can_fuse, project


class Fusable(nn.Module):
    """A component with several linear layers that take the same input.

    If they are frozen they can be fused into one layer, `joined`, which is faster.
    """

    beside: tuple[str, ...]  # the names of these layers

    def __init__(self) -> None:
        super().__init__()
        self.joined: nn.Module | None = None

    def projections(self, sizes: Sizes, pairs: Sequence[Pair | None]) -> list[Projection]:
        """The fusable layers for training, with the same bits whether or not they are fused."""
        if self.joined is None:
            layers = (getattr(self, name) for name in self.beside)
            return [Projection.of(layer, pair) for layer, pair in zip(layers, pairs, strict=True)]
        ends = pairwise(accumulate((size for _, size in sizes), initial=0))
        return [
            Projection.of(self.joined, pair, slice(*rows))
            for rows, pair in zip(ends, pairs, strict=True)
        ]

    def fused_layers(
        self, x: Tensor, sizes: Sizes, last: nn.Module, adapter: Tensor | None
    ) -> list[Projection] | None:
        """The fusable layers and the `last` one, if `fused_training` may compute them."""
        if adapter is None:
            return None
        layers = [*self.projections(sizes[:-1], [None] * len(self.beside)), Projection.of(last)]
        return layers if can_fuse(layers, x) else None

    def outputs(self, x: Tensor, sizes: Sizes, pairs: Sequence[Pair | None]) -> list[Tensor]:
        """The outputs of the fusable layers, with their LoRA updates."""
        first = getattr(self, self.beside[0]) if self.joined is None else self.joined
        if torch.is_grad_enabled() and isinstance(first, FrozenMatrix):
            return project(x, self.projections(sizes, pairs))
        if self.joined is None:
            layers = (getattr(self, name) for name in self.beside)
            return [adapted(layer, x, pair) for layer, pair in zip(layers, pairs, strict=True)]
        parts = self.joined(x).split_with_sizes([size for _, size in sizes], dim=-1)
        return [add_lora(part, x, pair) for part, pair in zip(parts, pairs, strict=True)]
