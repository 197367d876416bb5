"""Functions without weights of their own, and what else a forward works with: numbers, weights.

A `Function` is any of a closed list, with numbers and a dimension as it needs them:

    {id: scaled, type: Function, config: {function: add, values: [1.0]}}

Dimensions count like torch's, with 0 for the batch, which none can use. Inputs are broadcast, but
have as many dimensions each.
"""

from __future__ import annotations

import base64
import binascii
import math
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache

from p2pnet.graph.catalogue.config import Config
from p2pnet.graph.catalogue.shapes import (
    Shape,
    ShapeError,
    Shapes,
    as_shape,
    axis,
    same,
    show,
)

Rule = Callable[[Config, Shapes], Shape]

CONSTANT_BYTES_MAX = 16 << 20
DATA_CHARS_MAX = 1 << 20
CONSTANTS_MAX = 64 << 20  # bytes of all in a network: few characters can stand for many


@dataclass(frozen=True, slots=True)
class Function:
    """What a function takes: so many inputs and numbers; `dim`: also a dimension."""

    inputs: int = 1
    values: int = 0
    dim: bool = False
    shape: Rule = same


def broadcast(shapes: Shapes) -> Shape:
    """The shape of all together; raises ShapeError if they have none."""
    sides = [set(lengths) - {1} for lengths in zip(*shapes, strict=False)]
    if len(set(map(len, shapes))) > 1 or any(len(side) > 1 for side in sides):
        raise ShapeError("inputs whose lengths are equal or 1")
    return tuple(side.pop() if side else 1 for side in sides)


def _together(config: Config, inputs: Shapes) -> Shape:
    return broadcast(inputs)


def product(one: Shape, other: Shape) -> Shape:
    """The shape of a product of matrices, which are the last two dimensions."""
    if len(one) < 2 or len(other) < 2 or one[-1] != other[-2]:
        raise ShapeError("matrices [rows, n] and [n, columns]")
    return (*broadcast((one[:-2], other[:-2])), one[-2], other[-1])


def _product(config: Config, inputs: Shapes) -> Shape:
    return product(*inputs)


def _place(config: Config, given: Shape) -> int:
    """The index of `dim`."""
    return axis(config, "dim", len(given))


def _kept(config: Config, inputs: Shapes) -> Shape:
    _place(config, inputs[0])
    return inputs[0]


def _without(config: Config, inputs: Shapes) -> Shape:
    place = _place(config, inputs[0])
    return (*inputs[0][:place], *inputs[0][place + 1 :])


def _with_length(config: Config, given: Shape, length: float) -> Shape:
    place = _place(config, given)
    if not (1 <= length < 2**31 and float(length).is_integer()):
        raise ShapeError(f"a length that is a whole number above 0, not {length:g}")
    return (*given[:place], int(length), *given[place + 1 :])


def _expanded(config: Config, inputs: Shapes) -> Shape:
    """`values`: how long a dimension of length 1 becomes."""
    if inputs[0][_place(config, inputs[0])] != 1:
        raise ShapeError(f"a length of 1 in dimension dim={config['dim']}")
    return _with_length(config, inputs[0], _values(config)[0])


def _padded(config: Config, inputs: Shapes) -> Shape:
    """`values`: how many to add before and after, and what."""
    before, after, _ = _values(config)
    return _with_length(config, inputs[0], inputs[0][_place(config, inputs[0])] + before + after)


def _indexed(config: Config, inputs: Shapes) -> Shape:
    """The second input says which entries of a dimension to take, for all samples the same."""
    if len(inputs[1]) != 1:
        raise ShapeError("a list of places as its second input")
    return _with_length(config, inputs[0], inputs[1][0])


def _values(config: Config) -> tuple[float, ...]:
    found = config["values"]
    assert isinstance(found, tuple)
    return found


_ONE, _NUMBER, _TWO = Function(), Function(values=1), Function(inputs=2, shape=_together)
_REDUCED, _ALONG = Function(dim=True, shape=_without), Function(dim=True, shape=_kept)

