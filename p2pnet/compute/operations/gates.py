"""The activation functions of gated MLPs."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from p2pnet.graph.catalogue.sequences import GATE_LIMIT, GATE_STEEP


def gated(activation: str, gate: Tensor, up: Tensor) -> Tensor:
    """The product of a gated MLP's two branches."""
    if activation == "silu":
        gate = F.silu(gate)
    elif activation == "clamped":
        gate = gate.clamp(max=GATE_LIMIT)
        gate = gate * torch.sigmoid(GATE_STEEP * gate)
        up = up.clamp(-GATE_LIMIT, GATE_LIMIT) + 1
    else:
        gate = F.gelu(gate, approximate="tanh" if activation == "gelu_tanh" else "none")
    return gate * up
