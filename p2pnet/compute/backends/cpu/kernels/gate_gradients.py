"""The activation of a gated MLP in training, and its gradients, each in one pass."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import cache

from p2pnet.compute.backends.cpu.kernels.codegen import F32, Code, Value, compiled
from p2pnet.compute.backends.cpu.kernels.elementwise import LANES, Elementwise, sigmoid
from p2pnet.compute.backends.cpu.kernels.launch import Plan, check_rows
from p2pnet.hops.tensors import Array

_COST = 32  # per value, for `Plan.work`
_GELU_SCALE, _GELU_CUBIC = math.sqrt(8 / math.pi), 0.044715


def _gelu_tanh(x: Value) -> tuple[Value, Value]:
    slope = (x * x).fma(3 * _GELU_CUBIC, 1) * _GELU_SCALE
    return (x * x).fma(_GELU_CUBIC, 1) * x * _GELU_SCALE, slope


# These activations are x * sigmoid(f(x)). Each function returns f(x) and its derivative.
GATES: Mapping[str, Callable[[Value], tuple[Value, Value]]] = {
    "silu": lambda x: (x, x.code.value(1, F32)),
    "gelu_tanh": _gelu_tanh,
}


def gated_plan(name: str, hidden: Array, gate: Array, up: Array) -> Plan:
    """Writes activation(gate) * up to `hidden`."""
    _check(hidden, gate, up)
    return _gated(name).plan(hidden, gate, up)


def gradients_plan(
    name: str, gradient: Array, for_up: Array, hidden: Array, gate: Array, up: Array
) -> Plan:
    """Replaces `gradient`, that of `hidden`, by the gate's. Writes `for_up`, and `hidden` again."""
    _check(gradient, for_up, hidden, gate, up)
    given = gradient, for_up, hidden, gate, up, *gate.shape
    return Plan(((compiled(_gradients, name), given),), _COST * gate.size)


def _check(*arrays: Array) -> None:
    check_rows(*arrays)
    if len({array.shape for array in arrays}) > 1 or arrays[0].ndim != 2:
        raise ValueError("an activation needs matrices of one shape")


@cache
def _gated(name: str) -> Elementwise:
    return Elementwise(lambda gate, up: gate * sigmoid(GATES[name](gate)[0]) * up, 2)


def _gradients(code: Code, name: str) -> None:
    gradients, for_ups, hidden, gates, ups = code.arrays(*[F32] * 5)
    rows, columns = code.arguments(2)
    for row in code.share(rows):
        for column, only in code.across(columns, LANES):
            at = row * columns + column
            gradient, gate, up = ((each + at).load(LANES, only) for each in (gradients, gates, ups))
            argument, slope = GATES[name](gate)
            share = sigmoid(argument)
            derivative = (gate * slope).fma(share.fma(-1, 1), 1) * share
            (hidden + at).store(gate * share * up, only)
            (for_ups + at).store(gate * share * gradient, only)
            (gradients + at).store(derivative * up * gradient, only)
