"""The feed-forward layers of language models: gated MLPs and mixture of experts (MoE)."""

from __future__ import annotations

from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.compute.backends.backend import Backend, Layer, Mlp
from p2pnet.compute.backends.plain import PLAIN
from p2pnet.compute.layers.fusion import Fusable
from p2pnet.compute.operations.lora import pairs
from p2pnet.compute.operations.projections import Projection


class GatedMLP(Fusable, Layer):
    """A gated MLP (SwiGLU, GeGLU), as in Llama: down(activation(gate(x)) * up(x))."""

    beside = ("gate_proj", "up_proj")

    def __init__(self, in_features: int, hidden: int, activation: str, bias: bool) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(in_features, hidden, bias=bias)
        self.up_proj = nn.Linear(in_features, hidden, bias=bias)
        self.down_proj = nn.Linear(hidden, in_features, bias=bias)
        self.activation, self.hidden = activation, hidden
        self._sizes = [(in_features, hidden), (in_features, hidden), (hidden, in_features)]

    def forward(
        self, x: Tensor, adapter: Tensor | None = None, *, backend: Backend = PLAIN
    ) -> Tensor:
        return backend.gated_mlp(x, self.mlp(adapter))

    def mlp(self, adapter: Tensor | None = None) -> Mlp:
        """Its layers for a backend."""
        *into, for_down = pairs(adapter, self._sizes)
        gate, up = self.projections(self._sizes[:-1], into)
        return Mlp(gate, up, Projection.of(self.down_proj, for_down), self.activation)


class Router(nn.Linear):
    """The MoE router: returns each token's weights for its `top` experts, and 0 for the rest."""

    def __init__(
        self, in_features: int, experts: int, top: int, normalised: bool, bias: bool
    ) -> None:
        super().__init__(in_features, experts, bias=bias)
        self._top, self._normalised = top, normalised

    def forward(self, x: Tensor) -> Tensor:
        return self.shares(super().forward(x))

    def shares(self, scores: Tensor) -> Tensor:
        shares = F.softmax(scores, dim=-1)
        largest, chosen = shares.topk(self._top, dim=-1)
        if self._normalised:
            largest = largest / largest.sum(dim=-1, keepdim=True)
        return torch.zeros_like(shares).scatter(-1, chosen, largest)


class Experts(nn.ModuleDict, Layer):
    """Some experts of an MoE layer: sums their weighted outputs for the tokens routed to them.

    See Shazeer et al., "The Sparsely-Gated Mixture-of-Experts Layer", ICLR 2017.
    """

    def __init__(
        self,
        in_features: int,
        hidden: int,
        activation: str,
        first: int,
        count: int,
        top: int,
        bias: bool,
    ) -> None:
        numbers = range(first, first + count)
        super().__init__(
            {str(number): GatedMLP(in_features, hidden, activation, bias) for number in numbers}
        )

    def forward(self, x: Tensor, shares: Tensor, *, backend: Backend = PLAIN) -> Tensor:
        experts = cast(list[GatedMLP], list(self.values()))
        return backend.experts(x, shares, int(next(iter(self))), experts)
