"""Converts data to a network's shapes and dtypes, for training, evaluation and inference alike.

`fit` shapes a dataset into samples, and refuses data that the network can never take. It does not
widen dtypes, because datasets may be memory-mapped. `fitted` then converts each batch to the
network's dtype. A language model that takes whole samples takes them in any width.
"""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from p2pnet.data.arrays import Array, fit_dtype, fit_inputs, fit_targets
from p2pnet.data.casts import WITH_EXAMPLE, check_cast
from p2pnet.data.corpora import pieces
from p2pnet.data.disk_arrays import slices
from p2pnet.data.packing import sample_lengths
from p2pnet.data.token_samples import TokenView, samples_of
from p2pnet.errors import UsageError
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.catalogue.operator_graphs import OPERATOR_LOSS
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.packable import usual_max_length
from p2pnet.graph.packed import scores_whole_samples
from p2pnet.graph.settings import TARGET

_TOKENS_AT_ONCE = 1 << 22


def fit(graph: CompiledGraph, x: Array, y: Array) -> tuple[Array, Array]:
    """Reshapes samples and targets for a network. Raises UsageError if that is ambiguous.

    A text is cut into sequences of the network's input length. If the network has several inputs,
    `x` is unchanged: see `fit_input`.
    """
    samples = samples_of(x, y)
    if samples is not None:
        check_tokens(graph, samples.totals.longest, samples.top)
        return x, y
    if takes_whole_samples(graph) and not holds_text(str(x.dtype), x.shape[1:]):
        return _fit_token_arrays(graph, x, y)
    if len(graph.inputs) == 1:
        if holds_text(str(x.dtype), x.shape[1:]):
            x, y = sequences(graph, x, y)
        x = fit_input(graph, next(iter(graph.inputs)), x)
    y, dtype = _targets(graph, y), graph.taken_dtype(TARGET)
    y = fit_dtype(y, dtype) if graph.exact_target else fit_targets(y, graph.target.shape, dtype)
    _check_batch(graph, TARGET, y)
    _check_classes(graph, y)
    return x, y


def fit_input(graph: CompiledGraph, name: str, x: Array) -> Array:
    """Reshapes the samples of one input for a network. Raises as `fit`."""
    check_has_input(graph, name)
    check_cast(graph, name, x)
    x = fit_inputs(x, graph.tensor(name).shape, graph.taken_dtype(name)) if x.ndim else x
    _check_batch(graph, name, x)
    return x


def fitted(graph: CompiledGraph, name: str, array: Array, *, any_length: bool = False) -> Array:
    """Validates a batch of an input or the target, and converts it to the graph's dtype.

    With `any_length`, it has tokens, but need not have the length of the network's input.

    Raises:
        UsageError: with the expected form.
    """
    check_has_input(graph, name)
    array = np.asarray(array)
    if name == TARGET:
        array = _targets(graph, array)
    else:
        check_cast(graph, name, array)
    if any_length:
        _check_token_array(graph, name, array)
    else:
        _check_batch(graph, name, array)
    dtype = graph.tensor(name).dtype
    try:
        with np.errstate(over="raise"):
            return np.ascontiguousarray(array, dtype=dtype)
    except FloatingPointError:
        raise UsageError(
            f"{name} has values beyond the range of {dtype}: scale them down"
        ) from None


def _targets(graph: CompiledGraph, y: Array) -> Array:
    """Checks the targets' dtype, and adapts them to a user's own loss. Raises as `check_cast`."""
    wanted = graph.target
    if graph.ignores_target and y.ndim:
        return np.zeros((len(y), *wanted.shape), wanted.dtype)
    check_cast(graph, TARGET, y)
    if graph.loss.type != OPERATOR_LOSS or not y.ndim:
        return y
    if wanted.shape == (math.prod(y.shape[1:]),) and not graph.exact_target:  # it flattens them
        y = y.reshape(len(y), *wanted.shape)
    return y.astype(graph.taken_dtype(TARGET)) if y.dtype.kind in "iub" else y


def check_learnable(y: Array | TokenView) -> None:
    """Raises UsageError for training labels of one class. Validation data may have just one."""
    if isinstance(y, TokenView):  # each sample has a target
        return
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
    is_mask = "mask" in name and array.dtype.kind in "iu"  # as tokenizers return it
    if not (same_kind or is_mask or np.can_cast(array.dtype, spec.dtype)) or array.ndim == 0:
        raise UsageError(
            f"{name} must be {graph.taken_dtype(name)}, samples first, not "
            f"{array.dtype.name}{list(array.shape)}: convert it, or {WITH_EXAMPLE}"
        )
    if array.shape[1:] != spec.shape:
        raise UsageError(
            f"{name} must be {list(spec.shape)} per sample, not {list(array.shape[1:])}: give all "
            f"samples that shape, or {WITH_EXAMPLE}"
        )


def _check_classes(graph: CompiledGraph, y: Array) -> None:
    """Raises UsageError if the network has too few outputs for a label."""
    if not graph.class_dim or y.dtype.kind not in "iu" or not y.size:
        return
    outputs = graph.tensor(graph.output).shape
    classes = outputs[-1 if graph.class_dim == -1 else 0]
    if graph.loss.type == OPERATOR_LOSS:  # it may ignore any label
        return
    ignored = graph.loss.config["ignore_index"]
    top = max(int(part.max(initial=0, where=part != ignored)) for _, part in slices(y))
    if top >= classes:
        raise UsageError(
            f"there is a label {top}, but {graph.name} has {classes} outputs, for the labels 0 "
            f"to {classes - 1}"
        )


