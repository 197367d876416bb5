"""Shape rules for parameter-free functions, bare parameters and constants.

A `Function` node applies one operation from a closed list, with the scalar arguments and the
dimension that it needs:

    {id: scaled, type: Function, config: {function: add_number, values: [1.0]}}

Dimensions are numbered as in torch; 0, the batch, cannot be used. Inputs are broadcast, but must
have the same number of dimensions.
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
    any_axis,
    as_shape,
    axis,
    same,
    show,
)

Rule = Callable[[Config, Shapes], Shape]

CONSTANT_BYTES_MAX = 16 << 20
DATA_CHARS_MAX = 1 << 20
CONSTANTS_MAX = 64 << 20  # bytes of all constants in a network, after decompression


@dataclass(frozen=True, slots=True)
class Function:
    """A function's signature: its number of inputs and of scalars, and whether it takes `dim`."""

    inputs: int = 1
    values: int = 0
    dim: bool = False
    shape: Rule = same


def broadcast(shapes: Shapes) -> Shape:
    """The broadcast shape; raises ShapeError if the shapes are incompatible."""
    sides = [set(lengths) - {1} for lengths in zip(*shapes, strict=False)]
    if len(set(map(len, shapes))) > 1 or any(len(side) > 1 for side in sides):
        raise ShapeError("inputs whose lengths are equal or 1")
    return tuple(side.pop() if side else 1 for side in sides)


def _together(config: Config, inputs: Shapes) -> Shape:
    return broadcast(inputs)


def _product(config: Config, inputs: Shapes) -> Shape:
    """The shape of a batched matrix product over the last two dimensions."""
    one, other = inputs
    if len(one) < 2 or len(other) < 2 or one[-1] != other[-2]:
        raise ShapeError("matrices [rows, n] and [n, columns]")
    return (*broadcast((one[:-2], other[:-2])), one[-2], other[-1])


def _place(config: Config, given: Shape) -> int:
    """The index of `dim`."""
    return axis(config, "dim", len(given))


def _without(config: Config, inputs: Shapes) -> Shape:
    place = _place(config, inputs[0])
    return (*inputs[0][:place], *inputs[0][place + 1 :])


def _with_length(config: Config, given: Shape, length: float) -> Shape:
    place = _place(config, given)
    if not (1 <= length < 2**31 and float(length).is_integer()):
        raise ShapeError(f"a length that is a whole number above 0, not {length:g}")
    return (*given[:place], int(length), *given[place + 1 :])


def _expanded(config: Config, inputs: Shapes) -> Shape:
    """The shape of `expand`; `values` is the new length of a dimension of length 1."""
    if inputs[0][_place(config, inputs[0])] != 1:
        raise ShapeError(f"a length of 1 in dimension dim={config['dim']}")
    return _with_length(config, inputs[0], _values(config)[0])


def _padded(config: Config, inputs: Shapes) -> Shape:
    """The shape of `pad`; `values` is the padding before, the padding after, and the fill value."""
    before, after, _ = _values(config)
    return _with_length(config, inputs[0], inputs[0][_place(config, inputs[0])] + before + after)


def _indexed(config: Config, inputs: Shapes) -> Shape:
    """The shape of `index_select`; the second input has the indexes, the same for all samples."""
    if len(inputs[1]) != 1:
        raise ShapeError("a list of indexes as its second input")
    return _with_length(config, inputs[0], inputs[1][0])


def _values(config: Config) -> tuple[float, ...]:
    return as_shape(config["values"])


_ONE, _NUMBER, _TWO = Function(), Function(values=1), Function(inputs=2, shape=_together)
_REDUCED, _ALONG = Function(dim=True, shape=_without), Function(dim=True, shape=any_axis)

# Named as in torch, except for those that take a scalar.
FUNCTIONS: dict[str, Function] = {
    **dict.fromkeys(
        ("float", "abs", "exp", "log", "log1p", "sqrt", "rsqrt", "reciprocal", "sin", "cos", "erf"),
        _ONE,
    ),
    # of an input and a number: x + 1, 1 - x, x / 3, x ** 2
    **dict.fromkeys(("add_number", "subtract_from", "divide_by", "power"), _NUMBER),
    **dict.fromkeys(("clamp_min", "clamp_max"), _NUMBER),
    # of several inputs
    **dict.fromkeys(("add", "sub", "mul", "div", "maximum", "minimum"), _TWO),
    "matmul": Function(inputs=2, shape=_product),
    # the first input selects the second (1) or the third (0)
    "where": Function(inputs=3, shape=_together),
    "hide": _TWO,  # masked_fill with -inf, for a softmax on the same host
    # along a dimension
    **dict.fromkeys(("sum", "amax", "amin", "max", "min", "logsumexp"), _REDUCED),
    **dict.fromkeys(("cumsum", "flip"), _ALONG),
    "norm": Function(values=1, dim=True, shape=_without),  # the order p
    "normalize": Function(values=2, dim=True, shape=any_axis),  # the order p, and eps
    "roll": Function(values=1, dim=True, shape=any_axis),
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


# --- bare parameters ---

# How a `Weighted` node combines its input with its weight.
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
    """Encodes a `Constant`'s float32 data for its config: zlib, then base64."""
    return base64.b64encode(zlib.compress(data, 9)).decode()


def unpack_constant(data: str, values: int) -> bytes:
    """Decodes a `Constant`'s data, which must be `values` numbers; raises ShapeError."""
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
