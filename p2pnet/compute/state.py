"""VNode states and held gradients as safetensors; gradients of network inputs.

A state has:

    param.<name>           a parameter
    buffer.<name>          a buffer
    opt.<param>.<key>      optimizer state: exp_avg, exp_avg_sq, step, momentum_buffer
    metadata {"step": "<n>"}   the state after step n

There is only one metadata key, so that equal states have equal bytes: safetensors sorts tensors
(by dtype, then name), but keeps metadata in a hash map, whose order differs from run to run.

Importing this module does not import torch: exporting and checking weights needs only numpy.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from typing import IO, TYPE_CHECKING, Any, TypeVar

import numpy as np
import safetensors.numpy
from safetensors import SafetensorError

from p2pnet.base.safetensors_header import (
    NUMPY_DTYPES,
    Header,
    encode_header,
    parse_header,
    read_header,
)
from p2pnet.compute.quantization import plain
from p2pnet.errors import MalformedError, NewerError
from p2pnet.graph.compiled import INPUT_GRADIENTS_KEPT, PART_GRADIENTS_KEPT
from p2pnet.graph.data_parallel import Span, covers, fold
from p2pnet.graph.stages import Stage
from p2pnet.hops.tensors import Array, raw_bytes

if TYPE_CHECKING:
    from mmap import mmap

    from torch import Tensor


PARAM = "param."
BUFFER = "buffer."
OPTIMIZER = "opt."

_DIMENSIONS_MAX = 64
STATE_HEADER_BYTES_MAX = 1 << 20
_STEP_MAX = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Expected:
    """The dtype and shape of a tensor in a state."""

    dtype: str  # numpy's name: "float32"
    shape: tuple[int, ...]

    def __str__(self) -> str:
        return f"{self.dtype}[{shape_text(self.shape)}]"


def encode_state(tensors: Mapping[str, Array], step: int) -> bytes:
    """Encodes the state after `step` as safetensors; equal states have equal bytes.

    The bytes are those of the safetensors library, which would hold them twice. So it only
    decides the order and the names of the dtypes, from empty tensors.
    """
    plain = {name: _contiguous(tensors[name]) for name in sorted(tensors)}
    empty = {name: np.empty(0, array.dtype) for name, array in plain.items()}
    header = parse_header(safetensors.numpy.save(empty, {"step": str(step)}))
    listed, body = [], []
    for name, entry in header.tensors.items():
        array = plain[name]
        listed.append((name, entry.dtype, array.shape, array.itemsize))
        body.append(array.astype(array.dtype.newbyteorder("<"), copy=False).reshape(-1).data)
    return b"".join([encode_header(listed, header.metadata), *body])


def decode_state(data: bytes) -> tuple[dict[str, Array], int]:
    """Decodes a state; returns its tensors, writable, and its step.

    Raises:
        MalformedError: not safetensors, or without a step.
    """
    _, step = _header_of(data)
    try:
        loaded = safetensors.numpy.load(data)
    except (SafetensorError, ValueError, TypeError, KeyError) as error:
        raise MalformedError(f"a state is not valid safetensors: {error}") from None
    # copies: safetensors returns views of read-only bytes, which torch does not support
    return {name: np.array(loaded[name]) for name in sorted(loaded)}, step


def view_state(data: bytes | mmap) -> tuple[dict[str, Array], int]:
    """Like `decode_state`, but returns read-only views of `data`.

    The safetensors library would copy each tensor, and an embedding may take gigabytes.
    """
    places, step = layout_of(data, len(data))
    found, whole = {}, memoryview(data).toreadonly()
    with _as_malformed():  # numpy limits the dimensions
        for name, (offset, dtype, shape) in places.items():
            array = np.frombuffer(whole, dtype, math.prod(shape), offset).reshape(shape)
            found[name] = array if array.flags.aligned else array.copy()
    return found, step


def layout_of(
    start: bytes | mmap, size_bytes: int
) -> tuple[dict[str, tuple[int, np.dtype[Any], tuple[int, ...]]], int]:
    """Each tensor's offset, dtype and shape, and the step; raises MalformedError.

    Args:
        start: of a state of `size_bytes`, with at least its header.
    """
    header, step = _header_of(start)
    in_order = sorted(header.tensors.items(), key=lambda item: (item[1].offset, item[1].size_bytes))
    found, at = {}, header.body_offset
    with _as_malformed():
        for name, (label, shape, offset, tensor_bytes) in in_order:
            dtype = np.dtype(NUMPY_DTYPES[label])
            is_shape = len(shape) <= _DIMENSIONS_MAX and min(shape, default=0) >= 0
            if not (
                is_shape and offset == at and tensor_bytes == math.prod(shape) * dtype.itemsize
            ):
                raise ValueError(f"{name[:80]!r} has a wrong offset or shape")
            found[name], at = (offset, dtype, shape), offset + tensor_bytes
        if at != size_bytes:
            raise ValueError("its size is not that of its tensors")
    return dict(sorted(found.items())), step


@contextmanager
def _as_malformed() -> Iterator[None]:
    try:
        yield
    except (ValueError, TypeError, KeyError, OverflowError) as error:
        raise MalformedError(f"a state is not valid safetensors: {error}") from None


class StateFile:
    """Reads single tensors from an open file, whose content `view_state` would accept."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._entries = file, read_header(file).tensors

    def tensor(self, name: str) -> Array:
        """Reads a tensor. The result is read-only."""
        entry = self._entries[name]
        self._file.seek(entry.offset)
        data = self._file.read(entry.size_bytes)
        return np.frombuffer(data, NUMPY_DTYPES[entry.dtype]).reshape(entry.shape)


