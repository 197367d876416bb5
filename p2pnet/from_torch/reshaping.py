"""Converts operations that only rearrange values: reshaping, slicing and concatenation."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from p2pnet.from_torch.arguments import Arguments
from p2pnet.from_torch.builder import (
    Builder,
    Ref,
    Split,
    Weight,
    layout_at,
    misplaced_batch,
    unsupported,
)
from p2pnet.from_torch.recording import Call

_INDEX = "use x[:, number], x[:, from:to] or x[:, indices]"


def reshape(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts view, reshape, flatten, squeeze and unsqueeze, using the traced result's shape."""
    x = builder.ref(call, given["x"])
    layout = _layout_after(builder, call, x, tuple(call.value.shape))
    shape = builder.sample(call, layout)
    if shape == x.shape:
        return replace(x, at=layout.at, fold=layout.fold)
    return reshaped(builder, call, x, shape, layout)


def _layout_after(builder: Builder, call: Call, x: Ref, wanted: tuple[int, ...]) -> Ref:
    """Returns the layout (where the batch is) after a reshape to `wanted`."""
    if x.at is None:
        return x
    batch, before = builder.batch, math.prod(_visible_shape(x)[: x.at])
    place, passed = 0, 1
    while place < len(wanted) and passed < before:
        passed *= wanted[place]
        place += 1
    while place < len(wanted) and wanted[place] == 1 and batch > 1:
        place += 1  # skips dimensions that unsqueeze(0) added
    if passed == before and place < len(wanted) and wanted[place] % batch == 0:
        fold = wanted[place] != batch
        if not fold or (not place and not x.at):
            return layout_at(place, fold)
    raise misplaced_batch(call, "it mixes the samples of a batch")


def _visible_shape(x: Ref) -> tuple[int, ...]:
    """Returns the shape that the forward sees, with 1 for the batch."""
    rest = x.shape[x.fold :]
    assert x.at is not None
    return (*rest[: x.at], 1, *rest[x.at :])


def reshaped(
    builder: Builder, call: Call, x: Ref, shape: tuple[int, ...], layout: Ref, name: str = ""
) -> Ref:
    # 0 means that a dimension keeps its length, which matters for sequences of varying length.
    kept = [place < len(x.shape) and x.shape[place] == n for place, n in enumerate(shape)]
    lengths = [0 if keep else length for keep, length in zip(kept, shape, strict=True)]
    id = builder.free_id(call, name or call.name.rstrip("_0123456789"))
    return builder.add(id, "Reshape", {"shape": lengths or [1]}, [x], shape, like=layout)


def permute(builder: Builder, call: Call, given: Arguments) -> Ref:
    """Converts permute, whose dimensions may be separate arguments or a tuple."""
    dims = given.get("dim", given.rest)
    dims = dims[0] if len(dims) == 1 and not isinstance(dims[0], int) else dims
    return _permuted(builder, call, builder.ref(call, given["x"]), dims)


def _permuted(builder: Builder, call: Call, x: Ref, dims: Sequence[int]) -> Ref:
    """Reorders dimensions. If only the batch moves, no node is needed."""
    order = [dim % x.ndim for dim in dims]
    if x.is_plain and not order[0]:
        return builder.emit(call, "Permute", {"dims": order}, [x])
    at = None if x.at is None else order.index(x.at)
    node_dim = [builder.dim(call, x, dim) for dim in order if dim != x.at]
    first = [0, *([1] if x.fold else [])]
    layout = replace(x, at=at)
    if node_dim == sorted(node_dim):
        return layout
    return builder.emit(call, "Permute", {"dims": [*first, *node_dim]}, [x], layout)


def transpose(builder: Builder, call: Call, given: Arguments) -> Ref:
    """Converts transpose, swapaxes, mT, T and t."""
    x = builder.ref(call, given["x"])
    dim0, dim1 = (given["dim0"], given["dim1"]) if given.function == "transpose" else (-2, -1)
    if x.is_plain and dim0 % x.ndim and dim1 % x.ndim:
        return builder.emit(call, "Transpose", {"dim0": dim0, "dim1": dim1}, [x])
    order = list(range(x.ndim))
    order[dim0], order[dim1] = order[dim1], order[dim0]
    return _permuted(builder, call, x, order)


def cat(builder: Builder, call: Call, given: Arguments) -> Ref:
    tensors = [given["tensors"]] if isinstance(given["tensors"], Ref) else given["tensors"]
    # skips an empty KV cache
    tensors = [value for value in tensors if not isinstance(value, Tensor) or value.numel()]
    refs, dim = aligned(builder, call, tensors), given.get("dim", 0)
    if len(refs) == 1:
        return refs[0]
    return builder.emit(call, "Concat", {"dim": builder.dim(call, refs[0], dim)}, refs)


