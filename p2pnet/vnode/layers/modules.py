"""The component catalogue in torch: modules, and checks of their inputs.

Importing this module imports torch: only the compute thread does (`p2pnet.vnode.executor`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from p2pnet.errors import MalformedError
from p2pnet.features.language.layers.feedforward import Experts, GatedMLP, Router
from p2pnet.features.language.layers.shared_kv import KVProjection, SharedKVAttention
from p2pnet.graph.catalogue.components import ADAPTER, LOCAL_HEAD, LOSSES, TIED, find_component
from p2pnet.graph.catalogue.config import Config
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.catalogue.shapes import HEAD_POOL, DoesNotFit, Shapes, as_int
from p2pnet.vnode.layers.attention import (
    MaskedAttention,
    MultiheadAttention,
    PositionalEmbedding,
    RotaryAttention,
    ScaledDotProductAttention,
)
from p2pnet.vnode.layers.functions import (
    Compare,
    Constant,
    Function,
    Lookup,
    Parameter,
    StochasticDepth,
    Weighted,
)
from p2pnet.vnode.layers.lora import Adapter, Linear
from p2pnet.vnode.layers.recurrent import GRU, LSTM, GatedDeltaNet
from p2pnet.vnode.state import Expected


class Add(nn.Module):
    """The sum of its inputs, in slot order."""

    def forward(self, *inputs: Tensor) -> Tensor:
        total = inputs[0]
        for other in inputs[1:]:
            total = total + other
        return total


class Mul(nn.Module):
    """The elementwise product of its inputs, in slot order."""

    def forward(self, *inputs: Tensor) -> Tensor:
        product = inputs[0]
        for other in inputs[1:]:
            product = product * other
        return product


class Concat(nn.Module):
    """torch.cat of its inputs, in slot order."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.dim = dim

    def forward(self, *inputs: Tensor) -> Tensor:
        return torch.cat(inputs, dim=self.dim)


class Scale(nn.Module):
    """Its input times a number."""

    def __init__(self, factor: float) -> None:
        super().__init__()
        self.factor = factor

    def forward(self, x: Tensor) -> Tensor:
        return x * self.factor


class SoftCap(nn.Module):
    """Keeps values between -cap and cap (Gemma Team, "Gemma 2", 2024)."""

    def __init__(self, cap: float) -> None:
        super().__init__()
        self.cap = cap

    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(x / self.cap) * self.cap


class Mean(nn.Module):
    """The mean over some dimensions."""

    def __init__(self, dim: Sequence[int], keepdim: bool) -> None:
        super().__init__()
        self.dim, self.keepdim = tuple(dim), keepdim

    def forward(self, x: Tensor) -> Tensor:
        return x.mean(self.dim, keepdim=self.keepdim)


class Transpose(nn.Module):
    """Swaps two dimensions."""

    def __init__(self, dim0: int, dim1: int) -> None:
        super().__init__()
        self.dim0, self.dim1 = dim0, dim1

    def forward(self, x: Tensor) -> Tensor:
        return x.transpose(self.dim0, self.dim1)


class Permute(nn.Module):
    """Reorders the dimensions."""

    def __init__(self, dims: Sequence[int]) -> None:
        super().__init__()
        self.dims = tuple(dims)

    def forward(self, x: Tensor) -> Tensor:
        return x.permute(self.dims)


class Reshape(nn.Module):
    """Reshapes each sample; 0 keeps the input's length at that place, -1 takes the rest."""

    def __init__(self, shape: Sequence[int]) -> None:
        super().__init__()
        self.shape = tuple(shape)

    def forward(self, x: Tensor) -> Tensor:
        lengths = (length or x.shape[1 + place] for place, length in enumerate(self.shape))
        return x.reshape(x.shape[0], *lengths)  # with len(x) torch.export takes a fixed number


class Narrow(nn.Module):
    """A slice of a dimension, like torch.narrow."""

    def __init__(self, dim: int, start: int, length: int) -> None:
        super().__init__()
        self.dim, self.start, self.length = dim, start, length

    def forward(self, x: Tensor) -> Tensor:
        return x.narrow(self.dim, self.start, self.length)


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

    With class_dim -1, [..., classes] and [...] are flattened first. If all answers are to be
    ignored the loss is 0, where torch has no number.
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


def _class_loss(measure: Callable[..., Tensor]) -> Callable[..., ClassLoss]:
    def make(reduction: str, **config: Any) -> ClassLoss:
        return ClassLoss(measure, **config)

    return make


class BinaryLoss(nn.Module):
    """torch's BCEWithLogitsLoss; `pos_weight` has a number for all, or one for each output."""

    def __init__(self, reduction: str, pos_weight: Sequence[float]) -> None:
        super().__init__()
        self._weight = torch.tensor(pos_weight, dtype=torch.float32) if pos_weight else None

    def forward(self, prediction: Tensor, target: Tensor) -> Tensor:
        weight = None if self._weight is None else self._weight.to(prediction.device)
        return F.binary_cross_entropy_with_logits(prediction, target, pos_weight=weight)


