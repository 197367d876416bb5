"""Fuses linear layers that share an input, such as the Q, K and V projections."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn

from p2pnet.vnode.layers.lora import Pair, Sizes, adapted, add_lora


class Fusable(nn.Module):
    """A component some of whose linear layers take the same input.

    Their frozen weights can become one `joined` layer, which takes less time than several.
    """

    beside: tuple[str, ...]  # the names of these layers

    def __init__(self) -> None:
        super().__init__()
        self.joined: nn.Module | None = None

    def outputs(self, x: Tensor, sizes: Sizes, pairs: Sequence[Pair | None]) -> list[Tensor]:
        """Those of the layers beside each other, with what their adapters add."""
        if self.joined is None:
            layers = (getattr(self, name) for name in self.beside)
            return [adapted(layer, x, pair) for layer, pair in zip(layers, pairs, strict=True)]
        parts = self.joined(x).split_with_sizes([size for _, size in sizes], dim=-1)
        return [add_lora(part, x, pair) for part, pair in zip(parts, pairs, strict=True)]