# Whole samples of tokens


def takes_whole_samples(graph: CompiledGraph) -> bool:
    """Whether a language model's samples differ in length: it is packed, or is only evaluated."""
    return graph.is_packed or (not graph.trainable and scores_whole_samples(graph))


def for_evaluation(graph: CompiledGraph) -> CompiledGraph:
    """A network as `evaluate` gives it data: in whole samples, even if it trains on windows."""
    is_windowed = scores_whole_samples(graph) and not takes_whole_samples(graph)
    return replace(graph, trainable=False) if is_windowed else graph


def for_training(graph: CompiledGraph) -> CompiledGraph:
    """A network as it takes training data: in windows unless it is packed, even if it is frozen."""
    is_frozen = not graph.trainable and takes_whole_samples(graph)
    return replace(graph, trainable=True) if is_frozen else graph


def sample_limit(graph: CompiledGraph, max_length: int | None = None) -> int:
    """Returns the most tokens in a whole sample; 0 if the network takes fixed windows.

    Raises:
        UsageError: the network cannot take the `max_length` that the user asks for.
    """
    if not takes_whole_samples(graph):
        if max_length:
            raise UsageError(
                f"{graph.name} was created without a max_length, so its samples have a fixed "
                "shape: leave out --max-length"
            )
        return 0
    if not max_length:
        return graph.max_length if graph.is_packed else usual_max_length(graph)
    if not 0 < max_length <= _longest(graph):
        raise UsageError(
            f"{graph.name} takes samples of 1 to {_longest(graph)} tokens, not {max_length}: "
            "choose a smaller --max-length, or create a new network with this one"
        )
    return max_length


def check_tokens(graph: CompiledGraph, longest: int, top: int) -> None:
    """Raises UsageError unless a network takes samples this long, with tokens up to `top`."""
    if not takes_whole_samples(graph):
        raise UsageError(
            f"the data is tokenized in whole samples, but {graph.name} was created without a "
            "max_length: give it the original files"
        )
    if longest > _longest(graph):
        raise UsageError(
            f"a sample has {longest} tokens, but {graph.name} takes at most {_longest(graph)}: "
            "shorten the samples, or tokenize them again for this network"
        )
    _check_vocabulary(graph, top)


def longest_sample(y: Array | TokenView) -> int:
    """The length of the longest sample, given the targets of a language model."""
    return y.shape[1] if isinstance(y, TokenView) else int(sample_lengths(y).max(initial=0))


def check_max_length(what: str, longest: int, max_length: int | None) -> None:
    """Raises UsageError if tokenized data has longer samples than the user asks for."""
    if max_length and longest > max_length:
        raise UsageError(
            f"{what or 'the data'} is tokenized already, in samples of up to {longest} tokens: "
            "leave out --max-length, or give the original files"
        )


def _longest(graph: CompiledGraph) -> int:
    return graph.max_length if graph.is_packed else graph.context_tokens


def _fit_token_arrays(graph: CompiledGraph, x: Array, y: Array) -> tuple[Array, Array]:
    """Validates padded samples of any width, a part at a time, as they may be memory-mapped."""
    x, y = (fit_inputs(array, array.shape[1:], "int64") for array in (x, y))
    if x.shape != y.shape or x.ndim != 2:
        raise UsageError(
            f"{graph.name} takes tokens and their targets, both int64[samples, length], not "
            f"{list(x.shape)} and {list(y.shape)}"
        )
    longest, rows = 0, max(1, _TOKENS_AT_ONCE // max(1, x.shape[1]))
    for first in range(0, len(x), rows):
        _check_token_array(graph, next(iter(graph.inputs)), x[first : first + rows])
        _check_token_array(graph, TARGET, targets := y[first : first + rows])
        longest = max(longest, longest_sample(targets))
    if len(x) and not longest:
        raise UsageError(f"every target is {IGNORED}: set some to the token that follows")
    check_tokens(graph, longest, 0)
    return x, y


def _check_token_array(graph: CompiledGraph, name: str, array: Array) -> None:
    check_has_input(graph, name)
    if array.dtype.kind not in "iu" or array.ndim != 2 or not array.shape[1]:
        raise UsageError(
            f"{name} must be tokens, int64[samples, length], not "
            f"{array.dtype.name}{list(array.shape)}"
        )
    tokens = array[array != IGNORED] if name == TARGET else array
    for token in (tokens.min(initial=0), tokens.max(initial=0)):
        _check_vocabulary(graph, int(token))


def _check_vocabulary(graph: CompiledGraph, token: int) -> None:
    size = graph.tensor(graph.output).shape[-1]
    if not 0 <= token < size:
        raise UsageError(
            f"there is a token {token}, but the vocabulary of {graph.name} has the tokens 0 to "
            f"{size - 1}: use its own tokenizer"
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


def predicts_tokens(graph: CompiledGraph) -> bool:
    """Whether a network that `reads_tokens` writes text, unlike a classifier of sequences."""
    return reads_tokens(graph) and bool(graph.tokenizer or graph.target.shape)


def holds_text(dtype: str, shape: tuple[int, ...]) -> bool:
    """Whether samples are the bytes of a text. No other data has one byte per sample."""
    return dtype == "uint8" and not shape