class GivenGradient(nn.Module):
    """A loss for callers that already have the output's gradient: the sum of their products."""

    def forward(self, prediction: Tensor, gradient: Tensor) -> Tensor:
        return (prediction * gradient).sum()


class HivemindExpert(nn.Module):
    """A placeholder for an expert on a hivemind server, which `vnode.remote_stages` calls."""

    def __init__(self, uid: str, output: Sequence[int]) -> None:
        super().__init__()
        self.uid, self.output = uid, tuple(output)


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
            # On the CPU, as CUDA has no deterministic backward pass of it.
            x = F.adaptive_avg_pool2d(x.cpu(), (height, width)).to(x.device)
        if self.over != "last":
            x = x.flatten(1)
        x = self.norm(x)
        if self.hidden is not None:
            x = F.relu(self.hidden(x))
        x = self.out(x)
        return x.view(target.shape) if target.is_floating_point() else x


class Upsample(nn.Module):
    """torch's Upsample."""

    def __init__(
        self, size: Sequence[int], scale_factor: Sequence[float], mode: str, align_corners: bool
    ) -> None:
        super().__init__()
        self.size = _one_or_all(size)
        self.scale_factor, self.mode = _one_or_all(scale_factor), mode
        self.align_corners = None if mode.startswith("nearest") else align_corners

    def forward(self, x: Tensor) -> Tensor:
        return F.interpolate(x, self.size, self.scale_factor, self.mode, self.align_corners)


def _one_or_all(given: Sequence[Any]) -> Any:
    return given[0] if len(given) == 1 else tuple(given) or None


# Those whose arguments are torch's.
_PLAIN = (
    "LayerNorm", "RMSNorm", "GroupNorm", "BatchNorm1d", "BatchNorm2d", "Flatten", "ReLU", "ReLU6",
    "PReLU", "LeakyReLU", "ELU", "SELU", "GELU", "SiLU", "Mish", "Hardswish", "Hardsigmoid",
    "Hardtanh", "Softplus", "Tanh", "Sigmoid", "LogSigmoid", "Softmax", "LogSoftmax", "Dropout",
    "Identity", "Conv1d", "Conv2d", "ConvTranspose2d", "MaxPool1d", "MaxPool2d", "AvgPool1d",
    "AvgPool2d", "AdaptiveAvgPool1d", "AdaptiveAvgPool2d", "AdaptiveMaxPool2d", "MSELoss",
    "L1Loss", "HuberLoss", "SmoothL1Loss",
)  # fmt: skip
MODULES: dict[str, Callable[..., nn.Module]] = {
    **{name: getattr(nn, name) for name in _PLAIN},
    "Linear": Linear,
    "Add": Add,
    "Mul": Mul,
    "Concat": Concat,
    "Scale": Scale,
    "SoftCap": SoftCap,
    "Mean": Mean,
    "Transpose": Transpose,
    "Permute": Permute,
    "Reshape": Reshape,
    "Narrow": Narrow,
    "Function": Function,
    "Compare": Compare,
    "Parameter": Parameter,
    "Weighted": Weighted,
    "Constant": Constant,
    "Lookup": Lookup,
    "StochasticDepth": StochasticDepth,
    "Upsample": Upsample,
    "Embedding": Embedding,
    "PositionalEmbedding": PositionalEmbedding,
    "TokenEmbedding": TokenEmbedding,
    "MultiheadAttention": MultiheadAttention,
    "MaskedAttention": MaskedAttention,
    "ScaledDotProductAttention": ScaledDotProductAttention,
    "RotaryAttention": RotaryAttention,
    "KVProjection": KVProjection,
    "SharedKVAttention": SharedKVAttention,
    "LSTM": LSTM,
    "GRU": GRU,
    "GatedDeltaNet": GatedDeltaNet,
    "GatedMLP": GatedMLP,
    "Router": Router,
    "Experts": Experts,
    ADAPTER: Adapter,
    "HivemindExpert": HivemindExpert,
    LOCAL_HEAD: LocalHead,
    "CrossEntropyLoss": _class_loss(F.cross_entropy),
    "NLLLoss": _class_loss(F.nll_loss),
    "BCEWithLogitsLoss": BinaryLoss,
    "GivenGradient": GivenGradient,
}

# Input checks
#
# torch alone is too lenient: it broadcasts, accepts a sample as a batch, ignores some targets, and
# on a GPU an index out of range ends the process's CUDA context. So the catalogue's rules are
# checked first, for any sequence length.


# Types whose inputs also have to have the right values.
_OF_CLASSES = ("CrossEntropyLoss", "NLLLoss")
_OF_TOKENS = ("Embedding", "Lookup", "TokenEmbedding")
_RANGED = (*_OF_TOKENS, "PositionalEmbedding", *_OF_CLASSES, LOCAL_HEAD)


