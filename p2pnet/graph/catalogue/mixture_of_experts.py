"""Rules for mixture-of-experts layers: a Router, and Experts on one or more hosts."""

from __future__ import annotations

import math

from p2pnet.graph.catalogue.config import Config
from p2pnet.graph.catalogue.sequences import gated_params
from p2pnet.graph.catalogue.shapes import (
    Shape,
    ShapeError,
    Shapes,
    as_int,
    feature_shape,
    weight_and_bias,
)


def router_shape(config: Config, inputs: Shapes) -> Shape:
    """One routing weight per expert."""
    given = feature_shape(config, inputs)
    experts, top = as_int(config["experts"]), as_int(config["top"])
    if top > experts:
        raise ShapeError(f"top={top} to be at most experts={experts}")
    return (*given[:-1], experts)


def router_params(config: Config) -> dict[str, Shape]:
    """A linear layer with one row per expert."""
    return weight_and_bias(config, as_int(config["experts"]), as_int(config["in_features"]))


def router_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    """The FLOPs of a linear layer."""
    return 2 * math.prod(inputs[0]) * as_int(config["experts"])


def experts_shape(config: Config, inputs: Shapes) -> Shape:
    """The first input's shape; the second input has the routing weights of all experts."""
    x, shares = feature_shape(config, inputs), inputs[1]
    end = as_int(config["first"]) + as_int(config["count"])
    if shares[:-1] != x[:-1] or shares[-1] < end:
        raise ShapeError(f"a Router's shares of at least {end} experts as its second input")
    return x


def experts_params(config: Config) -> dict[str, Shape]:
    """The parameters of one GatedMLP per expert, prefixed with the expert's number."""
    each = gated_params(config)
    first = as_int(config["first"])
    return {
        f"{number}.{name}": shape
        for number in range(first, first + as_int(config["count"]))
        for name, shape in each.items()
    }


def _used(config: Config, inputs: Shapes) -> int:
    """The expected number of (token, expert) pairs that this node computes."""
    tokens = math.prod(inputs[0][:-1])
    return max(1, tokens * as_int(config["count"]) * as_int(config["top"]) // inputs[1][-1])


def experts_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    """The expected FLOPs, given that each token goes to only `top` experts."""
    return 6 * _used(config, inputs) * as_int(config["in_features"]) * as_int(config["hidden"])


def experts_saved(config: Config, inputs: Shapes) -> int:
    """The expected number of activations saved for the backward pass."""
    return 4 * _used(config, inputs) * as_int(config["hidden"])
