"""Converts a loss: to one of the catalogue if it is that, and otherwise to an operator graph.

A network has one output. If the forward returns several tensors, they are flattened and
concatenated, and the loss takes them apart again.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from p2pnet.errors import SpecError
from p2pnet.from_torch.capture import Tensors
from p2pnet.from_torch.ops import ANY_BATCH, CAST, INPUT, RESHAPE, Op
from p2pnet.from_torch.programs import write_program
from p2pnet.from_torch.torch_settings import described_loss
from p2pnet.from_torch.tracing import Traceable
from p2pnet.from_torch.trial import (
    Trial,
    as_sent,
    failure,
    training_copy,
    without_validation,
    zeros_for,
)
from p2pnet.from_torch.variants import for_any_batch
from p2pnet.graph.catalogue.config import fill
from p2pnet.graph.catalogue.losses_and_optimizers import LOSSES
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_LOSS, Batch, leaves
from p2pnet.graph.settings import DTYPE, INTEGER_DTYPE, TARGET, TensorSpec

Function = Callable[[Any, Tensor], Tensor]
_NUMBER = TensorSpec(())


@dataclass(frozen=True, slots=True)
class Loss:
    """A user's loss.

    Attributes:
        described: its type and settings, if the catalogue has it. Otherwise it has a `function`
            and a `target`, with the dtype in which that takes it.
        broadcast_shapes: shapes of the target, with a length of 1 more or less, that it would
            broadcast by mistake: it would compare each sample with all targets.
        takes_all: whether it takes what the forward returns, or only the prediction in that.
        parts: the ops of those tensors, if the network's output is `joined` of them.
    """

    described: dict[str, Any] | None = None
    function: Function | None = None
    target: TensorSpec = _NUMBER
    takes_all: bool = False
    parts: Sequence[Op] = ()
    broadcast_shapes: Sequence[tuple[int, ...]] = ()

    def taken(self, result: Any) -> Any:
        """What it takes of the forward's result."""
        return result if self.takes_all else prediction_in(result)

    def outputs(self, result: Any) -> list[Tensor]:
        """The tensors in that."""
        return _tensors_in(self.taken(result))

    def network_output(self, result: Any, samples: int) -> Tensor:
        """The forward's result in the form that the network returns."""
        if not self.parts:
            return self.outputs(result)[0]
        rows = [
            each.reshape(1, -1).expand(samples, -1)
            if _is_shared(op)
            else each.movedim(op.batch_axis or 0, 0).reshape(samples, -1)
            for op, each in zip(self.parts, self.outputs(result), strict=False)
        ]
        return torch.cat([each.float() for each in rows], 1)


def _with_tensors(result: Any, by: Callable[[Tensor], Any]) -> Any:
    """A forward's result, with `by` applied to the tensors in its tuples, dicts and dataclasses."""
    if is_dataclass(result) and not isinstance(result, type):
        given = {key.name: getattr(result, key.name) for key in fields(result) if key.init}
        return replace(result, **_with_tensors(given, by))
    if isinstance(result, Mapping):
        return {key: _with_tensors(each, by) for key, each in result.items()}
    if isinstance(result, tuple | list):
        items = [_with_tensors(each, by) for each in result]
        return getattr(result, "_make", type(result))(items)
    return by(result) if isinstance(result, Tensor) else result


def _tensors_in(result: Any) -> list[Tensor]:
    found: list[Tensor] = []

    def noted(tensor: Tensor) -> Tensor:
        found.append(tensor)
        return tensor

    _with_tensors(result, noted)
    return found


def prediction_in(result: Any) -> Tensor:
    """The one tensor that a forward returns; of transformers' models `logits`, or the first."""
    if hasattr(result, "to_tuple") and isinstance(result, Mapping):
        result = result["logits"] if "logits" in result else next(iter(result.values()), None)
    if len(found := _tensors_in(result)) == 1:
        return found[0]
    raise SpecError(
        "the forward does not return one tensor, as torch's losses need: pass a function as the "
        "loss, such as lambda outputs, y: F.cross_entropy(outputs[0], y)"
    )


