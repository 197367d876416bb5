"""Float32 products of which one side is as small as LoRA's rank, for training.

Each is too short to be worth a call of a BLAS. As plans, they share a launch with a layer's other
kernels.
"""

from __future__ import annotations

import numpy as np

from p2pnet.compute.backends.cpu.kernels.codegen import F32, I64, Code, Variable, compiled
from p2pnet.compute.backends.cpu.kernels.launch import Plan, check_rows, floats
from p2pnet.compute.backends.cpu.kernels.matmul import PlainProduct
from p2pnet.hops.tensors import Array

_WIDTH_MAX = 32  # of a block's columns, on any CPU


def dot_products_plan(found: Array, left: Array, right: Array) -> Plan:
    """Writes `left @ right.T`. Raises ValueError."""
    check_rows(found, left, right)
    _check_factors(found, left, right.T)
    return PlainProduct(right).plan(found, left)


def product_plan(found: Array, left: Array, right: Array, *, adds: bool = False) -> Plan:
    """Writes or adds `left @ right`, of which `left` may be transposed. Raises ValueError."""
    check_rows(found, right)
    _check_factors(found, left, right)
    steps = (stride // left.itemsize for stride in left.strides)
    sizes = np.array((*found.shape, len(right), *steps), np.int64)
    kernel = compiled(_multiply, adds, found.shape[1] % _WIDTH_MAX > 0)
    return Plan(((kernel, (found, left, right, sizes)),), found.size * len(right))


def _check_factors(found: Array, left: Array, right: Array) -> None:
    if floats(left) != (len(found), len(right)) or right.shape[1:] != found.shape[1:]:
        raise ValueError(f"the product of {left.shape} and {right.shape} is not {found.shape}")


def _multiply(code: Code, adds: bool, is_masked: bool) -> None:
    """Each lane adds its terms in order. An incomplete block repeats its last row."""
    found, left, right, sizes = code.arrays(F32, F32, F32, I64)
    rows, columns, terms, row_step, term_step = ((sizes + at).load() for at in range(5))
    height, width = code.cpu.lanes // 2, code.cpu.lanes * 2
    strips = (columns + (width - 1)) // width
    for block in code.share((rows + (height - 1)) // height * strips):
        first, at = block // strips * height, block % strips * width
        only = code.below(columns - at, width) if is_masked else None
        own = [(first + row).at_most(rows - 1) for row in range(height)]
        places = [found + (row * columns + at) for row in own]
        factors = [left + row * row_step for row in own]
        zeros = code.value(0, F32).spread(width)
        sums = [Variable(place.load(width, only) if adds else zeros) for place in places]
        for term in code.range(0, terms):
            values = (right + (term * columns + at)).load(width, only)
            for total, row in zip(sums, factors, strict=True):
                total.set(values.fma((row + term * term_step).load(), total.get()))
        for place, total in zip(places, sums, strict=True):
            place.store(total.get(), only)
