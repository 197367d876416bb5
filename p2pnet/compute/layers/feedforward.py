"""The feed-forward layers of language models: gated MLPs and mixture of experts (MoE)."""

from __future__ import annotations

from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.compute.backends.backend import Backend, Mlp
from p2pnet.compute.layers.fusion import Fusable
from p2pnet.compute.layers.gates import gated
from p2pnet.compute.layers.lora import adapted, pairs
from p2pnet.compute.layers.projections import Projection


class GatedMLP(Fusable):
    """A gated MLP (SwiGLU, GeGLU), as in Llama: down(activation(gate(x)) * up(x))."""

    beside = ("gate_proj", "up_proj")

    def __init__(self, in_features: int, hidden: int, activation: str, bias: bool) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(in_features, hidden, bias=bias)
        self.up_proj = nn.Linear(in_features, hidden, bias=bias)
        self.down_proj = nn.Linear(hidden, in_features, bias=bias)
        self.activation, self.hidden = activation, hidden
        self._sizes = [(in_features, hidden), (in_features, hidden), (hidden, in_features)]

    def forward(self, x: Tensor, adapter: Tensor | None = None) -> Tensor:
        *into, for_down = pairs(adapter, self._sizes)
        gate, up = self.outputs(x, self._sizes[:-1], into)
        return adapted(self.down_proj, gated(self.activation, gate, up), for_down)

    def forward_tokens(self, backend: Backend, x: Tensor, adapter: Tensor | None = None) -> Tensor:
        """See `p2pnet.compute.layers.packed`. It saves half as much as `forward`."""
        if layers := self.fused_layers(x, self._sizes, self.down_proj, adapter):
            from p2pnet.compute.backends.cpu.fused_training import FusedMLP

            if FusedMLP.supports(self.activation):
                return FusedMLP(layers, self.activation)(x, adapter)
        return backend.gated_mlp(x.flatten(0, -2), self.mlp(adapter)).view_as(x)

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


class Experts(nn.ModuleDict):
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

    def forward(self, x: Tensor, shares: Tensor) -> Tensor:
        tokens, rows = x.flatten(0, -2), shares.flatten(0, -2)
        output = torch.zeros_like(tokens)
        for number, expert in self.items():
            share = rows[:, int(number)]
            routed = share.nonzero()[:, 0]
            if len(routed) or torch.is_grad_enabled():  # without tokens its gradient is zero
                output = output.index_add(0, routed, expert(tokens[routed]) * share[routed, None])
        return output.view_as(x)

    def forward_tokens(self, backend: Backend, x: Tensor, shares: Tensor) -> Tensor:
        """The output for a pack. Tokens are gathered and summed once for all experts."""
        first = int(next(iter(self)))
        tokens, own = x.flatten(0, -2), shares.flatten(0, -2)[:, first : first + len(self)].T
        numbers, routed = own.nonzero().T
        counts = numbers.bincount(minlength=len(self)).tolist()
        mlps = [cast(GatedMLP, expert).mlp() for expert in self.values()]
        outputs = backend.experts(tokens.index_select(0, routed), counts, mlps)
        weighted = outputs * own[numbers, routed, None]
        return torch.zeros_like(tokens).index_add_(0, routed, weighted).view_as(x)
