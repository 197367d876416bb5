"""Converts arithmetic and comparisons to components with bit-identical results.

A network represents booleans as the numbers 1 and 0.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from p2pnet.from_torch.arguments import Arguments
from p2pnet.from_torch.builder import (
    Builder,
    ConstantLookup,
    Ref,
    Weight,
    number_in,
    power_of_two,
    unsupported,
)
from p2pnet.from_torch.recording import Call
from p2pnet.from_torch.reshaping import aligned


@dataclass(frozen=True, slots=True)
class RandomMask:
    """A Bernoulli mask that is 1 with probability `kept`. `scaled`: it is divided by `kept`."""

    kept: float
    scaled: bool = False


# Arithmetic


def add(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts an addition of tensors, of a scalar, or of a positional embedding."""
    one, other = _operands(call, given)
    if isinstance(one, ConstantLookup | Weight):
        one, other = other, one
    if isinstance(one, Ref) and one.is_plain and len(one.shape) == 2:  # a sequence
        if isinstance(other, ConstantLookup) and _is_position_range(one, other):
            config = {key: other.config[key] for key in ("num_embeddings", "embedding_dim")}
            return builder.add(other.id, "PositionalEmbedding", config, [one], one.shape)
        if isinstance(other, Weight) and _is_position_table(builder, one, other):
            *batch, rows, width = builder.full(other).shape
            kept_as = "batched parameter" if batch else "parameter"
            config = {"num_embeddings": rows, "embedding_dim": width, "kept_as": kept_as}
            return builder.add(other.name, "PositionalEmbedding", config, [one], one.shape)
    return _binary(builder, call, "add", one, other)


def _is_position_range(x: Ref, places: ConstantLookup) -> bool:
    """Whether the indices are the positions 0, 1, 2, ... of the sequence `x`."""
    given = places.given
    return (
        "padding_idx" not in places.config
        and given.ndim > 0
        and given.shape[-1] == x.shape[0]
        and bool((given == torch.arange(given.shape[-1])).all())
    )


def _is_position_table(builder: Builder, x: Ref, weight: Weight) -> bool:
    """Whether a parameter has the shape [tokens, values] or [1, tokens, values] of a sequence."""
    table = builder.full(weight)
    batched = table.ndim == 3 and len(table) == 1
    return (
        table.ndim - batched == 2
        and tuple(weight.value.shape[-2:]) == x.shape
        and weight.name not in builder.groups
    )


def _binary(builder: Builder, call: Call, name: str, one: Any, other: Any) -> Any:
    """Converts a binary operation on two tensors, or a tensor and a scalar, in this order."""
    number = number_in(other)
    if number is not None and not isinstance(one, Tensor | int | float):
        return _with_number(builder, call, name, builder.ref(call, one), number)
    if number_in(one) is not None and name in ("add", "mul"):
        return _binary(builder, call, name, other, one)
    if isinstance(one, Weight) and isinstance(other, Ref) and name in ("add", "mul"):
        one, other = other, one
    if isinstance(one, Ref) and isinstance(other, Weight) and _is_fused(builder, call, one, other):
        return builder.parameter(other, [one], one.shape, 0, name)
    refs = aligned(builder, call, [one, other])
    if refs[0].shape == refs[1].shape and name in ("add", "mul"):
        return builder.emit(call, {"add": "Add", "mul": "Mul"}[name], {}, refs)
    return builder.function(call, name, refs)


def broadcast(builder: Builder, call: Call, name: str, operands: list[Any]) -> Ref:
    """Adds one of the catalogue's functions, after broadcasting its operands."""
    return builder.function(call, name, aligned(builder, call, operands))


def _is_fused(builder: Builder, call: Call, x: Ref, weight: Weight) -> bool:
    """Whether torch would sum the weight's gradient over all broadcast dimensions in one pass."""
    return (
        x.is_plain
        and weight.call.users == 1
        and weight.value.shape == builder.full(weight).shape
        and weight.value.ndim < 1 + len(x.shape)
        and call.value.shape[1:] == x.shape
    )


def _with_number(builder: Builder, call: Call, name: str, x: Ref, number: float) -> Any:
    if name == "mul" or (name == "div" and power_of_two(number)):
        factor = number if name == "mul" else 1 / number
        return builder.emit(call, "Scale", {"factor": factor}, [x])
    if name in ("add", "sub") and not number:
        return x
    functions = {"add": "add_number", "sub": "add_number", "div": "divide_by"}
    if name not in functions:
        return broadcast(builder, call, name, [x, number])
    value = -number if name == "sub" else number
    return builder.function(call, functions[name], [x], values=[value])


