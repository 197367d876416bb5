"""Joins the captures of a forward into one that holds for every batch size, and for both modes.

torch.export's symbolic shapes would reject `len(x)`, which most models use. So a forward is
captured for two batch sizes, and the numbers that differ are taken as linear in the batch size.
Captures for larger batches, up to the largest that the network takes, must confirm that.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import replace
from difflib import SequenceMatcher
from itertools import zip_longest
from typing import Any

import torch
from torch import nn
from torch._subclasses.fake_tensor import FakeTensorMode

from p2pnet.errors import SpecError
from p2pnet.from_torch.capture import Forward, Tensors, capture
from p2pnet.from_torch.ops import ALIAS, INPUT, IS_TRAINING, STORED, Op, mapped
from p2pnet.from_torch.trial import Trial, zeros_for
from p2pnet.graph.catalogue.operator_graphs import Batch, ByMode
from p2pnet.graph.settings import TensorSpec

_MODE_FLAGS = ("train", "training")
_OFFSET_MIN = -4  # a line through two points of a parabola starts far lower
_NOT_LINEAR = (
    "depends on the batch size other than by a factor and an offset, but a network runs one graph "
    "for all batches: compute it with tensors that have the batch as a dimension"
)


def for_any_batch(
    wrapper: nn.Module, inputs: Mapping[str, TensorSpec], tensors: Tensors, trial: Trial
) -> Forward:
    """Captures a wrapper for all batch sizes; see `capture`. Raises SpecError."""
    small, large = (capture(wrapper, zeros_for(inputs, size), tensors) for size in trial.sizes)
    forward = _generalized(small, large, trial.sizes)

    def refusal(size: int, advice: str = "") -> SpecError | None:
        with FakeTensorMode():  # without memory
            batch = zeros_for(inputs, size)
        try:
            op = _first_difference(forward, capture(wrapper, batch, tensors), size)
        except SpecError as error:
            return SpecError(f"for a batch of {size}, {error}{advice}")
        return None if op is None else op.refusal(f"{_NOT_LINEAR}{advice}")

    if (wrong := next(filter(refusal, trial.larger_sizes), None)) is None:
        return forward
    sizes = range(trial.sizes[1] + 1, wrong + 1)
    first = sizes[bisect_left(sizes, True, key=lambda size: bool(refusal(size)))]
    if _fails(wrapper, inputs, first):  # so torch has no result from which the network could differ
        return forward
    error = refusal(first, f", or submit with batch_max={first - 1}")
    assert error is not None
    raise error


def _fails(wrapper: nn.Module, inputs: Mapping[str, TensorSpec], size: int) -> bool:
    """Whether the user's code refuses a batch of that size, as a table with a row for each does."""
    try:
        with torch.no_grad():
            wrapper(*zeros_for(inputs, size).values())
    except Exception as error:
        return "memory" not in str(error)
    return False


def _first_difference(general: Forward, other: Forward, size: int) -> Op | None:
    """The first op of a generalized capture that does not hold in the capture for `size`."""
    twins = dict(zip(general.ops, other.ops, strict=False))

    def holds(one: Any, given: Any) -> bool:
        if isinstance(one, list | tuple) and isinstance(given, list | tuple):
            return len(one) == len(given) and all(map(holds, one, given))
        if isinstance(one, Batch) and isinstance(given, int | float):
            return math.isclose(one.at(size), given, rel_tol=1e-12)
        return twins.get(one) is given if isinstance(one, Op) else _equal(one, given)

    for op, twin in zip_longest(general.ops, other.ops):
        if op is None or twin is None or op.name != twin.name:
            return op or twin
        if not holds([op.shape, *op.args.values()], [twin.shape, *twin.args.values()]):
            return op
    return None if holds(general.outputs, other.outputs) else general.outputs[0]