def stack(builder: Builder, call: Call, given: Arguments) -> Ref:
    """Converts stack, which is cat along a new dimension."""
    refs = aligned(builder, call, list(given["tensors"]))
    layout = refs[0]
    place = given.get("dim", 0) % (layout.ndim + 1)
    if layout.at is not None and place <= layout.at:
        if place < layout.at or layout.fold:
            raise unsupported(call, "it puts a dimension before the batch", "use dim=1 or later")
        layout = replace(layout, at=layout.at + 1)
    node_dim = 1 + layout.fold + place - (layout.at is not None and place > layout.at)
    separate = []
    for ref in refs:
        shape = (*ref.shape[: node_dim - 1], 1, *ref.shape[node_dim - 1 :])
        separate.append(reshaped(builder, call, ref, shape, layout, "unsqueeze"))
    return builder.emit(call, "Concat", {"dim": node_dim}, separate, layout)


def split(builder: Builder, call: Call, given: Arguments) -> Split:
    """Converts chunk, split and unbind along any dimension except the batch."""
    x, dim, drop = builder.ref(call, given["x"]), given.get("dim", 0), given.function == "unbind"
    sizes = [1 if drop else value.shape[dim] for value in call.value]
    if x.is_plain and dim % x.ndim == 0:
        raise unsupported(call, "it splits the batch", "split another dimension than 0")
    return Split(x, dim, tuple(sizes), drop)


def item(builder: Builder, call: Call) -> Any:
    """Converts access to one element of another call's result."""
    whole, place = builder.values[call.args[0]], call.args[1]
    if isinstance(whole, RecurrentResult):
        return _state(builder, call, whole, place)
    if isinstance(whole, Split):
        return _piece(builder, call, whole, place)
    if isinstance(whole, tuple | list):
        return whole[place]
    raise unsupported(call, "this part of its result is not supported", "use the first one")


@dataclass(frozen=True, slots=True)
class RecurrentResult:
    """The result of a recurrent layer: the output, and the hidden state or (hidden state, cell)."""

    output: Ref
    layers: int
    directions: int  # 2 if it is bidirectional
    has_cell: bool
    inner: bool = False


def _state(builder: Builder, call: Call, states: RecurrentResult, place: int) -> Any:
    """Converts access to one element of a recurrent layer's result."""
    if not states.inner and place == 0:
        return states.output
    if states.has_cell and not states.inner:
        return replace(states, inner=True)
    if states.has_cell and place:
        raise unsupported(call, "the cell's state stays in the layer", "use the output or h_n")
    # The last layer's hidden state equals its output for the last token that it processed.
    output, size = states.output, states.output.shape[1] // states.directions
    ends = []
    for direction in range(states.directions):
        x, start = output, 0 if direction else output.shape[0] - 1
        for dim, begin, length in ((1, start, 1), (2, direction * size, size)):
            if x.shape[dim - 1] != length:
                x = builder.narrow(call, x, dim, begin, length, "last")
        ends.append(x)
    if states.layers > 1:
        separate = [reshaped(builder, call, x, (size,), layout_at(0), "last") for x in ends]
        return [None] * (states.directions * (states.layers - 1)) + separate
    if len(ends) == 1:
        return replace(ends[0], at=1)
    shape = (states.directions, size)
    id = builder.free_id(call, "last")
    return builder.add(id, "Concat", {"dim": 1}, ends, shape, like=layout_at(1))


def _piece(builder: Builder, call: Call, parts: Split, index: int) -> Ref:
    """Adds the node for one piece of a split."""
    x, length = parts.source, parts.sizes[index]
    dim = builder.dim(call, x, parts.dim)
    place = dim % (1 + len(x.shape)) - 1
    found = builder.narrow(call, x, dim, sum(parts.sizes[:index]), length)
    if not parts.drop:
        return found
    at = None if x.at is None else x.at - (parts.dim % x.ndim < x.at)
    shape = (*x.shape[:place], *x.shape[place + 1 :])
    return reshaped(builder, call, found, shape, replace(x, at=at), "pick")


