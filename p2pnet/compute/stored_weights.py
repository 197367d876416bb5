"""A state's weights in their stored formats, dequantized a few rows at a time. Sans-I/O.

A large embedding takes gigabytes as float32, so digests and exports never hold one twice.
"""

from __future__ import annotations

import hashlib
import math
import mmap
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from p2pnet.compute.quantization import INT4, KINDS, dequantize
from p2pnet.compute.state import BUFFER, PARAM, digest_header, view_state
from p2pnet.hops.tensors import Array, raw_bytes
from p2pnet.platforms.system import release_pages

FLOAT32_KIND = "float32"
_BLOCK_VALUES = 1 << 18


@dataclass(frozen=True, slots=True)
class StoredWeight:
    """A parameter or buffer. `parts` are its tensors by suffix; "" if it is not quantized."""

    parts: Mapping[str, Array]

    @property
    def kind(self) -> str:
        """Its format in `compute.quantization`, or FLOAT32_KIND."""
        return next((kind for kind in KINDS if kind in self.parts), FLOAT32_KIND)

    @property
    def shape(self) -> tuple[int, ...]:
        if self.kind == FLOAT32_KIND:
            return tuple(self.parts[""].shape)
        rows, columns = self.parts[self.kind].shape
        return rows, 2 * columns if self.kind == INT4 else columns

    def blocks(self) -> Iterator[slice]:
        """Ranges of rows that fit a CPU's cache."""
        rows, step = self.shape[0], max(1, _BLOCK_VALUES // max(1, math.prod(self.shape[1:])))
        return (slice(begin, min(begin + step, rows)) for begin in range(0, rows, step))

    def parts_of(self, rows: slice) -> dict[str, Array]:
        return {suffix: part[rows] for suffix, part in self.parts.items()}

    def values(self, rows: slice) -> Array:
        """Some rows, dequantized."""
        return (
            self.parts[""][rows] if self.kind == FLOAT32_KIND else dequantize(self.parts_of(rows))
        )


def stored_weights(vnode: str, tensors: Mapping[str, Array]) -> dict[str, StoredWeight]:
    """Like `state.weights_of`, without dequantizing."""
    found: dict[str, dict[str, Array]] = {}
    for name, array in tensors.items():
        if name.startswith((PARAM, BUFFER)):
            stem, _, suffix = name.partition(".")[2].partition(":")
            found.setdefault(f"{vnode}.{stem}", {})[suffix] = array
    return {name: StoredWeight(parts) for name, parts in found.items()}


def hashed_pieces(name: str, weight: StoredWeight) -> Iterator[bytes]:
    """What a weight adds to a `model_digest`, a few rows at a time."""
    plain = weight.parts.get("")
    yield digest_header(name, FLOAT32_KIND if plain is None else plain.dtype.name, weight.shape)
    if plain is not None and not plain.ndim:
        yield raw_bytes(plain)
    else:
        yield from (raw_bytes(weight.values(rows)) for rows in weight.blocks())


def hash_states(digest: hashlib._Hash, states: Mapping[str, bytes | mmap.mmap]) -> set[int]:
    """Adds the weights of states to a model digest, a few rows at a time; returns their steps."""
    viewed = {vnode: view_state(data) for vnode, data in states.items()}
    weights = {
        name: (weight, states[vnode])
        for vnode, (tensors, _) in viewed.items()
        for name, weight in stored_weights(vnode, tensors).items()
    }
    for name, (weight, data) in sorted(weights.items()):
        for piece in hashed_pieces(name, weight):
            digest.update(piece)
            if isinstance(data, mmap.mmap):
                release_pages(data)
    return {step for _, step in viewed.values()}


def in_order_of_names(vnodes: Iterable[str]) -> list[list[str]]:
    """Sorts VNodes by their tensors' names. Groups those whose names interleave, like a and a.b."""
    groups: list[list[str]] = []
    for vnode in sorted(vnodes, key=lambda vnode: f"{vnode}."):
        if groups and vnode.startswith(f"{groups[-1][0]}."):
            groups[-1].append(vnode)
        else:
            groups.append([vnode])
    return groups