def find_loss(given: Any, trial: Trial, target: TensorSpec | None = None) -> Loss:
    """Resolves a name, a mapping, or any callable, and finds its target. Raises SpecError.

    A given `target` fixes its shape, and the dtype that is tried first.
    """
    kind = given if isinstance(given, type) else type(given)
    is_torchs = isinstance(given, str | Mapping) or kind.__module__.startswith("torch.nn.")
    if not is_torchs and not callable(given):
        raise SpecError(f"{kind.__name__} is not a loss: pass for example loss='CrossEntropyLoss'")
    if is_torchs:
        described = described_loss(given)
        if _is_in_catalogue(described, prediction_in(trial.result), target):
            is_named = isinstance(given, str | Mapping)
            if described["type"] == "CrossEntropyLoss" and _has_classes_last(
                trial, target, is_named
            ):
                described.setdefault("class_dim", -1)
            return Loss(described)
        if not isinstance(given, nn.Module) and (given := torchs_loss(described)) is None:
            return Loss(described)  # the compiler says what is wrong with it
    function = given() if isinstance(given, type) else given
    if isinstance(function, nn.Module):
        function = training_copy(function) if function.training else training_copy(function).eval()
        for name, parameter in function.named_parameters():
            if parameter.requires_grad:
                raise SpecError(
                    f"the loss has the parameter {name}, but only a model is trained: move it "
                    "into the model, and return what the loss needs from the forward"
                )
    return _with_target(function, trial, target, may_take_all=not is_torchs)


def _has_classes_last(trial: Trial, target: TensorSpec | None, is_named: bool) -> bool:
    """Whether cross-entropy gets a language model's [tokens, classes], not torch's layout.

    The labels' shape decides, or else that of the tokens. If both layouts fit, torch's class has
    torch's meaning, and the loss's name that of a language model.
    """
    shape = tuple(prediction_in(trial.result).shape[1:])
    tokens = [spec.shape for spec in trial.inputs.values() if spec.dtype != DTYPE]
    labels = tokens if target is None else [target.shape]
    if (shape[:-1] in labels) != (shape[1:] in labels):
        return shape[:-1] in labels
    return is_named and bool(tokens) and len(shape) > 1


def _is_in_catalogue(
    described: Mapping[str, Any], prediction: Tensor, target: TensorSpec | None
) -> bool:
    config = {key: each for key, each in described.items() if key != "type"}
    try:
        fill("", LOSSES[described["type"]].keys, config)
    except (KeyError, SpecError):
        return False
    if target is None:
        return True
    shape = tuple(prediction.shape[1:])
    if any(key.name == "class_dim" for key in LOSSES[described["type"]].keys):
        return target.shape != shape  # which would be the probabilities of classes
    return target.shape in (shape, *neighbours(shape))


def torchs_loss(described: Mapping[str, Any]) -> nn.Module | None:
    """torch's loss with these settings, if there is one."""
    settings = {
        key: torch.tensor(each, dtype=torch.float32) if isinstance(each, list | tuple) else each
        for key, each in described.items()
        if each not in ([], ())
    }
    name = str(settings.pop("type", ""))
    with suppress(AttributeError, TypeError, ValueError):
        return getattr(nn, name)(**settings) if name.endswith("Loss") else None
    return None


def _with_target(
    function: Function, trial: Trial, target: TensorSpec | None, may_take_all: bool
) -> Loss:
    """Tries the usual targets, until the loss accepts one."""
    errors: list[str] = []

    def accepts(loss: Loss) -> bool:
        try:
            with warnings.catch_warnings(action="ignore"):  # of broadcasting a wrong target
                loss_in_trial(loss, trial)
        except Exception as error:  # of the user's code
            errors.append(f"{loss.target.dtype}{list(loss.target.shape)}: {failure(error)}")
            return False
        return True

    has_prediction = not may_take_all or hasattr(trial.result, "to_tuple")
    for takes_all in (*[True] * may_take_all, *[False] * has_prediction):
        loss = Loss(None, function, takes_all=takes_all)
        if (found := next(_accepted(loss, trial, target, accepts), None)) is not None:
            found = _without_broadcast(found, trial, is_guess=target is None)
            value = loss_in_trial(found, trial)
            if not (isinstance(value, Tensor) and value.numel() == 1 and value.is_floating_point()):
                raise SpecError("the loss must return one number for a batch, such as a mean")
            return found
    if target is not None:
        raise SpecError(f"the loss fails for a target of {errors[0]}")
    error = next(each for each in reversed(errors) if not each.startswith("bool"))
    raise SpecError(f"the loss fails for a target of {error}; for another, pass example=(x, y)")


def neighbours(shape: tuple[int, ...]) -> list[tuple[int, ...]]:
    """The shapes that differ from this one by a last length of 1."""
    return [(*shape, 1), *([shape[:-1]] if shape[-1:] == (1,) else [])]