# By torch's names; those with a number or a dimension are called so.
FUNCTIONS: dict[str, Function] = {
    **dict.fromkeys(
        ("float", "abs", "exp", "log", "log1p", "sqrt", "rsqrt", "reciprocal", "sin", "cos", "erf"),
        _ONE,
    ),
    # of an input and a number: x + 1, 1 - x, x / 3, x ** 2
    "add_number": _NUMBER,
    "subtract_from": _NUMBER,
    "divide_by": _NUMBER,
    "power": _NUMBER,
    "clamp_min": _NUMBER,
    "clamp_max": _NUMBER,
    # of several inputs
    **dict.fromkeys(("add", "sub", "mul", "div", "maximum", "minimum"), _TWO),
    "matmul": Function(inputs=2, shape=_product),
    "where": Function(inputs=3, shape=_together),  # the first is 1 for the second, 0 for the third
    "hide": _TWO,  # minus infinity where the second is not 0, for a softmax on the same host
    # along a dimension
    **dict.fromkeys(("sum", "amax", "amin", "max", "min", "logsumexp"), _REDUCED),
    **dict.fromkeys(("cumsum", "flip"), _ALONG),
    "norm": Function(values=1, dim=True, shape=_without),  # the power
    "normalize": Function(values=2, dim=True, shape=_kept),  # the power, and the smallest norm
    "roll": Function(values=1, dim=True, shape=_kept),
    "expand": Function(values=1, dim=True, shape=_expanded),
    "pad": Function(values=3, dim=True, shape=_padded),
    "index_select": Function(inputs=2, dim=True, shape=_indexed),
}
COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge")


def function_shape(config: Config, inputs: Shapes) -> Shape:
    kind, name = FUNCTIONS[str(config["function"])], config["function"]
    if len(inputs) != kind.inputs:
        raise ShapeError(f"{kind.inputs} input{'s' * (kind.inputs > 1)} for {name}")
    if len(_values(config)) != kind.values:
        raise ShapeError(f"{kind.values} numbers in values for {name}")
    if bool(config["dim"]) != kind.dim:
        raise ShapeError(f"{'a' if kind.dim else 'no'} dim for {name}")
    return kind.shape(config, inputs)


def function_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    if config["function"] == "matmul":
        return 2 * math.prod(output) * inputs[0][-1]
    return sum(map(math.prod, inputs))


# --- weights that a forward uses itself ---------------------------------------

# What a `Weighted` does with its input and its weight.
USES = ("add", "sub", "mul", "div", "matmul")


def parameter_shape(config: Config, inputs: Shapes) -> Shape:
    return as_shape(config["shape"])


def weighted_shape(config: Config, inputs: Shapes) -> Shape:
    weight, given = as_shape(config["shape"]), inputs[0]
    if config["function"] == "matmul":
        if len(weight) != 2 or not given or given[-1] != weight[0]:
            raise ShapeError(f"a sample that ends in {weight[:1]} values, the weight's rows")
        return (*given[:-1], weight[1])
    padded = (1,) * (len(given) - len(weight)) + weight
    if len(padded) > len(given) or broadcast((given, padded)) != given:
        raise ShapeError(f"a sample that a weight of {show(weight)} can be used with")
    return given


def parameter_params(config: Config) -> dict[str, Shape]:
    return {"weight": as_shape(config["shape"])}


# --- constants ----------------------------------------------------------------


def pack_constant(data: bytes) -> str:
    """A `Constant`'s float32 numbers as its config has them."""
    return base64.b64encode(zlib.compress(data, 9)).decode()


def unpack_constant(data: str, values: int) -> bytes:
    """The reverse, of so many numbers; raises ShapeError."""
    try:
        packed = base64.b64decode(data, validate=True)
        found = zlib.decompressobj().decompress(packed, 4 * values + 1)
    except (binascii.Error, zlib.error):
        found = b""
    if len(found) != 4 * values:
        raise ShapeError("data that has the numbers for its shape, as p2pnet packs them")
    return found


@lru_cache(maxsize=256)
def _check_constant(data: str, values: int) -> None:
    unpack_constant(data, values)


def constant_shape(config: Config, inputs: Shapes) -> Shape:
    shape = as_shape(config["shape"])
    if 4 * math.prod(shape) > CONSTANT_BYTES_MAX:
        raise ShapeError(f"a constant of at most {CONSTANT_BYTES_MAX >> 20} MiB: make it an input")
    _check_constant(str(config["data"]), math.prod(shape))
    return shape