class Inputs:
    """Checks the inputs of one component; errors name `vnode`."""

    def __init__(self, vnode: str, type: str, config: Config) -> None:
        self.vnode = vnode
        self.type = type
        self._config = config
        self._kind = None if type in LOSSES else find_component(vnode, type)
        self._selects = config.get("function") == "index_select"
        self._ranged = type in _RANGED or self._selects
        self._fit: object = None  # the last inputs that did, by their forms

    def check(self, inputs: Sequence[Tensor], *, entry: int = 0, before: int = 0) -> None:
        """Raises MalformedError for inputs that the component, or its tied entry, does not support.

        `before` is the number of earlier tokens in the sequence.
        """
        forms = (entry, [(tensor.shape, tensor.dtype) for tensor in inputs])
        if forms == self._fit:
            return
        first = inputs[0]
        alike = all(tensor.ndim and len(tensor) == len(first) for tensor in inputs)
        if not alike or not len(first):
            raise self.misfit(inputs)
        shapes = tuple(tuple(tensor.shape[1:]) for tensor in inputs)
        try:
            expected = self._dtypes(shapes, entry)
        except DoesNotFit:
            raise self.misfit(inputs) from None
        given = [tensor.dtype for tensor in inputs]
        if given != expected and (expected or not {*given} <= {torch.float32, torch.int64}):
            raise self.misfit(inputs)
        config = self._config
        if self.type in _OF_TOKENS and not entry:
            self._check_range(inputs[-1], as_int(config["num_embeddings"]), "tokens")
        elif self._selects:
            self._check_range(inputs[1][0].float(), first.shape[as_int(config["dim"])], "indices")
        elif self.type == LOCAL_HEAD and expected[1] == torch.int64:
            classes = inputs[1][inputs[1] != IGNORED]
            self._check_range(classes, as_int(config["out_features"]), "classes")
        elif self.type in _OF_CLASSES:
            classes = inputs[1][inputs[1] != as_int(config["ignore_index"])]
            self._check_range(classes, first.shape[as_int(config["class_dim"])], "classes")
        elif self.type == "PositionalEmbedding":
            places, tokens = as_int(config["num_embeddings"]), before + first.shape[1]
            if tokens > places:
                raise MalformedError(
                    f"{self.vnode} supports {places} tokens, but the sequence now has {tokens}"
                )
        if not self._ranged:
            self._fit = forms

    def check_learnable(self, inputs: Sequence[Tensor]) -> None:
        """Raises MalformedError for valid inputs that cannot be trained with."""
        first = inputs[0]
        if self.type.startswith("BatchNorm") and first.numel() == first.shape[1]:
            raise MalformedError(
                f"{self.vnode} ({self.type}) got one value per channel, which has no variance: "
                "use larger batches or fewer micro_batches, and leave out a last batch that is "
                "too small"
            )

    def misfit(self, inputs: Sequence[Tensor]) -> MalformedError:
        """The error for unsupported inputs."""
        given = " and ".join(str(dtype_and_shape(tensor)) for tensor in inputs[:8])
        return MalformedError(f"{self.vnode} ({self.type}) cannot take {given}")

    def _dtypes(self, shapes: Shapes, entry: int) -> list[torch.dtype]:
        """The dtypes for inputs of these shapes; none if either will do.

        Raises DoesNotFit for unsupported shapes.
        """
        if self._kind is None:
            shape, dtype = LOSSES[self.type].target(self._config, shapes[0])
            if shapes[1:] != (shape,):
                raise DoesNotFit("another target")
            return [torch.float32, getattr(torch, dtype)]
        kind = TIED if entry else self._kind
        if not kind.inputs_min <= len(shapes) <= kind.inputs_max + kind.adapted:
            raise DoesNotFit("another number of inputs")
        kind.shape(self._config, shapes)
        if self.type == LOCAL_HEAD:
            classes = self._config["loss"] == "CrossEntropyLoss"
            return [torch.float32, torch.int64 if classes else torch.float32]
        if kind.mixed:
            return []
        return [torch.int64 if kind.whole else torch.float32] * len(shapes)

    def _check_range(self, numbers: Tensor, count: int, what: str) -> None:
        if not numbers.numel():
            return
        low, high = numbers.min().item(), numbers.max().item()
        if not (low > -1 and high < count):  # floats are truncated, and may be NaN
            raise MalformedError(
                f"{self.vnode} got {what} {low:.15g} to {high:.15g}, but it has {count} {what}: "
                f"use 0 to {count - 1}"
            )


def dtype_and_shape(tensor: Tensor) -> Expected:
    """A tensor's dtype and shape."""
    return Expected(str(tensor.dtype).removeprefix("torch."), tuple(tensor.shape))
