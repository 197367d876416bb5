"""Validates and converts batches for a network's graph. Sans-I/O."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import numpy as np

from p2pnet.data.fitting import check_has_input, fitted
from p2pnet.data.labels import listed, normalize_name
from p2pnet.data.packing import pack, trained_tokens
from p2pnet.errors import UsageError
from p2pnet.graph.attestations import PACKS_MAX, output_name
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.default_split import has_fillers, is_splittable
from p2pnet.graph.draft import OFF, TARGET
from p2pnet.hops.tensors import LOSSY, Array, short_digest, through

PARTS_MAX = 256  # subgraphs in one step


@dataclass(frozen=True, slots=True)
class StepBatch:
    """The batch of one step: arrays, samples first."""

    inputs: dict[str, Array]
    target: Array

    @property
    def size_bytes(self) -> int:
        """The size of all arrays."""
        return sum(array.nbytes for array in (*self.inputs.values(), self.target))

    @property
    def samples(self) -> int:
        """What the micro-batches' shares of the loss are counted in."""
        return len(self.target)

    @property
    def answers(self) -> int:
        """The number of predictions that the loss averages over."""
        return len(self.target) if self.target.dtype.kind == "f" else self.target.size

    def split(self, micro_batches: int) -> list[StepBatch]:
        """Splits it without copying: N // M samples each, and one more in the first N % M."""
        return self._parts(lambda array: np.array_split(array, micro_batches))

    def _parts(self, cut: Callable[[Array], list[Array]]) -> list[StepBatch]:
        inputs = {name: cut(array) for name, array in self.inputs.items()}
        return [
            StepBatch({name: parts[index] for name, parts in inputs.items()}, target)
            for index, target in enumerate(cut(self.target))
        ]


@dataclass(frozen=True, slots=True)
class UnsplitBatch(StepBatch):
    """A batch with ignored labels, for a network whose `micro_batches` equal the default.

    Hosts weight micro-batches by samples, but the loss is a mean over the counted labels. So the
    first micro-batch is the whole batch, and the others are fillers without a gradient.
    """

    def split(self, micro_batches: int) -> list[StepBatch]:
        """Returns the batch and its fillers: one sample each, with all labels ignored."""
        inputs = {name: array[:1] for name, array in self.inputs.items()}
        filler = StepBatch(inputs, np.full_like(self.target[:1], IGNORED))
        return [StepBatch(self.inputs, self.target), *[filler] * (micro_batches - 1)]


@dataclass(frozen=True, slots=True)
class PackedBatch(StepBatch):
    """The batch of a packed network: all its packs in a row, as arrays of shape [1, tokens]."""

    starts: tuple[int, ...]  # of the packs

    @property
    def samples(self) -> int:
        """The number of trained tokens."""
        return trained_tokens(self.target)

    @property
    def answers(self) -> int:
        """The number of trained tokens."""
        return self.samples

    def split(self, micro_batches: int) -> list[StepBatch]:
        """Returns the packs, however many there are."""
        return self._parts(lambda array: np.split(array, self.starts[1:], axis=1))


@dataclass(frozen=True, slots=True)
class PartsBatch:
    """The batch of a step that trains single subgraphs.

    For each subgraph it has the inputs, then the gradients of the outputs, samples first.
    """

    batches: Mapping[str, Sequence[Array]]

    @property
    def size_bytes(self) -> int:
        """The size of all arrays."""
        return sum(array.nbytes for arrays in self.batches.values() for array in arrays)


def as_array(value: Any) -> Array:
    """Converts a torch.Tensor, or anything that numpy accepts, to an array."""
    if hasattr(value, "detach"):  # without importing torch
        value = value.detach().cpu().numpy()
    return np.asarray(value)


def table_of(x: Any) -> tuple[Array, tuple[str, ...]]:
    """Converts `x` to an array, with its column names if it is a pandas or polars DataFrame.

    Raises:
        UsageError: some columns are not numeric.
    """
    array, names = as_array(x), [*getattr(x, "columns", ())]
    if not names or not all(isinstance(name, str) for name in names):
        return array, ()
    columns = tuple(map(normalize_name, names))
    if array.dtype.kind != "O":
        return array, columns
    found, texts = [], []
    for at, name in enumerate(columns):  # numbers and booleans, or text
        try:
            found.append(array[:, at].astype(np.float64))
        except (TypeError, ValueError):
            texts.append(name)
    if texts:
        raise UsageError(f"there are no numbers in the columns {listed(texts)}: leave them out")
    return np.column_stack(found), columns


