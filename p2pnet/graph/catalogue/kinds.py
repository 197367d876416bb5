"""`Component`, the description of a layer type, and factories for families of similar types."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from p2pnet.graph.catalogue import convolutions, sequences, shapes
from p2pnet.graph.catalogue.config import (
    DIMS_MAX,
    Config,
    Key,
    choice,
    flag,
    lengths,
    number,
    pair,
    whole,
)
from p2pnet.graph.catalogue.shapes import Shape, Shapes


@dataclass(frozen=True, slots=True)
class Component:
    """A layer type: its config, shape rule, parameters (by torch's names) and cost per sample.

    Attributes:
        shape: infers the output shape; raises ShapeError.
        within: how many intermediate values are saved for the backward pass.
        whole: it takes integers (int64).
        tied: it shares an Embedding's weight, and its rules get that Embedding's config.
        neighbour: the external system that computes it; "": its host.
        packed: its weights can be quantized (`Settings.weights`).
        cached: the values per token in a session's KV cache.
        state: the values in a session's fixed-size recurrent state.
        adapted: it accepts a LoRA Adapter as a further input.
        mixed: it takes both integers and floats.
        blind: it passes no gradient to its inputs.
        flops: of a forward pass; a backward pass takes `backward` times as many.
    """

    keys: tuple[Key, ...] = ()
    inputs_min: int = 1
    inputs_max: int = 1
    shape: Callable[[Config, Shapes], Shape] = shapes.same
    params: Callable[[Config], dict[str, Shape]] = shapes.no_params
    buffers: Callable[[Config], dict[str, tuple[Shape, str]]] = shapes.no_buffers
    within: Callable[[Config, Shapes], int] = shapes.nothing_within
    whole: bool = False
    tied: bool = False
    neighbour: str = ""
    packed: bool = False
    cached: Callable[[Config], int] = shapes.not_cached
    state: Callable[[Config], int] = shapes.not_cached
    adapted: bool = False
    mixed: bool = False
    blind: bool = False
    flops: Callable[[Config, Shapes, Shape], int] = shapes.elements
    backward: int = 1


EPS = number("eps", 1e-5, above_zero=True)


def dim(name: str, default: int | None = None) -> Key:
    """A dimension, numbered as in torch; not 0, the batch."""
    return whole(name, -DIMS_MAX, DIMS_MAX, default=default, but=0)


def probability(name: str, default: float) -> Key:
    return number(name, default, high=1.0)


def batch_norm(*dims: int) -> Component:
    return Component(
        # torch's momentum=None, the cumulative average, is not supported
        keys=(whole("num_features"), EPS, probability("momentum", 0.1), flag("affine", True)),
        shape=shapes.batch_norm_shape(*dims),
        params=shapes.batch_norm_params,
        buffers=shapes.batch_norm_buffers,
        within=shapes.as_its_input,
        flops=shapes.per_element(8),
        backward=2,
    )


def conv_keys(sides: int) -> tuple[Key, ...]:
    return (
        whole("in_channels"),
        whole("out_channels"),
        pair("kernel_size", sides=sides),
        pair("stride", default=1, sides=sides),
        pair("padding", 0, default=0, sides=sides),
        pair("dilation", default=1, sides=sides),
        whole("groups", default=1),
        flag("bias", True),
    )


def conv(sides: int) -> Component:
    return Component(
        keys=conv_keys(sides),
        shape=convolutions.conv_shape,
        params=convolutions.conv_params,
        within=convolutions.conv_within,
        flops=convolutions.conv_flops,
        backward=2,
    )


def _pool_keys(sides: int) -> tuple[Key, ...]:
    return (
        pair("kernel_size", sides=sides),
        pair("stride", as_key="kernel_size", sides=sides),
        pair("padding", 0, default=0, sides=sides),
    )


def max_pool(sides: int) -> Component:
    return Component(
        keys=(
            *_pool_keys(sides),
            pair("dilation", default=1, sides=sides),
            flag("ceil_mode", False),
        ),
        shape=convolutions.pool_shape,
        within=shapes.as_its_input,
        flops=convolutions.window_flops,
    )


def avg_pool(sides: int) -> Component:
    return Component(
        keys=(*_pool_keys(sides), flag("ceil_mode", False), flag("count_include_pad", True)),
        shape=convolutions.pool_shape,
        flops=convolutions.window_flops,
    )


def adaptive(sides: int) -> Component:
    return Component(
        keys=(pair("output_size", sides=sides),),
        shape=convolutions.adaptive_shape,
        flops=shapes.every_input,
    )


def recurrent(gates: int) -> Component:
    return Component(
        keys=(
            whole("input_size"),
            whole("hidden_size"),
            whole("num_layers", default=1),
            flag("bias", True),
            probability("dropout", 0.0),
            flag("bidirectional", False),
        ),
        shape=sequences.recurrent_shape,
        params=sequences.recurrent_params(gates),
        within=sequences.recurrent_within(gates),
        cached=sequences.recurrent_cached,
        flops=sequences.recurrent_flops(gates),
        backward=2,
    )


def rearranging(shape: Callable[[Config, Shapes], Shape], *keys: Key) -> Component:
    """A layer type that only moves values, and so costs no FLOPs."""
    return Component(keys=keys, shape=shape, flops=shapes.per_element(0))


def activation(*keys: Key, flops: int = 2) -> Component:
    return Component(keys=keys, flops=shapes.per_element(flops))


EMBEDDING = (
    whole("num_embeddings"),
    whole("embedding_dim"),
    whole("padding_idx", -1, default=-1),  # its row gets no gradient; -1: none
)
OWN_WEIGHT = (
    lengths("shape", default=()),
    number("std", 0.02),  # of the initial values
    choice("kept_as", "parameter", "batched parameter"),  # its form in the torch model
)
