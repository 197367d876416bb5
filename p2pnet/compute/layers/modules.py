"""The torch module for each type in the component catalogue.

Importing this module imports torch, which only compute workers do (`p2pnet.vnode.executor`).
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.compute.layers.attention import (
    MaskedAttention,
    MultiheadAttention,
    PositionalEmbedding,
    ScaledDotProductAttention,
)
from p2pnet.compute.layers.functions import (
    Constant,
    Function,
    Lookup,
    Parameter,
    StochasticDepth,
    Weighted,
)
from p2pnet.compute.layers.lora import Adapter, Linear
from p2pnet.compute.layers.operator_graph import OperatorGraph
from p2pnet.compute.layers.recurrent import GRU, LSTM
from p2pnet.graph.catalogue.components import ADAPTER, LOCAL_HEAD
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_GRAPH, OPERATOR_LOSS
from p2pnet.graph.catalogue.shapes import HEAD_POOL


class Add(nn.Module):
    """The sum of its inputs, in slot order."""

    def forward(self, *inputs: Tensor) -> Tensor:
        return reduce(operator.add, inputs)


class Stateless(nn.Module):
    """A module without parameters: a function of its inputs, with its config as keywords."""

    def __init__(self, function: Callable[..., Tensor], /, **config: Any) -> None:
        super().__init__()
        self._function = partial(function, **config)

    def forward(self, *inputs: Tensor) -> Tensor:
        return self._function(*inputs)


class SoftCap(nn.Module):
    """Soft-capping: squashes values into (-cap, cap) (Gemma Team, "Gemma 2", 2024)."""

    def __init__(self, cap: float) -> None:
        super().__init__()
        self.cap = cap

    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(x / self.cap) * self.cap


def _reshape(x: Tensor, shape: Sequence[int]) -> Tensor:
    """Reshapes each sample; 0 keeps the input's size in that dimension, and -1 is inferred."""
    lengths = (length or x.shape[1 + place] for place, length in enumerate(shape))
    return x.reshape(x.shape[0], *lengths)  # len(x) would fix the batch size in torch.export


class Embedding(nn.Embedding):
    """torch's Embedding, whose weight a TiedLinear can share."""

    def __init__(self, num_embeddings: int, embedding_dim: int, padding_idx: int) -> None:
        super().__init__(num_embeddings, embedding_dim, padding_idx if padding_idx >= 0 else None)

    def scores(self, x: Tensor) -> Tensor:
        """The output of the TiedLinear: a Linear without bias that has this weight."""
        return F.linear(x, self.weight)


class TokenEmbedding(nn.Module):
    """Adds the embedding of each token, times a factor: Gemma 4's per-layer embeddings."""

    def __init__(self, num_embeddings: int, embedding_dim: int, factor: float) -> None:
        super().__init__()
        self.table, self.factor = Embedding(num_embeddings, embedding_dim, -1), factor

    def forward(self, x: Tensor, tokens: Tensor) -> Tensor:
        found: Tensor = x + self.table(tokens.long()) * self.factor
        return found


class ClassLoss(nn.Module):
    """torch's CrossEntropyLoss and NLLLoss.

    With class_dim -1, [..., classes] and [...] are flattened first. If all targets are ignored the
    loss is 0, where torch returns NaN.
    """

    def __init__(
        self, measure: Callable[..., Tensor], class_dim: int, ignore_index: int, **rest: Any
    ) -> None:
        super().__init__()
        self.ignore_index, self._class_dim, self._measure = ignore_index, class_dim, measure
        weight = rest.pop("weight", ())
        self._weight = torch.tensor(weight, dtype=torch.float32) if weight else None
        self._rest = rest

    def forward(self, prediction: Tensor, target: Tensor) -> Tensor:
        if self._class_dim != -1 and not prediction.is_cpu:  # CUDA's kernel is not deterministic
            prediction = prediction.movedim(1, -1)
        if self._class_dim == -1 or not prediction.is_cpu:
            prediction, target = prediction.flatten(0, -2), target.flatten()
        if bool((target == self.ignore_index).all()):
            return (prediction * 0.0).sum()
        weight = None if self._weight is None else self._weight.to(prediction.device)
        return self._measure(
            prediction, target, weight=weight, ignore_index=self.ignore_index, **self._rest
        )


class BinaryLoss(nn.Module):
    """torch's BCEWithLogitsLoss; `pos_weight` has one value, or one per output."""

    def __init__(self, reduction: str, pos_weight: Sequence[float]) -> None:
        super().__init__()
        self._weight = torch.tensor(pos_weight, dtype=torch.float32) if pos_weight else None

    def forward(self, prediction: Tensor, target: Tensor) -> Tensor:
        weight = None if self._weight is None else self._weight.to(prediction.device)
        return F.binary_cross_entropy_with_logits(prediction, target, pos_weight=weight)