async def async_batches(
    batches: Iterable[tuple[Any, Any]] | AsyncIterable[tuple[Any, Any]],
) -> AsyncGenerator[tuple[Any, Any], None]:
    """Yields batches from a sync or async iterable. Raises UsageError if one is not a pair."""
    if isinstance(batches, AsyncIterable):
        async for batch in batches:
            yield _pair(batch)
    else:
        for batch in batches:
            yield _pair(batch)


def _pair(batch: Any) -> tuple[Any, Any]:
    if not isinstance(batch, tuple | list) or len(batch) != 2:
        parts = f" of {len(batch)}" if isinstance(batch, tuple | list) else ""
        raise UsageError(
            f"a batch is a pair (x, y), not a {type(batch).__name__}{parts}: with several inputs, "
            "x is a dict by name"
        )
    return batch[0], batch[1]


def joined(how: Callable[[list[Array]], Array], xs: Sequence[Any]) -> Any:
    """Combines samples with `how`; input by input if they are dicts by name, or tuples."""
    if isinstance(xs[0], Mapping):
        return {name: how([as_array(x[name]) for x in xs]) for name in xs[0]}
    if isinstance(xs[0], tuple):
        return tuple(how([as_array(values) for values in parts]) for parts in zip(*xs, strict=True))
    return how([as_array(x) for x in xs])


def inputs_by_name(graph: CompiledGraph, x: Any) -> dict[str, Array]:
    """The network's inputs by name.

    `x` is an array if there is one input; otherwise a dict by name, or a tuple in alphabetical
    order of the names.

    Raises:
        UsageError: an input is missing or unknown.
    """
    names = list(graph.inputs)
    if isinstance(x, Mapping):
        given = {str(name): as_array(value) for name, value in x.items()}
    else:
        # torch's DataLoader makes lists of tuples.
        values = x if isinstance(x, tuple) or (isinstance(x, list) and len(names) > 1) else (x,)
        if len(values) != len(names):
            raise UsageError(
                f"network {graph.name} has the inputs {', '.join(names)}: pass a dict with an "
                f"array for each, or a tuple in this order, instead of {len(values)} array(s)"
            )
        given = {name: as_array(value) for name, value in zip(names, values, strict=True)}
    for name in given:
        check_has_input(graph, name)
    for name in names:
        if name not in given:
            raise UsageError(f"network {graph.name} also needs the input {name!r}")
    return given


def smallest_batch(graph: CompiledGraph, batch_size: int) -> int:
    """Returns the fewest samples in the last batch of an epoch, if the first has `batch_size`."""
    if graph.max_length or (batch_size < graph.micro_batches and _may_repeat(graph)):
        return 1
    return graph.micro_batches


def _may_repeat(graph: CompiledGraph) -> bool:
    """Whether repeating a batch's samples leaves its gradient as it is, and fits in memory."""
    return is_splittable(graph) and 2 * graph.micro_batches <= graph.batch_max


