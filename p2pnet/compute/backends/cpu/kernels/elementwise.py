"""Row-wise kernels: sums, norms and activations."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import reduce

import numpy as np

from p2pnet.compute.backends.cpu.kernels.codegen import (
    F32,
    I32,
    Code,
    Kernel,
    Memory,
    Value,
    Variable,
    compiled,
)
from p2pnet.compute.backends.cpu.kernels.launch import Operation, Plan
from p2pnet.graph.catalogue.sequences import GATE_LIMIT, GATE_STEEP
from p2pnet.hops.tensors import Array

LANES = 16  # of a reduction; the same on every CPU
ROUNDING = 1.5 * 2**23  # adding this leaves a float's nearest integer in its low bits
_COST = 16  # per value, for `Plan.work`
_EXPONENT_MAX = 80.0
_LN2 = (0.693359375, -2.12194440e-4)  # split so that multiples of the first are exact
_ERFC = (1.061405429, -1.453152027, 1.421413741, -0.284496736, 0.254829592, 0.0)


def exp(x: Value) -> Value:
    """exp with a relative error of 2e-7; x is clamped to ±80."""
    x = x.at_least(-_EXPONENT_MAX).at_most(_EXPONENT_MAX)
    rounded = x.fma(1 / math.log(2), ROUNDING)
    for part in _LN2:
        x = (rounded - ROUNDING).fma(-part, x)
    series = _polynomial(x, *(1 / math.factorial(power) for power in range(7, -1, -1)))
    return series * ((rounded.bits_as(I32) + 127) << 23).bits_as(F32)


def sigmoid(x: Value) -> Value:
    return x.code.value(1, F32) / (exp(x * -1) + 1)


def _gelu(x: Value) -> Value:
    """GELU, with the erfc approximation 7.1.26 of Abramowitz and Stegun."""
    t = x.code.value(1, F32) / x.abs().fma(0.3275911 / math.sqrt(2), 1)
    tail = _polynomial(t, *_ERFC) * exp(x * x * -0.5) * 0.5
    return x * tail.where(x < 0, tail.fma(-1, 1))


def _polynomial(x: Value, highest: float, *rest: float) -> Value:
    return reduce(
        lambda so_far, coefficient: so_far.fma(x, coefficient), rest, x.code.value(highest, F32)
    )


def _clamped(gate: Value, up: Value) -> Value:
    gate = gate.at_most(GATE_LIMIT)
    return gate * sigmoid(gate * GATE_STEEP) * (up.at_least(-GATE_LIMIT).at_most(GATE_LIMIT) + 1)


ACTIVATIONS: Mapping[str, Callable[[Value], Value]] = {
    "sigmoid": sigmoid,
    "silu": lambda x: x * sigmoid(x),
    "gelu": _gelu,
    "gelu_tanh": lambda x: x * sigmoid((x * x).fma(0.044715, 1) * x * math.sqrt(8 / math.pi)),
}


def _each(code: Code, formula: Callable[..., Value], count: int) -> None:
    """Applies a formula to `count` inputs whose rows have the stride `step`."""
    found, *inputs = code.arrays(*[F32] * (1 + count))
    rows, columns, step = code.arguments(3)
    for row in code.share(rows):
        for at, only in code.across(columns, LANES):
            values = [(memory + (row * step + at)).load(LANES, only) for memory in inputs]
            (found + (row * columns + at)).store(formula(*values), only)


def _gate(code: Code, name: str) -> None:
    _each(code, _clamped if name == "clamped" else lambda x, up: ACTIVATIONS[name](x) * up, 2)


def _by_row(kernel: Kernel, *arrays: Array, step: int = 0) -> Plan:
    """The plan for a row-wise kernel. The first array is the output; `step` is the input stride."""
    size, columns = arrays[0].size, arrays[0].shape[-1]
    return Plan(((kernel, (*arrays, size // columns, columns, step or columns)),), _COST * size)


class Elementwise(Operation):
    """Applies a formula to `count` arrays of the same shape."""

    def __init__(self, formula: Callable[..., Value], count: int = 1) -> None:
        self._kernel, self._count = compiled(_each, formula, count), count

    def shape_for(self, *shapes: tuple[int, ...]) -> tuple[int, ...]:
        if shapes != shapes[:1] * self._count:
            raise ValueError(f"{shapes} are not {self._count} equal shapes")
        return shapes[0]

    def plan(self, found: Array, *inputs: Array) -> Plan:
        return _by_row(self._kernel, found, *inputs)


def activation(name: str) -> Elementwise:
    """The kernel for one of ACTIVATIONS."""
    return Elementwise(ACTIVATIONS[name])


class Gate(Operation):
    """activation(first `size` columns) * the others; `name` is in ACTIVATIONS, or "clamped"."""

    def __init__(self, name: str, size: int) -> None:
        self._kernel, self._columns, self._outputs = compiled(_gate, name), 2 * size, size

    def plan(self, found: Array, *inputs: Array) -> Plan:
        (x,) = inputs
        return _by_row(self._kernel, found, x, x[..., self._outputs :], step=self._columns)


def _norm(code: Code, eps: float, centred: bool) -> None:
    found, x, weight = code.arrays(F32, F32, F32)
    rows, columns = code.arguments(2)
    for row in code.share(rows):
        given, middle = x + row * columns, code.value(0, F32)
        if centred:
            middle = _moment(code, given, columns, middle, 1)
        factor = code.value(1, F32) / (_moment(code, given, columns, middle, 2) + eps).sqrt()
        for at, only in code.across(columns, LANES):
            values = ((given + at).load(LANES, only) - middle) * factor
            values *= (weight + at).load(LANES, only)
            if centred:
                values += (weight + (columns + at)).load(LANES, only)
            (found + (row * columns + at)).store(values, only)


def _moment(code: Code, x: Memory, count: Value, middle: Value, power: int) -> Value:
    """The mean of the differences from `middle`, or of their squares."""
    sums = Variable(code.value(0, F32).spread(LANES))
    for at, only in code.across(count, LANES):
        away = (x + at).load(LANES, only) - middle
        away = away if only is None else away.where(only, 0)
        sums.set(away.fma(away if power == 2 else 1, sums.get()))
    return sums.get().total() / count.to(F32)


class Norm(Operation):
    """RMSNorm; with a bias, LayerNorm."""

    def __init__(self, eps: float, weight: Array, bias: Array | None = None) -> None:
        self._kernel = compiled(_norm, eps, bias is not None)
        self._weights = np.array([weight] if bias is None else [weight, bias], np.float32)
        self._columns = self._outputs = len(weight)

    def plan(self, found: Array, *inputs: Array) -> Plan:
        return _by_row(self._kernel, found, *inputs, self._weights)