class LocalHead(nn.Module):
    """The head of a locally trained block: layers that predict the target, and their loss."""

    def __init__(
        self,
        loss: str,
        over: str,
        in_features: int,
        out_features: int,
        hidden: int,
        label_smoothing: float,
        class_dim: int,
    ) -> None:
        super().__init__()
        self.over = over
        self.norm = nn.LayerNorm(in_features)
        self.hidden = nn.Linear(in_features, hidden) if hidden else None
        self.out = nn.Linear(hidden or in_features, out_features)
        self.loss: nn.Module = nn.MSELoss()
        if loss == "CrossEntropyLoss":
            self.loss = ClassLoss(
                F.cross_entropy, class_dim, IGNORED, label_smoothing=label_smoothing
            )

    def predict(self, x: Tensor, target: Tensor) -> Tensor:
        """The prediction; in the target's shape, unless targets are classes."""
        if self.over == "picture":
            height, width = (min(HEAD_POOL, side) for side in x.shape[2:])
            # On the CPU, as CUDA has no deterministic backward pass for this.
            x = F.adaptive_avg_pool2d(x.cpu(), (height, width)).to(x.device)
        if self.over != "last":
            x = x.flatten(1)
        x = self.norm(x)
        if self.hidden is not None:
            x = F.relu(self.hidden(x))
        x = self.out(x)
        return x.view(target.shape) if target.is_floating_point() else x


def _upsample(
    x: Tensor, size: Sequence[int], scale_factor: Sequence[float], mode: str, align_corners: bool
) -> Tensor:
    corners = None if mode.startswith("nearest") else align_corners
    return F.interpolate(x, _one_or_all(size), _one_or_all(scale_factor), mode, corners)


def _one_or_all(given: Sequence[Any]) -> Any:
    return given[0] if len(given) == 1 else tuple(given) or None


# The types that are torch's modules with torch's arguments.
_PLAIN = (
    "LayerNorm", "RMSNorm", "GroupNorm", "BatchNorm1d", "BatchNorm2d", "Flatten", "ReLU", "ReLU6",
    "PReLU", "LeakyReLU", "ELU", "SELU", "GELU", "SiLU", "Mish", "Hardswish", "Hardsigmoid",
    "Hardtanh", "Softplus", "Tanh", "Sigmoid", "LogSigmoid", "Softmax", "LogSoftmax", "Dropout",
    "Identity", "Conv1d", "Conv2d", "ConvTranspose2d", "MaxPool1d", "MaxPool2d", "AvgPool1d",
    "AvgPool2d", "AdaptiveAvgPool1d", "AdaptiveAvgPool2d", "AdaptiveMaxPool2d", "MSELoss",
    "L1Loss", "HuberLoss", "SmoothL1Loss",
)  # fmt: skip
_STATELESS: dict[str, Callable[..., Tensor]] = {
    "Mul": lambda *inputs: reduce(operator.mul, inputs),
    "Concat": lambda *inputs, dim: torch.cat(inputs, dim=dim),
    "Scale": lambda x, factor: x * factor,
    "Mean": torch.mean,
    "Transpose": torch.transpose,
    "Permute": torch.permute,
    "Reshape": _reshape,
    "Compare": lambda x, function, value: getattr(torch, function)(x, value).float(),
    "Narrow": torch.narrow,
    "Upsample": _upsample,
    # A surrogate loss for callers that already have the output's gradient.
    "GivenGradient": lambda prediction, gradient: (prediction * gradient).sum(),
}
_OWN = (
    Linear, Add, SoftCap, Function, Parameter, Weighted, Constant, Lookup, StochasticDepth,
    Embedding, PositionalEmbedding, TokenEmbedding, MultiheadAttention, MaskedAttention,
    ScaledDotProductAttention, LSTM, GRU,
)  # fmt: skip
MODULES: dict[str, Callable[..., nn.Module]] = {
    **{name: getattr(nn, name) for name in _PLAIN},
    **{kind.__name__: kind for kind in _OWN},
    **{name: partial(Stateless, function) for name, function in _STATELESS.items()},
    OPERATOR_GRAPH: OperatorGraph,
    OPERATOR_LOSS: OperatorGraph,
    ADAPTER: Adapter,
    "HivemindExpert": nn.Identity,  # a placeholder: the hivemind feature calls the real expert
    LOCAL_HEAD: LocalHead,
    "CrossEntropyLoss": partial(ClassLoss, F.cross_entropy),
    "NLLLoss": partial(ClassLoss, F.nll_loss),
    "BCEWithLogitsLoss": BinaryLoss,
}
