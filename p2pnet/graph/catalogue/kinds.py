"""`Component`, the description of a layer type, and factories for families of similar types."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from p2pnet.graph.catalogue import convolutions, sequences, shapes
from p2pnet.graph.catalogue.config import (
    DIMS_MAX,
    Config,
    Key,
    choice,
    flag,
    integer,
    lengths,
    number,
    pair,
)
from p2pnet.graph.catalogue.shapes import Shape, Shapes


@dataclass(frozen=True, slots=True)
class Component:
    """A layer type: its config, shape rule, parameters (by torch's names) and cost per sample.

    Attributes:
        inputs, optional_inputs: how many inputs it needs, and how many more it accepts.
        dtypes: the dtypes that its inputs may have.
        shape: infers the output shape; raises ShapeError.
        saved: how many intermediate values are saved for the backward pass.
        scratch: the bytes that a pass needs whatever its batch.
        tied: it shares an Embedding's weight, and its rules get that Embedding's config.
        neighbour: the external system that computes it; "": its host.
        packed: its weights can be quantized (`Settings.weights`).
        cached: the values per token in a session's KV cache.
        state: the values in a session's fixed-size recurrent state.
        adapted: it accepts a LoRA Adapter as a further input.
        stops_gradient: it passes no gradient to its inputs.
        flops: of a forward pass.
        backward: overrides `backward_factor`.
    """

    keys: tuple[Key, ...] = ()
    inputs: int = 1
    optional_inputs: int = 0
    dtypes: tuple[str, ...] = ("float32",)
    shape: Callable[[Config, Shapes], Shape] = shapes.same
    params: Callable[[Config], dict[str, Shape]] = shapes.no_params
    buffers: Callable[[Config], dict[str, tuple[Shape, str]]] = lambda config: {}
    saved: Callable[[Config, Shapes], int] = lambda config, inputs: 0
    scratch: Callable[[Config], int] = lambda config: 0
    tied: bool = False
    neighbour: str = ""
    packed: bool = False
    cached: Callable[[Config], int] = lambda config: 0
    state: Callable[[Config], int] = lambda config: 0
    adapted: bool = False
    stops_gradient: bool = False
    flops: Callable[[Config, Shapes, Shape], int] = shapes.output_size
    backward: int | None = None

    @property
    def backward_factor(self) -> int:
        """The FLOPs of a backward pass relative to a forward pass.

        Layers with parameters compute two gradients: that of the input and that of the weights.
        """
        if self.backward is not None:
            return self.backward
        return 1 if self.params is shapes.no_params else 2


EPS = number("eps", 1e-5, above_zero=True)


def dim(name: str, default: int | None = None) -> Key:
    """A dimension, numbered as in torch; not 0, the batch."""
    return integer(name, -DIMS_MAX, DIMS_MAX, default=default, but=0)


def probability(name: str, default: float) -> Key:
    return number(name, default, high=1.0)


def batch_norm(*dims: int) -> Component:
    return Component(
        # torch's momentum=None, the cumulative average, is not supported
        keys=(integer("num_features"), EPS, probability("momentum", 0.1), flag("affine", True)),
        shape=partial(shapes.batch_norm_shape, dims),
        params=partial(shapes.affine_params, "num_features"),
        buffers=shapes.batch_norm_buffers,
        saved=shapes.input_size,
        flops=shapes.per_element(8),
    )


def conv_keys(sides: int) -> tuple[Key, ...]:
    return (
        integer("in_channels"),
        integer("out_channels"),
        pair("kernel_size", sides=sides),
        pair("stride", default=1, sides=sides),
        pair("padding", 0, default=0, sides=sides),
        pair("dilation", default=1, sides=sides),
        integer("groups", default=1),
        flag("bias", True),
    )


def conv(sides: int) -> Component:
    return Component(
        keys=conv_keys(sides),
        shape=convolutions.conv_shape,
        params=convolutions.conv_params,
        saved=convolutions.conv_saved,
        flops=convolutions.conv_flops,
    )


def _pool(sides: int, *keys: Key) -> Component:
    window = (
        pair("kernel_size", sides=sides),
        pair("stride", as_key="kernel_size", sides=sides),
        pair("padding", 0, default=0, sides=sides),
    )
    return Component((*window, *keys), shape=convolutions.pool_shape, flops=convolutions.pool_flops)


def max_pool(sides: int) -> Component:
    pool = _pool(sides, pair("dilation", default=1, sides=sides), flag("ceil_mode", False))
    return replace(pool, saved=shapes.input_size)


def avg_pool(sides: int) -> Component:
    return _pool(sides, flag("ceil_mode", False), flag("count_include_pad", True))


def adaptive(sides: int) -> Component:
    return Component(
        keys=(pair("output_size", sides=sides),),
        shape=convolutions.adaptive_shape,
        flops=shapes.every_input,
    )


def recurrent(gates: int) -> Component:
    return Component(
        keys=(
            integer("input_size"),
            integer("hidden_size"),
            integer("num_layers", default=1),
            flag("bias", True),
            probability("dropout", 0.0),
            flag("bidirectional", False),
        ),
        shape=sequences.recurrent_shape,
        params=partial(sequences.recurrent_params, gates),
        saved=partial(sequences.recurrent_saved, gates),
        cached=sequences.recurrent_cached,
        flops=partial(sequences.recurrent_flops, gates),
    )


def rearranging(shape: Callable[[Config, Shapes], Shape], *keys: Key) -> Component:
    """A layer type that only moves values, and so costs no FLOPs."""
    return Component(keys=keys, shape=shape, flops=shapes.per_element(0))


def activation(*keys: Key, flops: int = 2) -> Component:
    return Component(keys=keys, flops=shapes.per_element(flops))


EMBEDDING = (
    integer("num_embeddings"),
    integer("embedding_dim"),
    integer("padding_idx", -1, default=-1),  # its row gets no gradient; -1: none
)
OWN_WEIGHT = (
    lengths("shape", default=()),
    number("std", 0.02),  # of the initial values
    choice("kept_as", "parameter", "batched parameter"),  # its form in the torch model
)
