"""Modules, losses and optimizers that a seed composes like users' own, and their data."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

WIDTH, CLASSES = 6, 3


class Function(nn.Module):
    """A function of this module, which holds `parts`, and of the features."""

    def __init__(self, function: Callable[[Any, Tensor], Any], **parts: Any) -> None:
        super().__init__()
        self.function = function
        for name, part in parts.items():
            if type(part) is Tensor:
                self.register_buffer(name, part)
            else:
                setattr(self, name, part)

    def forward(self, x: Tensor) -> Any:
        return self.function(self, x)


def _linear() -> nn.Linear:
    return nn.Linear(WIDTH, WIDTH)


def _shared_weight() -> nn.Module:
    layers = nn.Sequential(_linear(), nn.Tanh(), _linear())
    layers[2].weight = layers[0].weight
    return layers


def _frozen_statistics() -> nn.Module:
    norm = nn.BatchNorm1d(WIDTH)
    norm(torch.randn(9, WIDTH) + 1)
    return norm.eval()


def _with(layer: nn.Module, change: Callable[[Any], object]) -> nn.Module:
    change(layer)
    return layer


def _moving_mean(self: Any, x: Tensor) -> Any:
    if self.training:
        self.mean.mul_(0.9).add_(0.1 * x.detach().mean(0))
    return x - self.mean


def _hooks_features(_: Any, x: Tensor) -> Tensor:
    if x.requires_grad:
        x.register_hook(lambda gradient: 0.1 * gradient)  # type: ignore[no-untyped-call]
    return x


def _fades_in(self: Any, x: Tensor) -> Any:
    self.steps += self.training
    return x + self.branch(x) * min(1, self.steps / 4)


class _Reversal(torch.autograd.Function):
    @staticmethod
    def forward(_: Any, x: Tensor) -> Tensor:
        return x.clone()

    @staticmethod
    def backward(_: Any, gradient: Tensor) -> Tensor:  # type: ignore[override]
        return -gradient


BLOCKS: dict[str, Callable[[], nn.Module]] = {
    "layer norm": lambda: nn.Sequential(nn.LayerNorm(WIDTH), nn.GELU()),
    "batch norm": lambda: nn.BatchNorm1d(WIDTH),
    "frozen statistics": _frozen_statistics,
    "dropout": lambda: nn.Dropout(0.2),
    "dropout in eval mode": lambda: nn.Dropout(0.5).eval(),
    "shared weight": _shared_weight,
    "shared layer": lambda: Function(lambda m, x: m.fc(m.fc(x).tanh()), fc=_linear()),
    "frozen bias": lambda: _with(_linear(), lambda layer: layer.bias.requires_grad_(False)),
    "unused layer": lambda: Function(lambda m, x: x.sin(), fc=_linear()),
    "detach": lambda: Function(lambda m, x: x * m.fc(x).sigmoid().detach() + x, fc=_linear()),
    "noise": lambda: Function(lambda m, x: x + torch.randn_like(x) * 0.1 if m.training else x),
    "constant": lambda: Function(lambda m, x: x - m.mean, mean=torch.randn(WIDTH)),
    "moving mean": lambda: Function(_moving_mean, mean=torch.zeros(WIDTH)),
    "batch size": lambda: Function(lambda m, x: x + x.sum(0) / x.shape[0]),
    "einsum": lambda: Function(
        lambda m, x: torch.einsum("bi,ij->bj", x, m.w.softmax(0)),
        w=nn.Parameter(torch.randn(WIDTH, WIDTH)),
    ),
    "forward hook": lambda: _with(
        _linear(), lambda layer: layer.register_forward_hook(lambda _, given, out: out + given[0])
    ),
}

# Each with the cause that its refusal must give.
UNSUPPORTED: dict[str, tuple[Callable[[], nn.Module], str]] = {
    "tensor hook": (lambda: Function(_hooks_features), "registers a gradient hook"),
    "counter": (lambda: Function(_fades_in, steps=0, branch=_linear()), "steps changes"),
    "parameter hook": (
        lambda: _with(_linear(), lambda layer: layer.weight.register_hook(torch.sign)),
        "weight has a gradient hook",
    ),
    "own backward": (lambda: Function(lambda m, x: _Reversal.apply(x)), "autograd.Function"),  # type: ignore[no-untyped-call]
    "branch": (lambda: Function(lambda m, x: x if x.sum() > 0 else -x), "depends on the values"),
    "Python's random": (
        lambda: Function(lambda m, x: x if random.random() < 0.9999 else -x),
        "random numbers",
    ),
    "groups of 16": (
        lambda: Function(lambda m, x: torch.cat([each - each.mean(0) for each in x.split(16)])),
        "batch_max=16",
    ),
}


# How a model reads its samples, whatever their dtype.
READERS: dict[str, Callable[[Tensor], Tensor]] = {
    "numbers": lambda x: x.float(),
    "pixels": lambda x: x / 255 if x.dtype == torch.uint8 else x.float(),
    "ids": lambda x: (x.long() % 101).float(),
    "mask": lambda x: (~x).float() if x.dtype == torch.bool else x.float(),
    "audio": lambda x: x if x.is_floating_point() else x / 32768,
}
SAMPLES: dict[str, Callable[[tuple[int, ...]], Tensor]] = {
    "float32": torch.randn,
    "uint8": lambda shape: torch.randint(256, shape, dtype=torch.uint8),
    "bool": lambda shape: torch.rand(shape) < 0.5,
    "large int64": lambda shape: torch.randint(10**8, 10**9, shape),
    "int16": lambda shape: torch.randint(-9999, 9999, shape, dtype=torch.int16),
}


def batches_of(seed: int, count: int) -> list[tuple[Tensor, Tensor]]:
    """Batches whose dtype, shape and sizes do not depend on the model of that seed."""
    rng = random.Random(f"data {seed}")
    draw, shape = rng.choice([*SAMPLES.values()]), rng.choice([(WIDTH,), (WIDTH,), (2, WIDTH // 2)])
    sizes = [rng.randint(3, rng.choice((16, 64))) for _ in range(count)]
    return [(draw((size, *shape)), torch.randint(CLASSES, (size,))) for size in sizes]


def _focal(logits: Tensor, y: Tensor) -> Tensor:
    losses = F.cross_entropy(logits, y, reduction="none")
    return ((1 - (-losses).exp()) ** 2 * losses).mean()


LOSSES: dict[str, Callable[[Any, Tensor], Tensor]] = {
    "smoothed": nn.CrossEntropyLoss(label_smoothing=0.1),
    "sum": nn.CrossEntropyLoss(reduction="sum"),
    "focal": _focal,
    "two outputs": lambda out, y: F.cross_entropy(out[0], y) + 0.1 * out[1].square().mean(),
}


def _without_decay_of_vectors(model: Composed) -> list[dict[str, Any]]:
    return [
        {"params": [param for param in model.parameters() if param.dim() > 1]},
        {"params": [p for p in model.parameters() if p.dim() < 2], "weight_decay": 0, "lr": 0.003},
    ]


PARAMETERS: dict[str, Callable[[Composed], Any]] = {
    "all": lambda model: model.parameters(),
    "groups": _without_decay_of_vectors,
    "every other": lambda model: [*model.parameters()][1::2],
    "stem and head": lambda model: [*model.stem.parameters(), *model.head.parameters()],
    "head": lambda model: model.head.parameters(),
}
# Their `eps` keeps the rounding of gradients near zero from becoming whole steps.
OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "SGD": lambda params: torch.optim.SGD(params, 0.01, momentum=0.9, weight_decay=0.1),
    "AdamW": lambda params: torch.optim.AdamW(params, 0.01, eps=1e-3, weight_decay=0.1),
    "RMSprop": lambda params: torch.optim.RMSprop(params, 0.01, eps=1e-2, weight_decay=0.1),
}


class Composed(nn.Module):
    """Blocks between two layers. Consecutive seeds go through all kinds of each part.

    Attributes:
        cause: why it must be refused; "" if it must train.
    """

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        rng, (turn, kind) = random.Random(seed), divmod(seed, 2)
        self.names = [[*BLOCKS][(3 * turn + place) % len(BLOCKS)] for place in range(3)]
        self.names.append(rng.choice([*BLOCKS]))
        blocks, self.cause = [BLOCKS[name]() for name in self.names], ""
        if kind:
            self.names.append([*UNSUPPORTED][turn % len(UNSUPPORTED)])
            make, self.cause = UNSUPPORTED[self.names[-1]]
            blocks.append(make())
        rng.shuffle(blocks)
        self.stem, self.blocks = _linear(), nn.Sequential(*blocks)
        self.head = nn.Linear(WIDTH, CLASSES)
        self.reader_name = [*READERS][turn % len(READERS)]
        self.loss_name = [*LOSSES][turn % len(LOSSES)]
        self.parameters_name = "all" if kind else [*PARAMETERS][turn % len(PARAMETERS)]
        self.optimizer_name = [*OPTIMIZERS][turn % len(OPTIMIZERS)]

    def forward(self, x: Tensor) -> Any:
        features = self.blocks(self.stem(READERS[self.reader_name](x).flatten(1).sin()))
        logits = self.head(features)
        return (logits, features) if self.loss_name == "two outputs" else logits

    def new_optimizer(self) -> torch.optim.Optimizer:
        return OPTIMIZERS[self.optimizer_name](PARAMETERS[self.parameters_name](self))

    def extra_repr(self) -> str:
        optimizer = f"{self.optimizer_name} of {self.parameters_name}"
        return f"{self.reader_name}, {self.names}, {self.loss_name}, {optimizer}"
