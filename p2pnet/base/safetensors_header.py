"""Reads and writes the header of a safetensors file. Sans-I/O.

The library reads and writes only whole files or local paths. With the header alone, single tensors
can be mapped, written, or read from a remote file. A file begins with the header's length in 8
bytes. The header is JSON, and the tensors' bytes follow it.
"""

from __future__ import annotations

import json
import math
import operator
from collections.abc import Iterable, Mapping
from typing import IO, TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from mmap import mmap

LENGTH_BYTES = 8
HEADER_BYTES_MAX = 100 << 20  # the library's limit
NUMPY_DTYPES = {
    "F64": "<f8", "F32": "<f4", "F16": "<f2", "I64": "<i8", "I32": "<i4", "I16": "<i2", "I8": "i1",
    "U64": "<u8", "U32": "<u4", "U16": "<u2", "U8": "u1", "BOOL": "?",
}  # fmt: skip
_METADATA = "__metadata__"


class Entry(NamedTuple):
    """A tensor in a file. `dtype` is the format's name, and `offset` is from the file's start."""

    dtype: str
    shape: tuple[int, ...]
    offset: int
    size_bytes: int


class Header(NamedTuple):
    """A file's tensors in the header's order, and the offset at which their bytes begin."""

    tensors: dict[str, Entry]
    metadata: dict[str, Any]
    body_offset: int


def parse_header(start: bytes | mmap, bytes_max: int = HEADER_BYTES_MAX) -> Header:
    """Parses the beginning of a file. Raises ValueError; offsets and shapes may still be wrong."""
    length = int.from_bytes(start[:LENGTH_BYTES], "little")
    if length > min(len(start) - LENGTH_BYTES, bytes_max):
        raise ValueError("its header is too long")
    body_offset, tensors = LENGTH_BYTES + length, {}
    try:
        listed = json.loads(start[LENGTH_BYTES:body_offset])
        metadata = {**(listed.pop(_METADATA, None) or {})}
        for name, about in listed.items():
            begin, end = map(operator.index, about["data_offsets"])
            shape = tuple(map(operator.index, about["shape"]))
            tensors[name] = Entry(str(about["dtype"]), shape, body_offset + begin, end - begin)
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        raise ValueError("it has no valid header") from None
    return Header(tensors, metadata, body_offset)


def read_header(file: IO[bytes]) -> Header:
    """Like `parse_header`, for a seekable file, of which it reads only the header."""
    file.seek(0)
    start = file.read(LENGTH_BYTES)
    if (length := int.from_bytes(start, "little")) <= HEADER_BYTES_MAX:
        start += file.read(length)
    return parse_header(start)


def encode_header(
    tensors: Iterable[tuple[str, str, tuple[int, ...], int]], metadata: Mapping[str, str]
) -> bytes:
    """Returns the same bytes as the library writes before the tensors.

    Args:
        tensors: the name, dtype, shape and bytes per element of each, in the order of the file.
    """
    listed: dict[str, object] = {_METADATA: dict(metadata)}
    end = 0
    for name, dtype, shape, item_bytes in tensors:
        begin, end = end, end + math.prod(shape) * item_bytes
        listed[name] = {"dtype": dtype, "shape": shape, "data_offsets": (begin, end)}
    text = json.dumps(listed, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)  # aligns the tensors
    return len(text).to_bytes(LENGTH_BYTES, "little") + text
