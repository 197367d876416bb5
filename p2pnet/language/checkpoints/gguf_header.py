"""Parses a GGUF file's header: its metadata and the offsets of its tensors.

The `gguf` package reads only complete files on disk. This reads a stream, so that a download can be
validated from its first bytes.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from p2pnet.base.installation import install_command
from p2pnet.errors import SpecError, UsageError

MAGIC = b"GGUF"
METADATA_BYTES_MAX = 64 << 20  # Gemma 4's vocabulary of 262,144 tokens takes 16 MB
_DIMS_MAX = 4
_STRING, _ARRAY = 8, 9
_NUMBERS = {
    0: "B", 1: "b", 2: "H", 3: "h", 4: "I", 5: "i", 6: "f", 7: "?", 10: "Q", 11: "q", 12: "d",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Tensor:
    """A tensor's layout. `shape` is in numpy's order; `begin` and `end` are data offsets."""

    shape: tuple[int, ...]
    type: str
    begin: int
    end: int


@dataclass(frozen=True, slots=True)
class Header:
    """A parsed header. `size_bytes` includes the padding before the data."""

    values: dict[str, Any]
    tensors: dict[str, Tensor]
    size_bytes: int


def read_header(read: Callable[[int], bytes], name: str) -> Header:
    """Reads the header of the file `name`, and nothing beyond it.

    Raises:
        UsageError: the header is truncated or corrupt.
        SpecError: a tensor type is unknown.
    """
    reader = _Reader(read, name)
    if read(len(MAGIC)) != MAGIC:
        raise UsageError(f"{name} is not a GGUF file: give one, or the directory of a checkpoint")
    if (version := reader.number("I")) not in (2, 3):
        raise SpecError(
            f"{name} is big-endian or in version {version} of GGUF, which is not supported: use "
            "a little-endian file of version 2 or 3"
        )
    tensor_count, value_count = reader.number("Q"), reader.number("Q")
    values = {reader.string(): reader.value(reader.number("I")) for _ in range(value_count)}
    tensors = dict(reader.tensor() for _ in range(tensor_count))
    alignment = values.get("general.alignment", 32)
    if type(alignment) is not int or alignment < 1:
        raise damaged(name, f"its alignment is {alignment!r}")
    return Header(values, tensors, reader.position + -reader.position % alignment)


def damaged(name: str, why: str) -> UsageError:
    """The error for a file that violates the format."""
    return UsageError(f"{name} cannot be read ({why}): is the download complete?")


class _Reader:
    def __init__(self, read: Callable[[int], bytes], name: str) -> None:
        self._read, self._name, self.position = read, name, len(MAGIC)

    def bytes(self, count: int) -> bytes:
        self.position += count
        if self.position > METADATA_BYTES_MAX:
            raise damaged(self._name, f"its header is larger than {METADATA_BYTES_MAX >> 20} MiB")
        found = self._read(count)
        if len(found) < count:
            raise damaged(self._name, "it ends within its header")
        return found

    def number(self, code: str) -> Any:
        return struct.unpack(f"<{code}", self.bytes(struct.calcsize(f"<{code}")))[0]

    def string(self) -> str:
        return self.bytes(self.number("Q")).decode(errors="replace")

    def value(self, kind: int) -> Any:
        if kind == _STRING:
            return self.string()
        if kind in _NUMBERS:
            return self.number(_NUMBERS[kind])
        if kind == _ARRAY and (kind := self.number("I")) != _ARRAY:
            return [self.value(kind) for _ in range(self.number("Q"))]
        raise damaged(self._name, f"it has a value of the unknown type {kind}")

    def tensor(self) -> tuple[str, Tensor]:
        from gguf import GGML_QUANT_SIZES, GGMLQuantizationType

        name, dims = self.string(), self.number("I")
        if not 0 < dims <= _DIMS_MAX:
            raise damaged(self._name, f"{name[:80]} has {dims} dimensions")
        shape = tuple(reversed([self.number("Q") for _ in range(dims)]))
        number, begin = self.number("I"), self.number("Q")
        if number not in GGML_QUANT_SIZES:
            raise SpecError(
                f"{name[:80]} is quantized to the type {number}, which the package gguf does not "
                f"know: upgrade that with `{install_command('gguf', reinstall=True)}`, or use a "
                "file in Q4_K_M or Q8_0"
            )
        block, size_bytes = GGML_QUANT_SIZES[number]
        if shape[-1] % block or 0 in shape:
            raise damaged(self._name, f"{name[:80]} has the shape {list(shape)}")
        end = begin + math.prod(shape) // block * size_bytes
        return name, Tensor(shape, GGMLQuantizationType(number).name, begin, end)
