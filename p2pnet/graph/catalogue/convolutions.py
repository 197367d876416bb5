"""Shape and cost formulas for convolution and pooling, over images and sequences.

As in torch, a sample has its channels first, then a height and a width, or only a length.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from p2pnet.graph.catalogue.config import Config
from p2pnet.graph.catalogue.shapes import (
    Shape,
    ShapeError,
    Shapes,
    as_int,
    as_shape,
    weight_and_bias,
)

_SIDES = {1: "channels with a length", 2: "channels with a height and a width"}


def _check_sides(config: Config, key: str, given: Shape) -> None:
    """A sample must have as many spatial dimensions as config `key` has values."""
    sides = len(as_shape(config[key]))
    if len(given) != 1 + sides:
        raise ShapeError(_SIDES[sides])


def _check_channels(config: Config, given: Shape) -> None:
    wanted, groups = as_int(config["in_channels"]), as_int(config["groups"])
    sides = len(as_shape(config["kernel_size"]))
    if len(given) != 1 + sides or given[0] != wanted:
        raise ShapeError(f"in_channels={wanted} {_SIDES[sides]}")
    if as_int(config["out_channels"]) % groups or wanted % groups:
        raise ShapeError(f"groups={groups} to divide in_channels and out_channels")


def _by_side(config: Config, given: Shape, *more_keys: str) -> Iterator[tuple[int, ...]]:
    """For each spatial dimension: its length, then its kernel size, stride, padding and so on."""
    keys = ("kernel_size", "stride", "padding", *more_keys)
    return zip(given[1:], *(as_shape(config[key]) for key in keys), strict=True)


def conv_shape(config: Config, inputs: Shapes) -> Shape:
    _check_channels(config, inputs[0])
    sides = _by_side(config, inputs[0], "dilation")
    return (as_int(config["out_channels"]), *(_windows(*side) for side in sides))


def conv_params(config: Config) -> dict[str, Shape]:
    n_in = max(1, as_int(config["in_channels"]) // as_int(config["groups"]))
    kernel = as_shape(config["kernel_size"])
    return weight_and_bias(config, as_int(config["out_channels"]), n_in, *kernel)


def conv_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    taps = math.prod(conv_params(config)["weight"][1:])
    return math.prod(output) * (2 * taps + bool(config["bias"]))


def conv_saved(config: Config, inputs: Shapes) -> int:
    """The columns that a convolution may be unrolled into (im2col)."""
    return math.prod(conv_params(config)["weight"][1:]) * math.prod(conv_shape(config, inputs)[1:])


def transposed_shape(config: Config, inputs: Shapes) -> Shape:
    """The formula of torch.nn.ConvTranspose2d."""
    _check_channels(config, inputs[0])
    sides = _by_side(config, inputs[0], "dilation", "output_padding")
    found = []
    for length, kernel, stride, padding, dilation, more in sides:
        if more >= max(stride, dilation):
            raise ShapeError("an output_padding below stride or dilation")
        found.append((length - 1) * stride - 2 * padding + dilation * (kernel - 1) + more + 1)
    if min(found) < 1:
        raise ShapeError("a smaller padding")
    return (as_int(config["out_channels"]), *found)


def transposed_params(config: Config) -> dict[str, Shape]:
    n_in, n_out = as_int(config["in_channels"]), as_int(config["out_channels"])
    kernel = as_shape(config["kernel_size"])
    weight = {"weight": (n_in, max(1, n_out // as_int(config["groups"])), *kernel)}
    return weight | ({"bias": (n_out,)} if config["bias"] else {})


def transposed_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    return 2 * math.prod(inputs[0]) * math.prod(transposed_params(config)["weight"][1:])


def pool_shape(config: Config, inputs: Shapes) -> Shape:
    _check_sides(config, "kernel_size", inputs[0])
    dilated = ["dilation"] if "dilation" in config else []
    sides = list(_by_side(config, inputs[0], *dilated))
    if any(2 * padding > kernel for _, kernel, _, padding, *_ in sides):
        raise ShapeError("a padding of at most half the kernel_size")
    return (inputs[0][0], *(_windows(*side, ceil=bool(config["ceil_mode"])) for side in sides))


def _windows(
    length: int, kernel: int, stride: int, padding: int, dilation: int = 1, *, ceil: bool = False
) -> int:
    """The output length of a sliding window, by torch's formula."""
    reach = length + 2 * padding - dilation * (kernel - 1) - 1
    count = (-(-reach // stride) if ceil else reach // stride) + 1
    # The last window must begin inside the input or its left padding (torch.nn.MaxPool2d).
    count -= ceil and (count - 1) * stride >= length + padding
    if count < 1:
        raise ShapeError(f"at least the kernel's size (but {length} + 2 x {padding} is less)")
    return count


def adaptive_shape(config: Config, inputs: Shapes) -> Shape:
    _check_sides(config, "output_size", inputs[0])
    return (inputs[0][0], *as_shape(config["output_size"]))


def pool_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    return math.prod(output) * math.prod(as_shape(config["kernel_size"]))


def upsampled_shape(config: Config, inputs: Shapes) -> Shape:
    """The output shape of torch.nn.Upsample, from either `size` or `scale_factor`."""
    given, size = inputs[0], as_shape(config["size"])
    scales, mode = as_shape(config["scale_factor"]), str(config["mode"])
    wanted = {"linear": 1, "bilinear": 2, "bicubic": 2}.get(mode, len(given) - 1)
    if not 1 <= len(given) - 1 <= 2 or len(given) - 1 != wanted:
        raise ShapeError(_SIDES[wanted if wanted in _SIDES else 2])
    if config["align_corners"] and mode.startswith("nearest"):
        raise ShapeError("a mode like bilinear with align_corners")
    if bool(size) == bool(scales) or len(size or scales) not in (1, len(given) - 1):
        raise ShapeError("either a size or a scale_factor for its sides")
    if size:
        return (given[0], *(size * wanted if len(size) < wanted else size))
    factors = scales * wanted if len(scales) < wanted else scales
    sides = tuple(math.floor(side * by) for side, by in zip(given[1:], factors, strict=True))
    return (given[0], *sides)
