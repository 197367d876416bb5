"""Losses and optimizers, named as in torch. Does not import torch."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue.config import Config, Key, betas, choice, flag, integer, number, numbers
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_LOSS, PROGRAM_KEY, target_of
from p2pnet.graph.catalogue.shapes import Shape, class_target, same_target

GIVEN_GRADIENT = "GivenGradient"  # the loss whose target is the gradient of the output
MUON = "Muon"  # see `p2pnet.graph.muon`
IGNORED = -100  # torch's usual `ignore_index`
CLASSES_MAX = 1 << 16  # for per-class weights
_LISTED_MAX = 8


@dataclass(frozen=True, slots=True)
class Loss:
    """A loss takes a prediction and the target "y", and returns the mean over the batch."""

    keys: tuple[Key, ...]
    target: Callable[[Config, Shape], tuple[Shape, str]]  # y's shape and dtype for a prediction
    flops_per_element: int


@dataclass(frozen=True, slots=True)
class OptimizerType:
    """An optimizer; its state per parameter is `copies` tensors and `scalars` numbers."""

    keys: tuple[Key, ...]
    copies: Callable[[Config], int]
    scalars: int
    conflict: Callable[[Config], str] = lambda config: ""  # why the keys' values conflict, or ""


SMOOTHING = number("label_smoothing", 0.0, high=1.0)
# The dimension of a prediction with the classes: 1 as in torch, or -1, the last.
CLASS_DIM = integer("class_dim", -1, 1, default=1, but=0)
_MEAN = choice("reduction", "mean")
_OF_CLASSES = (
    CLASS_DIM,
    numbers("weight", CLASSES_MAX, or_zero=True),  # of each class
    integer("ignore_index", -(2**31), 2**31 - 1, default=IGNORED),
)

# torch's losses are means over the batch; a smaller last batch is weighted by its size.
# GivenGradient's target is the output's gradient, which the caller computes: the loss is the inner
# product of both, whose gradient is the target.
LOSSES: dict[str, Loss] = {
    "MSELoss": Loss((_MEAN,), same_target, 3),
    "L1Loss": Loss((_MEAN,), same_target, 2),
    "HuberLoss": Loss((_MEAN, number("delta", 1.0, above_zero=True)), same_target, 4),
    "SmoothL1Loss": Loss((_MEAN, number("beta", 1.0)), same_target, 4),
    "BCEWithLogitsLoss": Loss((_MEAN, numbers("pos_weight", CLASSES_MAX)), same_target, 8),
    "CrossEntropyLoss": Loss((_MEAN, SMOOTHING, *_OF_CLASSES), class_target, 8),
    "NLLLoss": Loss((_MEAN, *_OF_CLASSES), class_target, 2),
    GIVEN_GRADIENT: Loss((), same_target, 2),
    # Any other function of the output and the target; `class_dim` 0: the target is not classes.
    OPERATOR_LOSS: Loss((PROGRAM_KEY, integer("class_dim", -1, 1, default=1)), target_of, 2),
}


def _sgd_conflict(config: Config) -> str:
    if config["nesterov"] and (not config["momentum"] or config["dampening"]):
        return "nesterov=true needs a momentum above 0 and a dampening of 0"
    return ""


def _adam(weight_decay: float, beta2: float = 0.999) -> OptimizerType:
    return OptimizerType(
        keys=(
            number("lr", 1e-3),
            betas("betas", 0.9, beta2),
            number("eps", 1e-8),
            number("weight_decay", weight_decay),
        ),
        copies=lambda config: 2,
        scalars=1,  # the number of steps
    )


OPTIMIZERS: dict[str, OptimizerType] = {
    "SGD": OptimizerType(
        keys=(
            number("lr", 1e-3),
            number("momentum", 0.0),
            number("dampening", 0.0),
            number("weight_decay", 0.0),
            flag("nesterov", False),
        ),
        copies=lambda config: 1 if config["momentum"] else 0,
        scalars=0,
        conflict=_sgd_conflict,
    ),
    "Adam": _adam(weight_decay=0.0),
    "AdamW": _adam(weight_decay=0.01),
    # A hidden matrix has one copy; the second is working memory for its orthogonalization.
    MUON: _adam(weight_decay=0.01, beta2=0.95),
    "RMSprop": OptimizerType(
        keys=(
            number("lr", 1e-2),
            number("alpha", 0.99, high=1.0),
            number("eps", 1e-8),
            number("weight_decay", 0.0),
            number("momentum", 0.0),
            flag("centered", False),
        ),
        copies=lambda config: 1 + bool(config["momentum"]) + bool(config["centered"]),
        scalars=1,
    ),
}


def find_loss(where: str, name: str) -> Loss:
    """The loss `name`; raises SpecError if there is none."""
    if name not in LOSSES:
        raise SpecError(f"{where} has the unknown loss type {name!r}: {nearest(name, LOSSES)}")
    return LOSSES[name]


def find_optimizer(name: str) -> OptimizerType:
    """The optimizer `name`; raises SpecError if there is none."""
    if name not in OPTIMIZERS:
        raise SpecError(f"optimizer has the unknown type {name!r}: {nearest(name, OPTIMIZERS)}")
    return OPTIMIZERS[name]


def nearest(name: str, names: Iterable[str]) -> str:
    """Suggests known names for an unknown one."""
    by_lower = {known.lower(): known for known in names}
    wanted = name[:64].lower()
    near = difflib.get_close_matches(wanted, list(by_lower), n=3, cutoff=0.5)
    if near:
        near = [wanted] if wanted in by_lower else near
        return f"did you mean {' or '.join(by_lower[lower] for lower in near)}?"
    if len(by_lower) > _LISTED_MAX:
        examples = ", ".join(list(by_lower.values())[:_LISTED_MAX])
        return f"use one of the {len(by_lower)} known names, such as {examples}"
    return f"use one of {', '.join(by_lower.values())}"
