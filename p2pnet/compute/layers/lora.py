"""LoRA for linear layers (Hu et al., "LoRA: Low-Rank Adaptation", ICLR 2022).

A layer's weight W stays frozen, and two small matrices learn an update: W + B A. They form an
`Adapter`, a separate VNode whose output is the matrices themselves, repeated for each sample. The
adapted component, on the same host, takes them as a second input. So only the matrices are trained
and stored, and the component needs no copy of its weights.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from p2pnet.compute.backends.backend import Backend, Layer
from p2pnet.compute.backends.plain import PLAIN
from p2pnet.compute.operations.lora import pairs
from p2pnet.compute.operations.projections import Projection


class Adapter(nn.Module):
    """The LoRA matrices for a component's linear layers, in their order.

    The layers whose numbers are `skipped` have no parameters, and zeros in the output.
    """

    def __init__(
        self, rank: int, alpha: float, layers: Sequence[int], skipped: Sequence[int] = ()
    ) -> None:
        super().__init__()
        self.rank, self.scale = rank, alpha / rank
        self.inputs, self.outputs = layers[::2], layers[1::2]
        self.lora_A, self.lora_B = nn.ParameterDict(), nn.ParameterDict()
        for number, (taken, given) in enumerate(zip(self.inputs, self.outputs, strict=True)):
            if number not in skipped:
                self.lora_A[str(number)] = nn.Parameter(Tensor(rank, taken))
                self.lora_B[str(number)] = nn.Parameter(Tensor(given, rank))
        for matrix in self.lora_A.values():
            nn.init.kaiming_uniform_(matrix, a=math.sqrt(5))
        for matrix in self.lora_B.values():  # so that the initial update is zero
            nn.init.zeros_(matrix)

    def forward(self, x: Tensor) -> Tensor:
        parts = self._flattened(self.lora_A, self.inputs)
        parts += [self.scale * part for part in self._flattened(self.lora_B, self.outputs)]
        return torch.cat(parts).expand(len(x), -1)

    def _flattened(self, matrices: nn.ParameterDict, sizes: Sequence[int]) -> list[Tensor]:
        like = next(iter(matrices.values()))
        return [
            matrices[str(number)].flatten()
            if str(number) in matrices
            else like.new_zeros(self.rank * size)
            for number, size in enumerate(sizes)
        ]


class Linear(nn.Linear, Layer):
    """torch's Linear, with an optional LoRA adapter."""

    def forward(
        self, x: Tensor, adapter: Tensor | None = None, *, backend: Backend = PLAIN
    ) -> Tensor:
        (pair,) = pairs(adapter, [(self.in_features, self.out_features)])
        return backend.linear(x, Projection.of(self, pair))