def _without_broadcast(loss: Loss, trial: Trial, *, is_guess: bool) -> Loss:
    """Corrects a guessed target that the loss only broadcasts, as [batch, 1] against [batch]."""

    def reshaped(shape: tuple[int, ...]) -> Loss:
        return replace(loss, target=replace(loss.target, shape=shape))

    @cache
    def batch_dims(shape: tuple[int, ...]) -> float:
        counter = _BatchDims(trial.sizes[0])
        try:
            with warnings.catch_warnings(action="ignore"), counter:
                loss_in_trial(reshaped(shape), trial)
        except Exception:  # of the user's code
            return math.inf
        return counter.most

    shape = loss.target.shape
    if is_guess:
        squeezed = tuple(length for length in shape if length != 1)
        shape = min([shape, *neighbours(shape), squeezed], key=batch_dims)
    mistaken = [each for each in neighbours(shape) if batch_dims(shape) <= 1 < batch_dims(each)]
    return replace(reshaped(shape), broadcast_shapes=mistaken)


class _BatchDims(TorchDispatchMode):
    """Finds how many dimensions of one result have the batch's length, at most."""

    def __init__(self, samples: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._samples, self.most = samples, 1

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        shapes = [each.shape for each in leaves(result) if isinstance(each, Tensor)]
        self.most = max([self.most, *(shape.count(self._samples) for shape in shapes)])
        return result


def loss_in_trial(loss: Loss, trial: Trial) -> Any:
    """The loss for a target of zeros; for one of the catalogue, the prediction."""
    if loss.function is None:
        return prediction_in(trial.result)
    with torch.enable_grad(), without_validation():
        target = zeros_for({TARGET: loss.target}, trial.sizes[0])[TARGET]
        return loss.function(loss.taken(trial.result), target)


def _accepted(
    loss: Loss, trial: Trial, target: TensorSpec | None, accepts: Callable[[Loss], bool]
) -> Iterator[Loss]:
    """Yields the loss with each target that it accepts, the likeliest first.

    Broadcasting lets many losses accept labels' shape by accident. So labels come first only if
    they must be integers or cannot be broadcast, and otherwise after the shapes of the outputs.
    """
    if not (outputs := loss.outputs(trial.result)):
        raise SpecError("the forward returns no tensor: return one, or a tuple or dict of them")
    samples, shapes = trial.sizes[0], []
    for rows, *rest in (each.shape for each in outputs if each.ndim):
        if not rows % samples:
            shapes.append((*rest,) if rows == samples else (rows // samples, *rest))
    first = next(iter(shapes), ())
    labels = [first[1:]] * (first[:1] > (1,)) + [first[:-1]] * (first[-1:] > (1,))
    tried = [*shapes, *labels, *(spec.shape for spec in trial.inputs.values()), ()]
    if target is not None:
        yield from filter(accepts, [replace(loss, target=target)])
        labels, tried = [], [target.shape]

    def with_both_dtypes(shape: tuple[int, ...]) -> list[Loss]:
        return [replace(loss, target=TensorSpec(shape, each)) for each in (DTYPE, INTEGER_DTYPE)]

    for numbers, integers in map(with_both_dtypes, labels):
        if accepts(integers) and not accepts(numbers):
            yield integers
    if labels and len(first) == 1 and first != (samples,):  # [batch] does not broadcast to this
        tried = [(), *tried]
    for shape in dict.fromkeys(tried):
        yield from filter(accepts, with_both_dtypes(shape))
    for shape in dict.fromkeys(tried):
        yield from filter(accepts, [replace(loss, target=TensorSpec(shape, "bool"))])


# Several outputs


def joined(outputs: Sequence[Op]) -> list[Op]:
    """The ops that make one output of the forward's; none if it returns a plain one."""
    if len(outputs) == 1 and outputs[0].batch_axis == 0 and outputs[0].dtype == torch.float32:
        return []
    ops, rows = [], []

    def then(op: Op, name: str, result: Sequence[Any] | None = None, /, **args: Any) -> Op:
        ops.append(op.then(name, result, **args))
        ops[-1].path = ""
        return ops[-1]

    for op in outputs:
        size, axis = math.prod(_row(op)), op.batch_axis
        if op.dtype != torch.float32:
            op = then(op, CAST, dtype=torch.float32)
        if _is_shared(op):  # such as an auxiliary loss: every row has it
            op = then(op, RESHAPE, (1, size), shape=[1, size])
            op = then(op, "expand.default", (ANY_BATCH, size), size=[ANY_BATCH, size])
        elif axis:
            op = then(op, "movedim.int", (ANY_BATCH, *op.sample), source=axis, destination=0)
        rows.append(then(op, RESHAPE, (ANY_BATCH, size), shape=[ANY_BATCH, size]))
        rows[-1].mixes_samples = axis is None
    width = sum(row.dims[1] for row in rows)
    return [*ops, Op("cat.default", {"tensors": rows, "dim": 1}, (ANY_BATCH, width))]


def _is_shared(op: Op) -> bool:
    """Whether an output belongs to the whole batch."""
    return [*op.dims] == op.sample


def _row(op: Op) -> list[int]:
    """The shape of one sample's part of an output; that of all, if it does not have the batch."""
    if op.batch_axis is not None or _is_shared(op):
        return op.sample
    rows, *rest = op.dims
    if rest != op.sample or rows.plus:
        raise op.refusal(
            "gives an output whose size is not proportional to the batch: return the tensors that "
            "it is made of, and compute it in the loss"
        )
    return [rows.times, *rest]


class _LossOfOutput(nn.Module):
    """The user's loss, as a function of the network's one output."""

    def __init__(self, loss: Loss, result: Any) -> None:
        super().__init__()
        self.root, self._parts = loss.function, loss.parts
        self._dtype = getattr(torch, loss.target.dtype)
        self._filled = partial(_with_tensors, loss.taken(result))

    def forward(self, output: Tensor, target: Tensor) -> list[Tensor]:
        tensors = iter(self._split(output) if self._parts else [output])
        result = self._filled(lambda _: next(tensors))
        target = target.to(self._dtype)
        assert self.root is not None
        with Traceable():
            return [self.root(result, target).float().reshape(())]

    def _split(self, output: Tensor) -> Iterator[Tensor]:
        pieces = torch.split(output, [math.prod(_row(op)) for op in self._parts], 1)
        for op, rows in zip(self._parts, pieces, strict=True):
            if _is_shared(op):
                yield rows[0].reshape(op.sample).to(op.dtype)
            elif op.batch_axis is None:
                yield rows.reshape(-1, *op.sample).to(op.dtype)
            else:
                tensor = rows.reshape(len(rows), *op.sample).to(op.dtype)
                yield tensor.movedim(0, op.batch_axis) if op.batch_axis else tensor


def loss_node(loss: Loss, trial: Trial, output: Op) -> dict[str, Any]:
    """The `type` and `config` of the loss that takes the network's `output`."""
    parts = loss.parts
    if loss.described is not None:
        if parts:
            raise parts[0].refusal("gives the output, which must be float32 with the batch first")
        config = {key: each for key, each in loss.described.items() if key != "type"}
        return {"type": loss.described.get("type", ""), "config": config}
    wrapper = _LossOfOutput(loss, trial.result)
    tensors = Tensors(loss.function if isinstance(loss.function, nn.Module) else nn.Module())
    specs = {"output": TensorSpec(tuple(output.sample)), TARGET: as_sent(loss.target)}
    try:
        forward = for_any_batch(wrapper, specs, tensors, trial)
    except SpecError as error:
        raise SpecError(f"the loss: {str(error).replace(' in the forward', '', 1)}") from None
    used = {op.args["name"]: op for op in forward.ops if op.name == INPUT}
    if TARGET not in used:  # any data will do, so send the least
        specs[TARGET] = _NUMBER
    inputs = [
        used.get(name) or Op(INPUT, {}, (Batch(), *spec.shape), getattr(torch, spec.dtype))
        for name, spec in specs.items()
    ]
    taken = loss.taken(trial.result)
    names = list(taken) if isinstance(taken, Mapping) and len(taken) == len(parts) else []
    described = [
        {"shape": _row(op)} | ({"name": str(names[at])} if names else {})
        for at, op in enumerate(parts)
    ]
    ops = [op for op in forward.ops if op.name != INPUT]
    program = write_program("the loss", inputs, ops, is_loss=True, outputs=described)
    config = {"program": program, "class_dim": 0 if parts else _class_dim(output, specs[TARGET])}
    return {"type": OPERATOR_LOSS, "config": config}


def _class_dim(output: Op, target: TensorSpec) -> int:
    """The dimension of the output whose indexes the target has, or 0."""
    shape = tuple(output.sample)
    if target.dtype != INTEGER_DTYPE or not shape:
        return 0
    return 1 if shape[1:] == target.shape else -1 if shape[:-1] == target.shape else 0
