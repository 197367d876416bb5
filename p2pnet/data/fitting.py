"""Converts data to a network's shapes and dtypes, for training, evaluation and inference alike.

`fit` shapes a dataset into samples, and refuses data that the network can never take. It does not
widen dtypes, because datasets may be memory-mapped. `fitted` then converts each batch to the
network's dtype.
"""

from __future__ import annotations

import numpy as np

from p2pnet.data.arrays import Array, fit_inputs, fit_targets
from p2pnet.data.corpora import pieces
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.draft import TARGET


def fit(graph: CompiledGraph, x: Array, y: Array) -> tuple[Array, Array]:
    """Reshapes samples and targets for a network. Raises UsageError if that is ambiguous.

    A text is cut into sequences of the network's input length. If the network has several inputs,
    `x` is unchanged: see `fit_input`.
    """
    if len(graph.inputs) == 1:
        if holds_text(str(x.dtype), x.shape[1:]):
            x, y = sequences(graph, x, y)
        x = fit_input(graph, next(iter(graph.inputs)), x)
    y = fit_targets(y, graph.target.shape, graph.target.dtype)
    _check_batch(graph, TARGET, y)
    _check_classes(graph, y)
    return x, y


def fit_input(graph: CompiledGraph, name: str, x: Array) -> Array:
    """Reshapes the samples of one input for a network. Raises as `fit`."""
    check_has_input(graph, name)
    spec = graph.tensor(name)
    x = fit_inputs(x, spec.shape, spec.dtype) if x.ndim else x
    _check_batch(graph, name, x)
    return x


def fitted(graph: CompiledGraph, name: str, array: Array) -> Array:
    """Validates a batch of an input or the target, and converts it to the graph's dtype.

    Raises:
        UsageError: with the expected form.
    """
    array = np.asarray(array)
    _check_batch(graph, name, array)
    dtype = graph.tensor(name).dtype
    try:
        with np.errstate(over="raise"):
            return np.ascontiguousarray(array, dtype=dtype)
    except FloatingPointError:
        raise UsageError(
            f"{name} has values beyond the range of {dtype}: scale them down"
        ) from None


def check_learnable(y: Array) -> None:
    """Raises UsageError for training labels of one class. Validation data may have just one."""
    if y.dtype.kind in "iu" and len(y) > 1 and y.min() == y.max():
        raise UsageError(f"all {len(y)} labels are of one class: there is nothing to learn")


def check_has_input(graph: CompiledGraph, name: str) -> None:
    """Raises UsageError unless the network has that input, or it is the target."""
    if name != TARGET and name not in graph.inputs:
        raise UsageError(
            f"network {graph.name} has no input {name!r}, but {', '.join(graph.inputs)}"
        )


def _check_batch(graph: CompiledGraph, name: str, array: Array) -> None:
    """Raises UsageError unless an array has the shape of that tensor, and casts to its dtype."""
    check_has_input(graph, name)
    spec = graph.tensor(name)
    same_kind = np.dtype(spec.dtype).kind == array.dtype.kind
    if not (same_kind or np.can_cast(array.dtype, spec.dtype)) or array.ndim == 0:
        raise UsageError(
            f"{name} must be {spec.dtype}, samples first, not {array.dtype.name}{list(array.shape)}"
        )
    if array.shape[1:] != spec.shape:
        raise UsageError(
            f"{name} must be {list(spec.shape)} per sample, not {list(array.shape[1:])}"
        )


def _check_classes(graph: CompiledGraph, y: Array) -> None:
    """Raises UsageError if the network has too few outputs for a label."""
    if "class_dim" not in graph.loss.config or y.dtype.kind not in "iu" or not y.size:
        return
    outputs = graph.tensor(graph.output).shape
    classes = outputs[-1 if graph.loss.config["class_dim"] == -1 else 0]
    if int(y.max()) >= classes:
        raise UsageError(
            f"there is a label {y.max()}, but {graph.name} has {classes} outputs, for the labels 0 "
            f"to {classes - 1}"
        )


# Text


def sequences(graph: CompiledGraph, x: Array, y: Array) -> tuple[Array, Array]:
    """Cuts a text's tokens and their successors into samples; raises as `sequence_length`."""
    return pieces(x, y, sequence_length(graph), len(x) + 1)


def sequence_length(graph: CompiledGraph) -> int:
    """How many tokens a sample has; raises UsageError unless the network takes text."""
    if not reads_tokens(graph):
        raise UsageError(
            f"{graph.name} is not a language model: text data needs a network with one input of "
            "tokens, int64[length]"
        )
    return next(iter(graph.inputs.values())).shape[0]


def reads_tokens(graph: CompiledGraph) -> bool:
    """Whether the network is a language model: its only input is a sequence of tokens."""
    specs = list(graph.inputs.values())
    return len(specs) == 1 and specs[0].dtype == "int64" and len(specs[0].shape) == 1


def holds_text(dtype: str, shape: tuple[int, ...]) -> bool:
    """Whether samples are the bytes of a text. No other data has one byte per sample."""
    return dtype == "uint8" and not shape