def check_state(tensors: Mapping[str, Array], expected: Mapping[str, Expected]) -> None:
    """Checks that names, dtypes and shapes are exactly the expected ones.

    Raises:
        MalformedError: names the tensor that is missing, unknown or different.
    """
    for name in sorted(expected):
        if name not in tensors:
            raise MalformedError(f"a state lacks the tensor {name}")
        found = Expected(_name_of(tensors[name].dtype), tensors[name].shape)
        if found != expected[name]:
            raise MalformedError(f"a state's {name} is {found}, not {expected[name]}")
    for name in sorted(tensors):
        if name not in expected:
            raise MalformedError(f"a state has an unknown tensor {name[:80]!r}")


def without_optimizer(tensors: Mapping[str, Array]) -> dict[str, Array]:
    """The parameters and buffers of a state."""
    return {name: array for name, array in tensors.items() if not name.startswith(OPTIMIZER)}


def weights_of(vnode: str, tensors: Mapping[str, Array]) -> dict[str, Array]:
    """Returns the parameters and buffers of a VNode's state by their export names, `VNODE.NAME`."""
    tensors = plain(tensors)
    return {
        f"{vnode}.{name.removeprefix(kind)}": tensors[name]
        for kind in (PARAM, BUFFER)
        for name in sorted(tensors)
        if name.startswith(kind)
    }


def encode_export(tensors: Mapping[str, Array]) -> bytes:
    """A safetensors file of weights by their export names, without metadata."""
    encoded: bytes = safetensors.numpy.save({n: _contiguous(tensors[n]) for n in sorted(tensors)})
    return encoded


def model_digest(tensors: Mapping[str, Array]) -> str:
    """Returns the digest of a network's weights, in lower-case hex.

    It is SHA-256 over, for every parameter and buffer in order of name (by code point): `name \\0
    dtype \\0 shape \\0` in UTF-8, then the tensor's row-major little-endian bytes. The name is
    `VNODE.PARAM`. The dtype is written as numpy and torch name it, "float32". The shape is written
    with commas, "64,128", and as "" for a scalar.
    """
    digest = hashlib.sha256()
    hash_weights(digest, tensors)
    return digest.hexdigest()


def hash_weights(digest: hashlib._Hash, tensors: Mapping[str, Array]) -> None:
    """Adds tensors to a running `model_digest`. Their names must sort after the earlier ones."""
    for name in sorted(tensors):
        array = tensors[name]
        digest.update(digest_header(name, array.dtype.name, array.shape))
        digest.update(raw_bytes(array))


def digest_header(name: str, dtype: str, shape: Iterable[int]) -> bytes:
    """What precedes a tensor's bytes in a `model_digest`."""
    return f"{name}\0{dtype}\0{shape_text(shape)}\0".encode()


def shape_text(shape: Iterable[int]) -> str:
    """A shape as `model_digest` writes it: "64,128"."""
    return ",".join(map(str, shape))


@cache
def _name_of(dtype: np.dtype[Any]) -> str:
    return dtype.name  # numpy computes it each time, which takes longer than the rest of a check


def _contiguous(array: Array) -> Array:
    # np.ascontiguousarray would turn a scalar into a vector; safetensors needs arrays, not
    # numpy's scalars.
    array = np.asarray(array)
    return array if array.flags.c_contiguous else array.copy(order="C")


def _header_of(data: bytes | mmap) -> tuple[Header, int]:
    """Reads the list of tensors, and the step, which `safetensors.numpy.load` does not return."""
    with _as_malformed():
        header = parse_header(data, STATE_HEADER_BYTES_MAX)
    if header.metadata.keys() - {"step"}:  # later formats add a key here
        raise NewerError("a state")
    text = header.metadata.get("step", "")
    is_number = isinstance(text, str) and text.isascii() and text.isdigit() and len(text) < 20
    if is_number and int(text) <= _STEP_MAX:
        return header, int(text)
    raise MalformedError("a state has no valid step in its metadata")


