"""Runs a copy of the user's module on a small batch, to learn what torch.export cannot tell.

That is the dtypes of its inputs, the form of its result, and which parameters get a gradient.
"""

from __future__ import annotations

import copy
import inspect
import logging
import os
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import combinations, islice, product
from traceback import extract_tb
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.distributions import Distribution

from p2pnet.errors import SpecError
from p2pnet.graph.settings import DTYPE, INTEGER_DTYPE, TensorSpec

log = logging.getLogger(__name__)

_OWN_DIRECTORIES = tuple(os.path.dirname(file) + os.sep for file in (torch.__file__, __file__))
_BATCH_SIZES = (5, 11, 13, 17, 19, 23, 29, 31)
_DTYPE_TRIALS_MAX = 128
_WANTS_INTEGERS = ("Long", "indices", "index tensor", "int64", "bool", "Bool")  # in torch's errors


@dataclass(frozen=True, slots=True)
class Trial:
    """A forward pass of a copy of the module.

    Attributes:
        inputs: with the dtypes in which the forward takes them; see `as_sent`.
        sizes: two batch sizes that are not a length of any input.
        larger_sizes: further ones, for which the network must hold.
        result: what the forward returned for the first.
        attention: by path, the arguments of the nn.MultiheadAttention modules.
    """

    model: nn.Module
    inputs: dict[str, TensorSpec]
    sizes: tuple[int, int]
    result: Any
    attention: dict[str, dict[str, Any]]
    larger_sizes: Sequence[int]


def training_copy(model: nn.Module) -> nn.Module:
    """A copy on the CPU, in training mode. In a model that trains, layers keep their own modes."""
    computed = [each for module in model.modules() for each in vars(module).values()]
    # deepcopy refuses results of autograd, such as the weight that weight_norm keeps
    memo = {id(t): t.detach().clone() for t in computed if isinstance(t, Tensor) and not t.is_leaf}
    for each in model.parameters():  # not twice in a GPU's memory
        memo[id(each)] = nn.Parameter(each.detach().to("cpu", copy=True), each.requires_grad)
    made = copy.deepcopy(model, memo).cpu()
    kept = [layer for layer in made.modules() if made.training and not layer.training]
    made.train()
    for layer in kept:
        layer.training = False
    return made


def zeros_for(inputs: Mapping[str, TensorSpec], samples: int) -> dict[str, Tensor]:
    return {
        name: torch.zeros(samples, *spec.shape, dtype=getattr(torch, spec.dtype))
        for name, spec in inputs.items()
    }


def as_sent(spec: TensorSpec) -> TensorSpec:
    """A tensor's form in a network, which sends booleans and all integers as int64."""
    return TensorSpec(spec.shape, DTYPE if spec.dtype == DTYPE else INTEGER_DTYPE)


def possible_inputs(shapes: Mapping[str, tuple[int, ...]]) -> list[dict[str, TensorSpec]]:
    """Inputs of these shapes: first with the fewest booleans, and then the fewest integers."""
    subsets = (each for count in range(len(shapes) + 1) for each in combinations(shapes, count))
    choices = (
        dict(zip(names, dtypes, strict=True))
        for names in subsets
        for dtypes in product((INTEGER_DTYPE, "bool"), repeat=len(names))
    )
    likeliest = islice(choices, _DTYPE_TRIALS_MAX)
    return [
        {name: TensorSpec(shape, dtypes.get(name, DTYPE)) for name, shape in shapes.items()}
        for dtypes in sorted(likeliest, key=lambda each: [*each.values()].count("bool"))
    ]


def run_trial(
    model: nn.Module,
    possible: Sequence[dict[str, TensorSpec]],
    batch_sizes: Iterable[int],
) -> Trial:
    """Finds the first of the possible inputs that the forward takes. Raises SpecError."""
    shapes = [spec.shape for spec in possible[0].values()]
    lengths = {length for shape in shapes for length in shape}
    small, large, *_ = sorted(_BATCH_SIZES, key=lengths.__contains__)
    larger = sorted({size for size in batch_sizes if size > large})
    made, attention, errors = training_copy(model), dict[str, dict[str, Any]](), []
    for path, module in made.named_modules():
        if type(module) is nn.MultiheadAttention:
            _record_calls(module, attention.setdefault(path, {}))
    for inputs in possible:
        try:
            with torch.enable_grad(), without_validation():
                result = made(**zeros_for(inputs, small))
        except Exception as error:
            errors.append(error)
        else:
            return Trial(made, inputs, (small, large), result, attention, larger)
    other = (each for each in errors if not any(word in str(each) for word in _WANTS_INTEGERS))
    given = " and ".join(str(list(shape)) for shape in shapes)
    cause = next(other, errors[0])
    raise SpecError(
        f"{_failing_layer(made, cause)} fails for samples of {given}: {failure(cause)}"
    ) from None


def _record_calls(module: nn.Module, arguments: dict[str, Any]) -> None:
    def record(module: nn.Module, args: Any, kwargs: Any) -> None:
        given = inspect.signature(module.forward).bind(*args, **kwargs)
        given.apply_defaults()
        arguments.update(given.arguments)

    module.register_forward_pre_hook(record, with_kwargs=True)


