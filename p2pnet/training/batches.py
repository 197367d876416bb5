"""Validates and converts batches for a network's graph. Sans-I/O."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pnet.data.batching import StepBatch, batching_of
from p2pnet.data.fitting import check_has_input
from p2pnet.data.labels import normalize_name, quoted
from p2pnet.errors import UsageError
from p2pnet.graph.attestations import output_name
from p2pnet.graph.compiled import CompiledGraph, Subgraph
from p2pnet.graph.settings import TARGET
from p2pnet.hops.tensors import LOSSY, Array, short_digest, through

PARTS_MAX = 256  # subgraphs in one step


@dataclass(frozen=True, slots=True)
class SubgraphBatches:
    """The batch of a step that trains single subgraphs.

    For each subgraph it has the inputs, then the gradients of the outputs, samples first.
    """

    batches: Mapping[str, Sequence[Array]]
    tokens, slow_s = 0, 0.0  # see `StepBatch`

    @property
    def size_bytes(self) -> int:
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
        raise UsageError(f"there are no numbers in the columns {quoted(texts)}: leave them out")
    return np.column_stack(found), columns


async def async_batches(
    batches: Iterable[tuple[Any, Any]] | AsyncIterable[tuple[Any, Any]],
) -> AsyncGenerator[tuple[Any, Any], None]:
    """Yields batches from a sync or async iterable. Raises UsageError if one is not a pair."""
    if isinstance(batches, AsyncIterable):
        async for batch in batches:
            yield as_pair(batch)
    else:
        for batch in batches:
            yield as_pair(batch)


def as_pair(batch: Any) -> tuple[Any, Any]:
    """Returns a batch's samples and targets. Raises UsageError if it is not a pair."""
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


def validate_batch(graph: CompiledGraph, x: Any, y: Any) -> StepBatch:
    """Converts and validates a batch; `x` is as for `inputs_by_name`. Raises UsageError."""
    return batching_of(graph).step_batch({**inputs_by_name(graph, x), TARGET: as_array(y)})


def part_named(graph: CompiledGraph, name: str) -> Subgraph:
    """Returns a subgraph; raises UsageError if there is none of that name."""
    if name not in graph.parts:
        raise UsageError(f"network {graph.name} has no part {name!r}")
    return graph.parts[name]


def validate_parts(graph: CompiledGraph, batches: Mapping[str, Sequence[Array]]) -> SubgraphBatches:
    """Validates the batches of single subgraphs, whose sizes may differ. Raises UsageError."""
    found = {}
    for name, arrays in batches.items():
        found[name] = fitted_all(graph, part_named(graph, name).taken(backward=True), arrays)
    if not 1 <= len(found) <= PARTS_MAX:
        raise UsageError(f"a step trains 1 to {PARTS_MAX} parts, not {len(found)}")
    return SubgraphBatches(found)


def digests(graph: CompiledGraph, content: StepBatch) -> dict[str, bytes]:
    """Returns a batch's digests by name, in the form in which hosts attest their inputs."""
    found = {}
    for index, micro_batch in enumerate(content.micro_batches):
        for name, array in micro_batch.items():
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