# Gradient accumulation, in a compute worker


@dataclass(slots=True)
class ShardSum:
    """Gradient accumulation for one data-parallel shard: sums micro-batches in a fixed order.

    With several entries (tied weights), the gradients of one micro-batch are summed first, from the
    last entry in the graph to the first, as in torch's autograd.
    """

    entries: int
    next: int  # the next micro-batch to add
    total: list[Tensor] = field(default_factory=list)
    own: list[bool] = field(default_factory=list)  # which tensors of `total` may be overwritten
    waiting: dict[int, dict[int, list[Tensor]]] = field(default_factory=dict)
    spare: set[tuple[int, int]] = field(default_factory=set)  # what in `waiting` may be overwritten

    def add(
        self, micro_batch: int, entry: int, gradients: list[Tensor], others: Sequence[Tensor]
    ) -> None:
        if not self.own and micro_batch == self.next:
            self.own = _unshared(gradients, others)
        self.waiting.setdefault(micro_batch, {})[entry] = gradients
        if self.entries > 1 and all(_unshared(gradients, others)):
            self.spare.add((micro_batch, entry))
        while len(parts := self.waiting.get(self.next, {})) == self.entries:
            del self.waiting[self.next]
            for place, entry in enumerate(sorted(parts, reverse=True)):
                part = parts[entry]
                if place == 0:
                    whole = part
                elif (self.next, entry) in self.spare:  # a tied embedding's gradient is large
                    whole = [other.add_(one) for one, other in zip(whole, part, strict=True)]
                else:
                    whole = [one + other for one, other in zip(whole, part, strict=True)]
            self.next += 1
            self._add(whole)

    def plus(self, other: ShardSum) -> ShardSum:
        """Adds the sum of later shards to this one."""
        self._add(other.total)
        return self

    def _add(self, gradients: list[Tensor]) -> None:
        if not self.total:
            self.total = gradients
            return
        # In place if allowed: allocating memory takes longer than the sum.
        for place, (one, other) in enumerate(zip(self.total, gradients, strict=True)):
            self.total[place] = one.add_(other) if self.own[place] else one + other
        self.own = [True] * len(self.own)


@dataclass(slots=True)
class HeldGradients:
    """The accumulated parameter gradients of one VNode in one step, held until the step is applied.

    The defaults are for a step in which the VNode is idle or trained as part of a subgraph. Then
    all gradients are summed as they arrive.
    """

    entries: int = 0
    micro_batches: int = 0
    shards: int = 1
    apart: bool = False  # keep each shard's sum separate, to be quantized
    sums: dict[Span, ShardSum] = field(default_factory=dict)  # of complete shards
    bound: float = 0.0  # an upper bound of the values in `sums`, up to rounding
    squares: list[float] = field(
        default_factory=list
    )  # of a GPU's `total`; see `check_held_on_gpu`
    buffers: dict[str, Tensor] = field(default_factory=dict)
    shared: dict[int, None] = field(default_factory=dict)  # shards already passed to the all-reduce
    taken: bool = False  # the all-reduce has delivered the total
    _open: dict[int, ShardSum] = field(default_factory=dict)  # incomplete shards

    @property
    def complete(self) -> bool:
        """Whether all micro-batches are summed."""
        return not self.micro_batches or (0, self.shards) in self.sums

    @property
    def total(self) -> list[Tensor]:
        """The sum; empty if there is none."""
        whole = self.sums.get((0, self.shards))
        return [] if whole is None else whole.total

    def add(
        self, micro_batch: int, entry: int, gradients: list[Tensor], others: Sequence[Tensor]
    ) -> None:
        """Adds a micro-batch's gradients.

        A gradient may share memory with one of `others`; then it is not overwritten.
        """
        if not self.micro_batches:
            part = self.sums.setdefault((0, 1), ShardSum(1, 0))
            part.add(part.next, entry, gradients, others)
            return
        in_shard = self.micro_batches // self.shards
        shard = micro_batch // in_shard
        if shard in self.shared or covers(self.sums, (shard, shard + 1)):
            return  # recomputed only for other hosts
        part = self._open.setdefault(shard, ShardSum(self.entries, shard * in_shard))
        part.add(micro_batch, entry, gradients, others)
        if part.next == (shard + 1) * in_shard:
            self.sums[shard, shard + 1] = self._open.pop(shard)
            if not self.apart:
                fold(self.sums, self.shards, ShardSum.plus)

    def restart(self, shards: Iterable[int]) -> None:
        """Drops the incomplete sums of these shards."""
        for shard in shards:
            self._open.pop(shard, None)

    def share(self, here: Collection[int]) -> dict[Span, Array]:
        """Removes the sums and returns them flattened, once all shards in `here` are complete."""
        done = {shard for first, end in self.sums for shard in range(first, end)}
        open = any(shard not in done and shard not in self.shared for shard in here)
        if self.taken or not done or open:
            return {}
        self.shared |= dict.fromkeys(sorted(done))
        rows = {span: flat(part.total) for span, part in self.sums.items()}
        self.sums.clear()
        return rows

    def hold(self, row: Array, like: Sequence[Tensor]) -> None:
        """Sets the all-reduced total. `like` are tensors with the gradients' shapes."""
        whole, at, total = to_tensor(row), 0, []
        for tensor in like:
            total.append(whole[at : at + tensor.numel()].view(tensor.shape))
            at += tensor.numel()
        self.squares = []
        self.sums, self.taken = {(0, self.shards): ShardSum(1, 0, total)}, True