def _failing_layer(model: nn.Module, error: Exception) -> str:
    paths = {id(module): path for path, module in model.named_modules()}
    trace, found = error.__traceback__, ""
    while trace is not None:
        found = paths.get(id(trace.tb_frame.f_locals.get("self")), found)
        trace = trace.tb_next
    return f"layer {found}" if found else f"the forward of {type(model).__name__}"


def backward_nodes(results: Iterable[Tensor]) -> Iterator[Any]:
    """Yields each node of autograd's graph that a backward pass from these results would run."""
    waiting: list[Any] = [result.grad_fn for result in results]
    seen = {None}
    while waiting:
        if (node := waiting.pop()) not in seen:
            seen.add(node)
            yield node
            waiting += [source for source, _ in node.next_functions]


def trained_keys(model: nn.Module, results: Iterable[Tensor]) -> set[str]:
    """The names of the parameters that a backward pass from these results gives a gradient.

    Raises:
        SpecError: the pass would run an autograd.Function.
    """
    reached = set()
    for node in backward_nodes(results):
        if isinstance(node, BackwardCFunction):
            name = type(node).__name__.removesuffix("Backward")
            raise SpecError(
                f"{name} is an autograd.Function, whose backward hosts cannot run: get the same "
                "gradient from detach, as in g(x) + (f(x) - g(x)).detach() for the value of f with "
                "the gradient of g"
            )
        reached.add(id(getattr(node, "variable", None)))
    named = model.named_parameters(remove_duplicate=False)
    return {key for key, parameter in named if id(parameter) in reached}


@contextmanager
def without_validation() -> Iterator[None]:
    """Keeps torch.distributions from reading the values of its arguments."""
    before = Distribution._validate_args
    Distribution.set_default_validate_args(False)
    try:
        yield
    finally:
        Distribution.set_default_validate_args(before)


@contextmanager
def random_states_kept() -> Iterator[None]:
    """Restores the random number generators of Python, numpy and torch after the block."""
    drawn, drawn_by_numpy = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    finally:
        random.setstate(drawn)
        np.random.set_state(drawn_by_numpy)


# Messages


def users_line(frames: Iterable[tuple[str, object]]) -> str:
    """The innermost of some files and line numbers that is neither torch's nor the converter's."""
    own = [frame for frame in frames if not frame[0].startswith((*_OWN_DIRECTORIES, "<"))]
    return f"{os.path.basename(own[-1][0])}, line {own[-1][1]}" if own else ""


def line_of(error: BaseException) -> str:
    """Where the user's code raised an error, in parentheses; "" if it did not."""
    line = users_line((each.filename, each.lineno) for each in extract_tb(error.__traceback__))
    return f" ({line})" if line else ""


def failure(error: BaseException) -> str:
    """An error's first line, and its place."""
    return (str(error).strip().partition("\n")[0][:200] or type(error).__name__) + line_of(error)


# Inputs


def arguments_of(model: nn.Module) -> list[inspect.Parameter]:
    """The named arguments of the forward."""
    return [
        each
        for each in inspect.signature(model.forward).parameters.values()
        if each.kind not in (each.VAR_KEYWORD, each.VAR_POSITIONAL)
    ]


def input_shapes(model: nn.Module, shape: Any) -> dict[str, tuple[int, ...]]:
    """Returns the shapes of one sample, keyed by the forward's argument names.

    `shape` is one shape for all inputs, a mapping by name, or None to infer it from the first
    layer.

    Raises:
        SpecError: no shape is given, and the first layer does not imply one.
    """
    arguments = arguments_of(model)
    positional = [each for each in arguments if each.kind is not each.KEYWORD_ONLY]
    required = [each for each in positional if each.default is each.empty]
    names = [each.name for each in required or positional[:1]]
    if not names:
        inner = [name for name, _ in model.named_children()]
        instead = f": pass the model in it, model.{inner[0]}" if len(inner) == 1 else ""
        raise SpecError(f"the forward of {type(model).__name__} takes no input by name{instead}")
    if isinstance(shape, Mapping):
        known = [argument.name for argument in arguments]
        for name in shape:
            if name not in known:
                raise SpecError(f"an input is {name!r}, but the forward takes {', '.join(known)}")
        names = [name for name in known if name in shape]
        if names != sorted(names):
            log.warning(
                "the forward takes %s, but tuples of inputs are in alphabetical order: pass dicts",
                ", ".join(names),
            )
        return {name: plain_shape(shape[name]) for name in names}
    if shape is not None:
        return {name: plain_shape(shape) for name in names}
    first = next((m for m in model.modules() if m is not model and not list(m.children())), None)
    if first is None:
        raise SpecError("the model has no layers")
    for attribute in ("in_features", "normalized_shape"):
        if len(names) == 1 and hasattr(first, attribute):
            return {names[0]: plain_shape(getattr(first, attribute))}
    raise SpecError(
        f"the first layer, {type(first).__name__}, does not imply the input's shape: pass "
        "example=(x, y), a batch of your data, or input_shape=..., the shape of one sample"
    )


def plain_shape(value: Any) -> tuple[int, ...]:
    return tuple(value) if isinstance(value, list | tuple | torch.Size) else (int(value),)