def validate_batch(graph: CompiledGraph, x: Any, y: Any) -> StepBatch:
    """Converts and validates a batch; `x` is as for `inputs_by_name`. Raises UsageError."""
    if graph.max_length:
        (tokens,) = inputs_by_name(graph, x).values()
        return _packed_batch(graph, tokens, as_array(y))
    inputs = {name: fitted(graph, name, array) for name, array in inputs_by_name(graph, x).items()}
    target = fitted(graph, TARGET, as_array(y))
    sizes = sorted({len(target), *(len(array) for array in inputs.values())})
    if len(sizes) != 1 or not sizes[0]:
        raise UsageError(f"a batch needs equally many inputs and targets, at least 1, not {sizes}")
    samples, parts = sizes[0], graph.micro_batches
    if samples > graph.batch_max:
        raise UsageError(
            f"a batch of {graph.name} has at most {graph.batch_max} samples, for which hosts "
            f"reserve memory, but this one has {samples}"
        )
    if has_fillers(graph):
        counted = (target != IGNORED).reshape(samples, -1).sum(axis=1)
        if counted.min() != counted.max():
            return UnsplitBatch(inputs, target)
    if samples >= parts:
        return StepBatch(inputs, target)
    if not _may_repeat(graph):
        raise UsageError(
            f"a batch of {samples} samples cannot be split into the {parts} micro-batches of "
            f"{graph.name}: use larger batches, leave out a smaller last one, or submit the "
            "network with fewer micro_batches"
        )
    # Repeating all samples equally often changes neither the mean loss nor its gradient.
    rows = np.tile(np.arange(samples), -(-parts // samples))
    return StepBatch({name: array[rows] for name, array in inputs.items()}, target[rows])


def _packed_batch(graph: CompiledGraph, x: Array, y: Array) -> PackedBatch:
    if x.ndim != 2 or x.shape != y.shape or not x.size or {x.dtype.kind, y.dtype.kind} - {*"iu"}:
        raise UsageError(
            f"a batch of {graph.name} has tokens and their targets, both int64[samples, tokens], "
            f"not {x.dtype.name}{list(x.shape)} and {y.dtype.name}{list(y.shape)}"
        )
    if not trained_tokens(y):
        raise UsageError(f"a batch has no token to train on, as all its targets are {IGNORED}")
    packs = pack(graph, x, y)
    if graph.checked != OFF and len(packs) > PACKS_MAX:
        raise UsageError(
            f"a verified step has at most {PACKS_MAX} packs, but this batch of {len(y)} samples "
            f"needs {len(packs)}: use a smaller batch size"
        )
    arrays = {name: np.hstack([each[name] for each in packs]) for name in packs[0]}
    starts = accumulate((each[TARGET].size for each in packs[:-1]), initial=0)
    target = arrays.pop(TARGET)
    return PackedBatch(arrays, target, tuple(starts))


def validate_parts(graph: CompiledGraph, batches: Mapping[str, Sequence[Array]]) -> PartsBatch:
    """Validates the batches of single subgraphs, whose sizes may differ. Raises UsageError."""
    found = {}
    for name, arrays in batches.items():
        part = graph.parts.get(name)
        if part is None:
            raise UsageError(f"network {graph.name} has no part {name!r}")
        found[name] = fitted_all(graph, part.taken(backward=True), arrays)
    if not 1 <= len(found) <= PARTS_MAX:
        raise UsageError(f"a step trains 1 to {PARTS_MAX} parts, not {len(found)}")
    return PartsBatch(found)


def digests(graph: CompiledGraph, content: StepBatch) -> dict[str, bytes]:
    """Returns a batch's digests by name, in the form in which hosts attest their inputs."""
    found = {}
    for index, part in enumerate(content.split(graph.micro_batches)):
        for name, array in (*part.inputs.items(), (TARGET, part.target)):
            codec = graph.codec_of(name)
            lossy = codec in LOSSY and array.dtype.kind == "f"
            sent = through(array, codec) if lossy else np.ascontiguousarray(array)
            found[output_name(index, name)] = short_digest(sent)
    return found


def fitted_all(graph: CompiledGraph, refs: Sequence[str], tensors: Sequence[Array]) -> list[Array]:
    """Validates a batch of the outputs `refs`, or of their gradients. Returns contiguous arrays.

    Raises:
        UsageError: with the expected form.
    """
    if len(tensors) != len(refs):
        raise UsageError(f"expected {len(refs)} tensors ({', '.join(refs)}), not {len(tensors)}")
    for ref, tensor in zip(refs, tensors, strict=True):
        spec = graph.tensor(ref)
        if not tensor.ndim or tensor.dtype.name != spec.dtype or tensor.shape[1:] != spec.shape:
            raise UsageError(
                f"{ref} must be {spec.dtype}{list(spec.shape)} per sample, "
                f"not {tensor.dtype.name}{list(tensor.shape[1:])}"
            )
    sizes = sorted({len(tensor) for tensor in tensors})
    if len(sizes) != 1 or not 1 <= sizes[0] <= graph.batch_max:
        raise UsageError(
            f"a batch of {graph.name} has 1 to {graph.batch_max} samples, equally many in each "
            f"tensor, but these have {sizes}"
        )
    return [np.ascontiguousarray(tensor) for tensor in tensors]