def flat(tensors: Sequence[Tensor]) -> Array:
    """Flattens and concatenates tensors. A single tensor is not copied."""
    import torch

    rows = [tensor.reshape(-1) for tensor in on_host(tensors)]
    return to_array(rows[0] if len(rows) == 1 else torch.cat(rows))


def _unshared(gradients: Sequence[Tensor], others: Sequence[Tensor]) -> list[bool]:
    """Whether each gradient's memory is neither that of `others` nor of an earlier gradient."""
    taken, found = {_memory(tensor) for tensor in others}, []
    for gradient in gradients:
        found.append(_memory(gradient) not in taken)
        taken.add(_memory(gradient))
    return found


def _memory(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def to_tensor(array: Array | Tensor) -> Tensor:
    """Converts an array; shares its memory if it is writable."""
    import torch

    if not isinstance(array, np.ndarray):
        return array
    # torch has no read-only tensors.
    return torch.from_numpy(array if array.flags.writeable else array.copy())


def to_array(tensor: Tensor | Array) -> Array:
    """Converts a tensor; shares its memory, unless it is on a GPU."""
    return tensor if isinstance(tensor, np.ndarray) else tensor.detach().cpu().numpy()


def on_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Tensors in the host's memory. A GPU's float32 tensors take one copy together."""
    import torch

    away = {id(each): each for each in tensors if not each.is_cpu and each.dtype == torch.float32}
    if len(away) > 1:
        whole = torch.cat([each.flatten() for each in away.values()]).cpu()
        parts = torch.split(whole, [each.numel() for each in away.values()])
        away = {key: part.view(away[key].shape) for key, part in zip(away, parts, strict=True)}
    else:
        away = {key: each.cpu() for key, each in away.items()}
    return [away.get(id(each), each).cpu() for each in tensors]


# Input gradients for callers outside the network. With `experts: train`, each step returns the
# gradients of the network's inputs, or of the inputs of the subgraphs that it trained.

T = TypeVar("T")
Place = tuple[str, int]  # the node that takes an input, and the slot


class InputGradients:
    """The input gradients of the last steps, from the stages of this host."""

    def __init__(self) -> None:
        self._wanted: dict[str, list[Place]] = {}  # by source
        self._kept: dict[int, dict[Place, Array]] = {}  # by step
        self._of_parts: dict[int, Mapping[str, Sequence[Array]]] = {}  # by step and subgraph

    def set_stages(self, stages: Sequence[Stage]) -> None:
        """Sets the stages that this host computes."""
        self._wanted = {}
        for stage in stages:
            for edge in stage.gradients_out:
                self._wanted.setdefault(edge.source, []).append((edge.node, edge.slot))

    def put(self, step: int, place: Place, gradient: Array) -> None:
        """Stores the gradient of one consumer's input. Only the newest steps are kept."""
        self._kept.setdefault(step, {})[place] = gradient
        _trim(self._kept, step - INPUT_GRADIENTS_KEPT)

    def put_parts(self, step: int, gradients: Mapping[str, Sequence[Array]]) -> None:
        """Stores the gradients of each trained subgraph's float inputs."""
        self._of_parts[step] = gradients
        _trim(self._of_parts, step - PART_GRADIENTS_KEPT)

    def of(self, step: int, name: str, part: str = "") -> Sequence[Array] | None:
        """Returns the gradients of a subgraph's float inputs, or of a network input, if complete.

        A network input's gradient is summed over its local consumers from the last to the first, as
        in torch's autograd.
        """
        if part:
            return self._of_parts.get(step, {}).get(part)
        kept = self._kept.get(step, {})
        places = self._wanted.get(name, [])
        if not places or any(place not in kept for place in places):
            return None
        total = kept[places[-1]]
        for place in reversed(places[:-1]):
            total = total + kept[place]
        return [total]


def _trim(kept: dict[int, T], last: int) -> None:
    """Drops steps up to `last`."""
    for old in [old for old in kept if old <= last]:
        del kept[old]
