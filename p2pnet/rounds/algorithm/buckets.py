"""Joins small parameters into one vector, as PyTorch's DDP does with its gradient buckets.

An adapter has hundreds of small tensors, for which numpy's calls cost more than its arithmetic.
Bucketing changes no bits: the operations are elementwise, and no int8 block spans two tensors.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from p2pnet.compute.state import PARAM
from p2pnet.hops.tensors import (
    INT8_BLOCK,
    INT8_CODEC,
    Array,
    flat,
    packed_bytes,
    quantize_int8,
    unpack,
)

BUCKET_VALUES_MAX = 1 << 16  # fits a CPU's cache; a larger tensor has its own bucket
_FLOAT32 = np.dtype("<f4")

TensorOf = Callable[[str], Array]  # by name


@dataclass(frozen=True, slots=True)
class Bucket:
    """Some float32 tensors. Their quantized bytes, one after another, are those of their vector."""

    shapes: Mapping[str, tuple[int, ...]]

    @property
    def size(self) -> int:
        """The number of values."""
        return sum(map(math.prod, self.shapes.values()))

    def join(self, tensor_of: TensorOf) -> Array:
        """Concatenates its tensors, whether they are quantized or not."""
        parts = [flat(tensor_of(name)) for name in self.shapes]
        return parts[0] if len(parts) == 1 else np.concatenate(parts)

    def split(self, values: Array) -> dict[str, Array]:
        """Its tensors, as views of their vector."""
        found, at = {}, 0
        for name, shape in self.shapes.items():
            found[name] = values[at : (at := at + math.prod(shape))].reshape(shape)
        return found

    def quantize(
        self, values: Array, noise: Array | None = None, grain: int = 1
    ) -> dict[str, Array]:
        """The int8 bytes of each tensor of a vector; for the rest see `tensors.through`."""
        packed = np.frombuffer(quantize_int8(values, noise, grain), np.uint8)
        found, at = {}, 0
        for name, shape in self.shapes.items():
            size_bytes = packed_bytes(_FLOAT32.itemsize * math.prod(shape), INT8_CODEC)
            found[name] = packed[at : (at := at + size_bytes)]
        return found

    def dequantize(self, tensor_of: TensorOf) -> Array:
        """The vector of its quantized tensors. Raises MalformedError."""
        size_bytes = _FLOAT32.itemsize * self.size
        return unpack(self.join(tensor_of).data, INT8_CODEC, _FLOAT32, size_bytes)


def is_parameter(name: str) -> bool:
    """Whether a tensor is a parameter, instead of a buffer or the optimizer's."""
    return name.rpartition("/")[2].startswith(PARAM)


def buckets_of(tensors: Mapping[str, Array]) -> Iterator[Bucket]:
    """Divides the parameters among some tensors into buckets, in their order.

    Their names are those of a state, with or without `VNODE/`.
    """
    shapes: dict[str, tuple[int, ...]] = {}
    size = 0
    for name, array in tensors.items():
        if not is_parameter(name):
            continue
        if shapes and (size % INT8_BLOCK or size + array.size > BUCKET_VALUES_MAX):
            yield Bucket(shapes)
            shapes, size = {}, 0
        shapes[name] = array.shape
        size += array.size
    if shapes:
        yield Bucket(shapes)