def getitem(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts indexing of a split's result, a parameter or a node's output."""
    value, index = given["x"], given.rest[0]
    if isinstance(value, tuple | list | torch.Size):
        return value[index]
    if isinstance(value, Weight) and _is_prefix_view(value.value, call.value):
        return Weight(value.name, call.value, value.call)
    x = builder.ref(call, value)
    parts = list(index) if isinstance(index, tuple) else [index]
    if (found := _per_sample_index(builder, call, x, parts)) is not None:
        return found
    for number, part in enumerate(parts):
        if part is Ellipsis:
            named = sum(entry is not None and entry is not Ellipsis for entry in parts)
            parts[number : number + 1] = [slice(None)] * (x.ndim - named)
            break
    return _sliced(builder, call, x, parts)


def _per_sample_index(builder: Builder, call: Call, x: Ref, index: list[Any]) -> Ref | None:
    """Converts transformers' idiom x[samples, indices], where `samples` is the batch in order."""
    if len(x.shape) != 1 or [isinstance(entry, Tensor) for entry in index] != [True, True]:
        return None
    samples, places = index
    if not x.is_plain or samples.flatten().tolist() != list(range(builder.batch)):
        return None
    at = call.value.ndim - samples.ndim + list(samples.shape).index(builder.batch)
    if places.ndim >= call.value.ndim and places.shape[at] != 1:
        return None
    if not torch.equal(places.flatten(), torch.arange(x.shape[0])):
        x = _index_select(builder, call, x, 1, places, x.shape[0])
    layout = layout_at(at)
    return reshaped(builder, call, x, builder.sample(call, layout), layout, "pick")


def _is_prefix_view(whole: Tensor, some: object) -> bool:
    """Whether `some` is a view of `whole` that omits only the ends of dimensions."""
    return (
        isinstance(some, Tensor)
        and some.ndim == whole.ndim
        and some.data_ptr() == whole.data_ptr()
        and some.stride() == whole.stride()
    )


def _sliced(builder: Builder, call: Call, x: Ref, index: list[Any]) -> Any:
    """Converts indexing like x[:, 3], x[..., 2:5] and x[:, None], which keeps the whole batch."""
    layout, place, at = x, 0, x.at
    for given in index:
        if given is None:
            at = None if at is None else at + (place <= x.at)  # type: ignore[operator]
            continue
        dim, place = place, place + 1
        if dim == x.at:
            if given != slice(None):
                raise unsupported(call, "this index is not supported", _INDEX)
            continue
        node_dim = builder.dim(call, x, dim)
        length = x.shape[node_dim - 1]
        if isinstance(given, Tensor) and not given.ndim and given.dtype != torch.bool:
            given = int(given)
        if isinstance(given, int):
            at = None if at is None else at - (dim < x.at)  # type: ignore[operator]
            given = slice(given % length, given % length + 1)
        if (
            isinstance(given, Tensor)
            and given.dtype == torch.int64
            and sum(isinstance(entry, Tensor) for entry in index) == 1
        ):
            layout = _index_select(builder, call, layout, node_dim, given, length)
            if given.ndim != 1 and at is not None and dim < at:
                raise unsupported(call, "this index is not supported", _INDEX)
        elif isinstance(given, slice):
            layout = _narrowed(builder, call, layout, node_dim, given.indices(length))
        else:
            raise unsupported(call, "this index is not supported", _INDEX)
    after = replace(layout, at=at)
    wanted = builder.sample(call, after)
    if wanted == layout.shape:
        return after
    return builder.step(call, "pick", "Reshape", {"shape": list(wanted) or [1]}, after, wanted)


def _narrowed(builder: Builder, call: Call, x: Ref, dim: int, indices: tuple[int, int, int]) -> Ref:
    (start, stop, step), place = indices, dim - 1
    length = x.shape[place]
    if (start, stop, step) == (0, length, 1):
        return x
    if step > 1 and start < step and length % step == 0 and stop > length - step + start:
        # A strided slice: reshape so that the stride becomes a dimension, then narrow that.
        separate = (*x.shape[:place], length // step, step, *x.shape[place + 1 :])
        rows = reshaped(builder, call, x, separate, x, "apart")
        rows = builder.narrow(call, rows, dim + 1, start, 1)
        wanted = (*x.shape[:place], length // step, *x.shape[place + 1 :])
        return reshaped(builder, call, rows, wanted, x, "pick")
    if step != 1 or stop <= start:
        raise unsupported(call, "this index is not supported", _INDEX)
    return builder.narrow(call, x, dim, start, stop - start)


def _index_select(
    builder: Builder, call: Call, x: Ref, dim: int, places: Tensor, length: int
) -> Ref:
    """Selects entries along a dimension by constant indices."""
    given = builder.constant(call, places.flatten() % length, layout_at(None))
    shape = (*x.shape[: dim - 1], places.numel(), *x.shape[dim:])
    config = {"function": "index_select", "dim": dim}
    id = builder.free_id(call, "chosen")
    return builder.add(id, "Function", config, [x, given], shape, like=x)


def expand(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts expand and repeat of dimensions of length 1, including the batch."""
    x, wanted = given["x"], tuple(call.value.shape)
    is_only_use = isinstance(x, Weight) and x.call.users == 1 and wanted[0] == builder.batch
    if is_only_use and x.value.shape == builder.full(x).shape == (1, *wanted[1:]):
        return builder.parameter(x, [], wanted[1:], 0, batched=True)
    x = builder.ref(call, x)
    before = [1] * (len(wanted) - x.ndim)
    layout = x
    if x.at is None:
        lengths_seen = [*before, *x.shape]
        if wanted[0] == builder.batch and lengths_seen[0] == 1:
            layout, lengths_seen = layout_at(0), lengths_seen[1:]
        if tuple(lengths_seen) != x.shape:
            x = reshaped(builder, call, x, tuple(lengths_seen), layout, "rows")
    elif before:
        raise unsupported(call, "it adds a dimension before the batch", "use x[:, None]")
    shape = builder.sample(call, layout)
    x = replace(x, at=layout.at)
    for place, (now, then) in enumerate(zip(x.shape, shape, strict=True)):
        if now != then:
            if now != 1:
                raise unsupported(call, "it repeats values", "use torch.cat")
            longer = (*x.shape[:place], then, *x.shape[place + 1 :])
            config = {"function": "expand", "values": [float(then)], "dim": place + 1}
            x = builder.step(call, "expand", "Function", config, x, longer)
    return x


def aligned(builder: Builder, call: Call, values: Sequence[Any]) -> list[Ref]:
    """Broadcasts operands to the same number of dimensions, with the batch first.

    Like torch, it aligns the trailing dimensions and treats missing ones as having length 1.
    """
    made = {
        place: builder.ref(call, value)
        for place, value in enumerate(values)
        if not isinstance(value, Tensor | float | int)
    }
    ends = {(ref.ndim - ref.at, ref.fold) for ref in made.values() if ref.at is not None}
    if len(ends) > 1:
        raise misplaced_batch(call, "it combines the batch with another dimension")
    dims = max(
        made[place].ndim if place in made else torch.as_tensor(value).ndim
        for place, value in enumerate(values)
    )
    refs = [
        made[place] if place in made else _constant(builder, call, value, dims, ends)
        for place, value in enumerate(values)
    ]
    found = []
    for ref in refs:
        lengths_seen = [1] * (dims - ref.ndim) + list(ref.shape[ref.fold :])
        layout = ref
        if ends:
            ((end, fold),) = ends
            at = dims - end
            layout = layout_at(at, fold)
            if ref.at is None:
                if lengths_seen[at] != 1:
                    raise unsupported(
                        call, "it gives samples of a batch different numbers", "use an input"
                    )
                del lengths_seen[at]
                if fold:
                    lengths_seen.insert(0, 1)
            elif fold:
                lengths_seen.insert(0, ref.shape[0])
        if tuple(lengths_seen) != ref.shape:
            ref = reshaped(builder, call, ref, tuple(lengths_seen), layout, "rows")
        found.append(replace(ref, at=layout.at, fold=layout.fold))
    return found


def _constant(
    builder: Builder, call: Call, given: Any, dims: int, ends: Collection[tuple[int, bool]]
) -> Ref:
    """Adds a constant operand. `ends` has the other operands' batch position, from the end."""
    value = torch.as_tensor(given)
    value = value.reshape([1] * (dims - value.ndim) + list(value.shape))
    for end, fold in ends:
        axis = dims - end
        rows = value.movedim(axis, 0)
        if len(rows) > 1 and len(rows) % builder.batch == 0:
            rows = rows.reshape(builder.batch, -1, *rows.shape[1:])
            if bool((rows != rows[0]).any()):
                rows = value[None]
            rows = rows[0]  # identical for every sample
        if len(rows) > 1 and not fold:
            raise unsupported(
                call, "it gives samples of a batch different numbers", "make them an input"
            )
        return builder.constant(call, rows if fold else rows[0], layout_at(axis, fold))
    return builder.constant(call, value, layout_at(None))


def flatten(builder: Builder, call: Call, given: Arguments) -> Any:
    """Converts flatten, even if it includes the batch dimension."""
    x = given["x"] = builder.ref(call, given["x"])
    config = given.settings("start_dim", "end_dim")
    if x.is_plain and config.get("start_dim", 0) % x.ndim:
        return builder.emit(call, "Flatten", config, [x])
    return reshape(builder, call, given)
