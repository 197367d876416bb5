"""Reads tensors from a frozen state's file again and again, and checks every read.

A result from damaged weights would count as cheating. SHA-256 is too slow to repeat in each pass,
and covers only whole files. So it is checked once, in a pass that also notes each chunk's CRC-32.

Files are read, not mapped: mapped pages count as this process's memory, and an I/O error in one
would end it. No file stays open, so a damaged one can be replaced on Windows too.
"""

from __future__ import annotations

import hashlib
import math
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import IO, Any

import numpy as np

from p2pnet.base.safetensors_header import LENGTH_BYTES
from p2pnet.compute.state import STATE_HEADER_BYTES_MAX, layout_of
from p2pnet.compute.weights.layer_window import LayerWindow
from p2pnet.errors import LocalError, NotFoundError, ResourceError
from p2pnet.hops.tensors import Array

CHECKED_BYTES = 128 << 10  # of a chunk


class DamagedStateError(LocalError):
    """A state's file has changed, is gone or cannot be read."""

    def __init__(self, digest: bytes) -> None:
        super().__init__(f"the state {digest.hex()[:12]}… is damaged or missing on this disk")


class CheckedFile:
    """A file with a known SHA-256. Thread-safe; all methods block, and raise DamagedStateError."""

    def __init__(self, open_file: Callable[[], IO[bytes]], digest: bytes) -> None:
        self._open_file, self._digest = open_file, digest
        self._checksums: list[int] = []
        whole = hashlib.sha256()
        with self._opened() as file:
            while chunk := file.read(CHECKED_BYTES):
                whole.update(chunk)
                self._checksums.append(zlib.crc32(chunk))
            self.size_bytes = file.tell()
        if whole.digest() != digest:
            raise DamagedStateError(digest)

    def read(self, begin: int, end: int) -> memoryview:
        """A range of its bytes."""
        chunks = range(begin // CHECKED_BYTES, -(-end // CHECKED_BYTES))
        start = chunks.start * CHECKED_BYTES
        with self._opened() as file:
            file.seek(start)
            data = memoryview(file.read(len(chunks) * CHECKED_BYTES))
        found = [
            zlib.crc32(data[at : at + CHECKED_BYTES]) for at in range(0, len(data), CHECKED_BYTES)
        ]
        if found != self._checksums[chunks.start : chunks.stop]:
            raise DamagedStateError(self._digest)
        return data[begin - start : end - start]

    @contextmanager
    def _opened(self) -> Iterator[IO[bytes]]:
        try:
            with self._open_file() as file:
                yield file
        except (OSError, NotFoundError, ResourceError) as error:
            raise DamagedStateError(self._digest) from error


@dataclass(frozen=True, slots=True)
class DiskTensor:
    """A tensor in a file. Like an array, it has rows, and `np.asarray` reads all of it."""

    file: CheckedFile
    offset: int
    dtype: np.dtype[Any]
    shape: tuple[int, ...]

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Array:
        whole = self._read(self.offset, self.shape)
        return np.array(whole, dtype) if copy else np.asarray(whole, dtype)

    def __getitem__(self, rows: slice | Array) -> Array:
        """Consecutive rows, or any by their numbers."""
        row_bytes = math.prod(self.shape[1:]) * self.dtype.itemsize
        if isinstance(rows, slice):
            some = range(self.shape[0])[rows]
            return self._read(self.offset + some.start * row_bytes, (len(some), *self.shape[1:]))
        if len(rows) and not 0 <= rows.min() <= rows.max() < self.shape[0]:
            raise IndexError("the tensor has no such row")
        found = np.empty((len(rows), *self.shape[1:]), self.dtype)
        chunks = (self.offset + rows * row_bytes) // CHECKED_BYTES
        for chunk in np.unique(chunks):  # one read for the rows that begin in it
            near = rows[chunks == chunk]
            found[chunks == chunk] = self[near.min() : near.max() + 1][near - near.min()]
        return found

    def _read(self, begin: int, shape: tuple[int, ...]) -> Array:
        data = self.file.read(begin, begin + math.prod(shape) * self.dtype.itemsize)
        array: Array = np.frombuffer(data, self.dtype).reshape(shape)
        return array if array.flags.aligned else array.copy()


class DiskState:
    """A frozen VNode's state, in place of its bytes. Raises DamagedStateError or MalformedError.

    Attributes:
        window, layer: where its matrices are loaded. Without a layer, they are read by rows.
    """

    def __init__(self, file: CheckedFile, window: LayerWindow, layer: int | None) -> None:
        self.window, self.layer = window, layer
        header = bytes(file.read(0, min(file.size_bytes, LENGTH_BYTES + STATE_HEADER_BYTES_MAX)))
        places, self.step = layout_of(header, file.size_bytes)
        self.tensors = {name: DiskTensor(file, *place) for name, place in places.items()}
