"""RMSNorm with a frozen weight in training. The backward pass recomputes each row's factor."""

from __future__ import annotations

from p2pnet.compute.backends.cpu.kernels.codegen import F32, Code, Variable, compiled
from p2pnet.compute.backends.cpu.kernels.elementwise import LANES
from p2pnet.compute.backends.cpu.kernels.launch import Plan, check_rows
from p2pnet.hops.tensors import Array

_COST = 16  # per value, for `Plan.work`


def gradient_plan(gradient: Array, x: Array, weight: Array, eps: float) -> Plan:
    """Replaces `gradient`, that of the output, by that of the input `x`. Raises ValueError."""
    check_rows(gradient, x, weight)
    if gradient.shape != x.shape or weight.shape != x.shape[-1:]:
        raise ValueError(f"{gradient.shape} is not the gradient of this norm")
    given = gradient, x, weight, x.size // len(weight), len(weight)
    return Plan(((compiled(_gradient, eps), given),), _COST * x.size)


def _gradient(code: Code, eps: float) -> None:
    (gradients, inputs, weight), (rows, columns) = code.arrays(F32, F32, F32), code.arguments(2)
    for row in code.share(rows):
        gradient, x = gradients + row * columns, inputs + row * columns
        squares, products = (Variable(code.value(0, F32).spread(LANES)) for _ in range(2))
        for at, only in code.across(columns, LANES):
            values = (x + at).load(LANES, only)
            weighted = (gradient + at).load(LANES, only) * (weight + at).load(LANES, only)
            squares.set(values.fma(values, squares.get()))
            products.set(values.fma(weighted, products.get()))
        variance = squares.get().total() / columns.to(F32) + eps
        along = products.get().total() / columns.to(F32) / variance
        factor = code.value(1, F32) / variance.sqrt()
        for at, only in code.across(columns, LANES):
            weighted = (gradient + at).load(LANES, only) * (weight + at).load(LANES, only)
            (gradient + at).store((weighted - (x + at).load(LANES, only) * along) * factor, only)
