"""The matrices of a LoRA adapter, and their update; see `p2pnet.compute.layers.lora`."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

Pair = tuple[Tensor, Tensor]  # A and B
Sizes = Sequence[tuple[int, int]]  # the input and output size of each layer


def pairs(adapter: Tensor | None, sizes: Sizes) -> list[Pair | None]:
    """Splits an adapter's output into A and B for each of a component's layers."""
    if adapter is None:
        return [None] * len(sizes)
    row = adapter[0]  # they are the same for all samples
    rank = len(row) // sum(map(sum, sizes))
    lengths = [rank * size for size, _ in sizes] + [rank * size for _, size in sizes]
    parts = torch.split(row, lengths)
    return [
        (parts[place].view(rank, taken), parts[len(sizes) + place].view(given, rank))
        for place, (taken, given) in enumerate(sizes)
    ]


def add_lora(output: Tensor, x: Tensor, pair: Pair | None) -> Tensor:
    """Adds the low-rank update for input `x` to a linear layer's output."""
    return output if pair is None else output + F.linear(F.linear(x, pair[0]), pair[1])
