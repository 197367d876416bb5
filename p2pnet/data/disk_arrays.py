"""Arrays in memory-mapped temporary files, so that they may exceed RAM."""

from __future__ import annotations

import mmap
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import numpy as np

from p2pnet.base.units import format_size
from p2pnet.data.columns import Array
from p2pnet.errors import ResourceError, file_errors

SLICE_BYTES = 4 << 20

_FILE_PREFIX = "p2pnet-data-"
_CANNOT_WRITE = "the temporary data cannot be written"


def check_space(size_bytes: int) -> None:
    """A write to a mapped file on a full disk raises nothing, but kills the process with SIGBUS."""
    folder = tempfile.gettempdir()
    if (free := shutil.disk_usage(folder).free) < size_bytes:
        raise ResourceError(
            f"temporary data needs {format_size(size_bytes)}, but {folder} has "
            f"{format_size(free)} free: make room, or set TMPDIR to a folder on another disk"
        )


def on_disk(dtype: Any, shape: tuple[int, ...]) -> Array:
    """A new array of zeros. Call `check_space` first."""
    with tempfile.TemporaryFile(prefix=_FILE_PREFIX) as file:  # the mapping outlives it
        return np.memmap(file, np.dtype(dtype), "w+", shape=shape)


def converted(array: Array, dtype: Any) -> Array:
    """Like `astype`, but a large array on disk stays there. Raises ResourceError."""
    if array.dtype == dtype or not _is_mapped(array) or array.nbytes <= SLICE_BYTES:
        return array.astype(dtype, copy=False)
    check_space(array.size * np.dtype(dtype).itemsize)
    with file_errors(_CANNOT_WRITE):
        result = on_disk(dtype, array.shape)
    np.copyto(result, array, casting="unsafe")
    return result


def _is_mapped(array: object) -> bool:
    """Also for views that `np.asarray` has made."""
    while isinstance(array, np.ndarray):
        array = array.base
    return isinstance(array, mmap.mmap)


def slices(array: Array) -> Iterator[tuple[int, Array]]:
    """Yields an array in slices, each with its first row's index, to bound temporary arrays."""
    rows = max(1, SLICE_BYTES // max(1, array[:1].nbytes))
    for first in range(0, len(array), rows):
        yield first, array[first : first + rows]


class ArrayWriter:
    """Builds an array on disk by appending rows. Its methods raise ResourceError.

    Attributes:
        shape: of one row.
    """

    def __init__(self, dtype: np.dtype[Any], shape: tuple[int, ...]) -> None:
        self.dtype, self.shape, self._rows = dtype, shape, 0
        with file_errors(_CANNOT_WRITE):
            self._file = tempfile.TemporaryFile(prefix=_FILE_PREFIX)  # noqa: SIM115

    def append(self, rows: Array) -> None:
        """Adds rows of its shape."""
        with file_errors(_CANNOT_WRITE):
            self._file.write(np.ascontiguousarray(rows, self.dtype).data)
        self._rows += len(rows)

    def finish(self) -> Array:
        """Returns the array, which outlives `close`."""
        shape = (self._rows, *self.shape)
        if not all(shape):  # an empty file cannot be mapped
            return np.empty(shape, self.dtype)
        with file_errors(_CANNOT_WRITE):
            self._file.flush()
            return np.memmap(self._file, self.dtype, "r+", shape=shape)

    def close(self) -> None:
        with suppress(OSError):  # it flushes what `append` has failed to write
            self._file.close()
