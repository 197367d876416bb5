"""The operations from which layers compute a pack, and which each backend implements.

All take and return float32, and are differentiable. Importing this module imports torch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor, nn

from p2pnet.compute.rope import Rope

if TYPE_CHECKING:
    from p2pnet.compute.batch import Batch
    from p2pnet.compute.layers.projections import Projection


class Mlp(NamedTuple):
    """The layers of a gated MLP."""

    gate: Projection
    up: Projection
    down: Projection
    activation: str

    @property
    def layers(self) -> tuple[Projection, ...]:
        return self.gate, self.up, self.down

    @property
    def learns(self) -> bool:
        """Whether any of its weights needs a gradient."""
        return any(layer.learns for layer in self.layers)


class AttentionSettings(NamedTuple):
    """What distinguishes one layer's causal attention.

    Attributes:
        window: a token sees at most so many; 0: all.
        scale: of the scores; 0: the inverse root of a head's size.
        sinks: a further logit in the softmax of each head.
        query_scales: a factor for each token of the complete samples.
    """

    rope: Rope | None
    window: int = 0
    scale: float = 0.0
    sinks: Tensor | None = None
    query_scales: Tensor | None = None


class TokenLosses(NamedTuple):
    """What the output layer and the cross-entropy give for some tokens.

    Attributes:
        scores: [2, tokens]: each target's log probability, and 1 where it is the likeliest token.
        gradient: of each token's loss, with respect to its input.
        weight_gradients: of the summed loss, for a trainable layer's weight and bias.
    """

    scores: Tensor
    gradient: Tensor
    weight_gradients: Sequence[Tensor] = ()


class Backend(ABC):
    """Computes on one kind of device, at one precision."""

    @property
    @abstractmethod
    def name(self) -> str:
        """It differs between backends that round differently on the same device."""

    def note_weights(self, weights: Sequence[Tensor]) -> None:  # noqa: B027
        """Must be called when trainable matrices have changed."""

    @abstractmethod
    def linear(self, x: Tensor, layer: Projection) -> Tensor:
        """The output of one linear layer."""

    @abstractmethod
    def project(self, x: Tensor, layers: Sequence[Projection]) -> list[Tensor]:
        """The outputs of linear layers that share an input."""

    @abstractmethod
    def gated_mlp(self, x: Tensor, mlp: Mlp) -> Tensor:
        """The output for [tokens, values]."""

    def experts(self, x: Tensor, counts: Sequence[int], mlps: Sequence[Mlp]) -> Tensor:
        """`gated_mlp`, where each MLP takes the next `counts` tokens."""
        learns = any(mlp.learns for mlp in mlps)  # without tokens, the gradients are zero
        outputs = [
            self.gated_mlp(some, mlp) if len(some) or learns else some
            for mlp, some in zip(mlps, torch.split(x, list(counts)), strict=True)
        ]
        return torch.cat(outputs)

    @abstractmethod
    def rms_norm(self, norm: nn.RMSNorm, x: Tensor) -> Tensor:
        """Like `norm(x)`."""

    @abstractmethod
    def attend(
        self, batch: Batch, query: Tensor, key: Tensor, value: Tensor, settings: AttentionSettings
    ) -> Tensor:
        """RoPE and causal attention within each sample. Tensors are [tokens, heads, values]."""

    @abstractmethod
    def head_loss(self, head: nn.Module, x: Tensor, targets: Tensor, cap: float) -> TokenLosses:
        """Scores targets without holding all logits. It returns gradients, and needs no autograd.

        Args:
            head: a Linear, an Embedding whose weight is tied, or a `FrozenMatrix`.
            cap: the soft cap of the logits; 0: none.
        """