def _generalized(small: Forward, large: Forward, sizes: tuple[int, int]) -> Forward:
    """Generalizes the captures for two batch sizes, in the ops of `small`. Raises SpecError."""
    twins = dict(zip(small.ops, large.ops, strict=False))

    def general(one: Any, other: Any) -> Any:
        if isinstance(one, list | tuple) and type(one) is type(other):
            return type(one)(general(*pair) for pair in zip(one, other, strict=True))
        if twins[one] is other if isinstance(one, Op) else _equal(one, other):
            return one
        if isinstance(one, float) and one / sizes[0] * sizes[1] == other:
            return Batch(one / sizes[0])
        if type(one) is not int or type(other) is not int:
            raise ValueError
        times, rest = divmod(other - one, sizes[1] - sizes[0])
        if rest or one - times * sizes[0] < _OFFSET_MIN:
            raise ValueError
        return Batch(times, one - times * sizes[0])

    for op, twin in zip_longest(small.ops, large.ops):
        try:
            if op is None or twin is None or op.name != twin.name:
                raise ValueError
            op.args = {name: general(each, twin.args[name]) for name, each in op.args.items()}
            op.shape = general(op.shape, twin.shape)
        except ValueError:
            culprit = next((user for user in small.ops if op in user.sources and op.stored), op)
            raise (culprit or twin).refusal(_NOT_LINEAR) from None
    return small


def for_both_modes(training: Forward, evaluating: Forward) -> Forward:
    """Merges two captures. Calls that both make become one, whose arguments may go `ByMode`.

    An output that eval mode lacks, such as that of an auxiliary head, is the one from training.
    """
    ops: list[Op] = []
    merged: dict[Op, Op] = {}
    choices: dict[tuple[Op, Op], Op] = {}

    def translated(argument: Any) -> Any:
        return mapped(argument, lambda each: merged[each] if isinstance(each, Op) else each)

    def either(one: Any, other: Any) -> Any:
        if _equal(one, other):
            return one
        if isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
            items = [either(*pair) for pair in zip(one, other, strict=True)]
            if not any(isinstance(item, ByMode) for item in items):
                return items
        if not (isinstance(one, Op) and isinstance(other, Op)) or one.shape is None:
            return ByMode(one, other)
        if (one, other) not in choices:  # a value of its own, which a layer can take
            choices[one, other] = replace(one.then(ALIAS), args={"self": ByMode(one, other)})
            ops.append(choices[one, other])
        return choices[one, other]

    ones, others = training.ops, [op for op in evaluating.ops if op not in evaluating.updates]
    sources = {_signature(op): op for op in (*others, *ones) if op.name in (INPUT, STORED)}
    ops += sources.values()
    merged |= {op: sources[key] for op in (*ones, *others) if (key := _signature(op)) in sources}
    ones, others = ([op for op in each if op not in merged] for each in (ones, others))
    matcher = SequenceMatcher(None, [*map(_signature, ones)], [*map(_signature, others)], False)
    for kind, start, end, other_start, other_end in matcher.get_opcodes():
        own, theirs = ones[start:end], others[other_start:other_end]
        for op, twin in zip(own, theirs, strict=True) if kind == "equal" else ():
            args, twin_args = translated(op.args), translated(twin.args)
            both = {name: either(each, twin_args[name]) for name, each in args.items()}
            merged[op] = merged[twin] = replace(op, args=both)
            ops.append(merged[op])
        for op in (*own, *theirs) if kind != "equal" else ():
            args = translated(op.args)
            if op in own:  # such an output follows the mode, as it would in torch
                args |= {name: IS_TRAINING for name in _MODE_FLAGS if args.get(name) is True}
            merged[op] = replace(op, args=args, in_both_modes=False)
            ops.append(merged[op])
    outputs = []
    for at, output in enumerate(training.outputs):
        twin = evaluating.outputs[at] if at < len(evaluating.outputs) else output
        if (twin.shape, twin.dtype) != (output.shape, output.dtype):
            raise twin.refusal(
                "returns another shape or dtype in eval mode than in training, but a network has "
                "one: do that step on the network's output instead"
            )
        outputs.append(either(merged[output], merged[twin]))
    return Forward(ops, outputs, translated(training.updates))


def _signature(op: Op) -> tuple[Any, ...]:
    """What two calls must have in common to become one."""
    if op.name in (INPUT, STORED):
        return op.name, *op.args.values()
    taken = [(each.shape, each.dtype, each.stored) for each in op.sources]
    return op.name, op.path, op.shape, op.dtype, *taken


def _equal(one: Any, other: Any) -> bool:
    return bool(one == other) or (one != one and other != other)