def sub(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a subtraction. x - y is bit-identical to x + -1 * y."""
    one, other = _operands(call, given)
    if isinstance(one, Ref) and isinstance(other, Ref) and one.shape == other.shape:
        # checks that both have the batch in the same dimension
        aligned(builder, call, [one, other])
        negative = builder.step(call, "minus", "Scale", {"factor": -1.0}, other, other.shape)
        return builder.emit(call, "Add", {}, [one, negative])
    if (number := number_in(one)) is not None:
        return builder.function(call, "subtract_from", [other], values=[number])
    return _binary(builder, call, "sub", one, other)


def mul(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a multiplication by a tensor, a scalar, or a stochastic-depth mask."""
    one, other = _operands(call, given)
    if isinstance(one, RandomMask):
        one, other = other, one
    if isinstance(other, RandomMask):
        if not other.scaled and other.kept < 1:
            raise unsupported(call, "random numbers that are not scaled", "use nn.Dropout")
        return builder.emit(call, "StochasticDepth", {"p": 1 - other.kept}, [one])
    return _binary(builder, call, "mul", one, other)


def div(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a division. Dividing by a power of 2 is bit-identical to a multiplication."""
    one, other = _operands(call, given)
    if isinstance(one, RandomMask) and number_in(other) == one.kept:
        return replace(one, scaled=True)
    return _binary(builder, call, "div", one, other)


def _operands(call: Call, given: Arguments) -> tuple[Any, Any]:
    if given.get("alpha", 1) != 1 or given.get("rounding_mode") is not None:
        raise unsupported(
            call, "an option that is not supported", "leave out alpha and rounding_mode"
        )
    one, other = given["x"], given.operand("other")
    return (other, one) if call.name in ("rsub", "rdiv", "rmul", "radd") else (one, other)


def neg(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts -x to -1 * x."""
    return builder.emit(call, "Scale", {"factor": -1.0}, [given["x"]])


def power(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a power with a scalar exponent."""
    number = number_in(given.operand("exponent"))
    if number is None or call.name == "rpow":
        raise unsupported(call, "an exponent that is not a scalar", "use torch.exp and torch.log")
    return builder.function(call, "power", [given["x"]], values=[number])


def clamp(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a clamp with scalar limits, using one node for each limit."""
    found = builder.ref(call, given["x"])
    for place, end in enumerate(("min", "max")):
        number = given.operand(end, place)
        if number is not None:
            if number_in(number) is None:
                raise unsupported(call, "a limit that is not a scalar", "use torch.minimum")
            found = builder.function(call, f"clamp_{end}", [found], values=[float(number)])
    return found


# Comparisons


def compare(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a comparison with a scalar."""
    number = number_in(given.operand("other"))
    if number is None:
        raise unsupported(call, "a comparison of two tensors", "compare with a number")
    config = {"function": given.function, "value": number}
    return builder.emit(call, "Compare", config, [given["x"]])


def invert(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a logical not."""
    return builder.emit(call, "Compare", {"function": "eq", "value": 0.0}, [given["x"]])


def both(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a logical and or a logical or."""
    name = "minimum" if given.function == "and" else "maximum"
    if call.value.dtype != torch.bool:
        raise unsupported(call, "a bitwise operation", "use comparisons")
    return broadcast(builder, call, name, [given["x"], given.rest[0]])


def where(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts torch.where."""
    return broadcast(builder, call, "where", [given["x"], *given.rest])


def gather(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a gather, which is supported only from a constant whose elements are all equal."""
    x = given["x"]
    if isinstance(x, Tensor) and bool((x == x.flatten()[0]).all()):
        return call.value
    raise unsupported(call, "indices that depend on an input", "use nn.Embedding or torch.where")


def masked_fill(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts masked_fill with a finite scalar, or with minus infinity before a softmax."""
    mask, value = given.rest
    number = number_in(value)
    if number == -math.inf:
        return broadcast(builder, call, "hide", [given["x"], mask])
    if number is None or math.isinf(number):
        raise unsupported(call, "it fills with infinity", "use a number")
    return broadcast(builder, call, "where", [mask, number, given["x"]])


def convert(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts a dtype conversion: to, float, long, bool and so on."""
    x, dtype = given["x"], call.value.dtype
    if isinstance(x, Weight | ConstantLookup):
        return x
    before = call.args[0].value.dtype
    if dtype == torch.bool and before != torch.bool:
        return builder.emit(call, "Compare", {"function": "ne", "value": 0.0}, [x])
    if dtype == torch.float32 or not (dtype.is_floating_point or before.is_floating_point):
        return x
    raise unsupported(call, "a conversion to another dtype", "keep activations float32")
