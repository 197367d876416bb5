"""Reads ranges of rows from arrays in files, without reading the whole file.

This needs a format with known row offsets: .safetensors, uncompressed .npz as `numpy.savez` writes
it, or .parquet, by row group.
"""

from __future__ import annotations

import math
import struct
import zipfile
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, BinaryIO

import numpy as np

from p2pnet.base.safetensors_header import NUMPY_DTYPES, read_header

Array = np.ndarray[Any, np.dtype[Any]]

ROW_SUFFIXES = (".npz", ".safetensors")
_NPY: Any = np.lib.format  # has no types
_LOCAL_HEADER_BYTES = 30  # of a member of a zip file, before its name


@dataclass(frozen=True, slots=True)
class Column:
    """An array in a file. `read(start, stop)` returns a range of its rows.

    `names`: the column names, if the array is a table.
    """

    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    read: Callable[[int, int], Array]
    names: tuple[str, ...] = ()

    @classmethod
    def of(cls, array: Array, names: tuple[str, ...] = ()) -> Column:
        """Wraps an array that is in memory."""
        return cls(array.dtype, array.shape, lambda start, stop: array[start:stop], names)


def columns_of(file: BinaryIO, suffix: str) -> dict[str, Column]:
    """Opens the arrays in a file with one of `ROW_SUFFIXES`. The file must stay open.

    Raises:
        ValueError, BadZipFile: it has another format.
        OSError: it cannot be read.
    """
    return _npz(file) if suffix == ".npz" else _safetensors(file)


def _npz(file: BinaryIO) -> dict[str, Column]:
    found = {}
    with zipfile.ZipFile(file) as archive:
        for info in archive.infolist():
            with archive.open(info) as member:
                major, _ = _NPY.read_magic(member)
                header = _NPY.read_array_header_1_0 if major == 1 else _NPY.read_array_header_2_0
                shape, by_columns, dtype = header(member)
                offset = member.tell()
            key = info.filename.removesuffix(".npy")
            is_plain = info.compress_type == zipfile.ZIP_STORED and not dtype.hasobject
            if is_plain and shape and not by_columns:
                file.seek(info.header_offset + _LOCAL_HEADER_BYTES - 4)
                offset += _LOCAL_HEADER_BYTES + sum(struct.unpack("<HH", file.read(4)))
                found[key] = _raw(file, info.header_offset + offset, dtype, shape)
            else:
                found[key] = Column(dtype, shape, _unpacked(file, info))
    return found


def _unpacked(file: BinaryIO, info: zipfile.ZipInfo) -> Callable[[int, int], Array]:
    def read(start: int, stop: int) -> Array:
        with zipfile.ZipFile(file) as archive, archive.open(info) as member:
            array: Array = _NPY.read_array(member, allow_pickle=False)
            return array[start:stop]

    return read


def _safetensors(file: BinaryIO) -> dict[str, Column]:
    found = {}
    for key, entry in read_header(file).tensors.items():
        if entry.dtype not in NUMPY_DTYPES:
            raise ValueError(f"{key} has the type {entry.dtype}")
        found[key] = _raw(file, entry.offset, np.dtype(NUMPY_DTYPES[entry.dtype]), entry.shape)
    return found


def _raw(file: BinaryIO, offset: int, dtype: np.dtype[Any], shape: tuple[int, ...]) -> Column:
    """Wraps a row-major array that starts at `offset`."""
    row_bytes = math.prod(shape[1:]) * dtype.itemsize

    def read(start: int, stop: int) -> Array:
        file.seek(offset + start * row_bytes)
        data = file.read((stop - start) * row_bytes)
        return np.frombuffer(data, dtype).reshape(stop - start, *shape[1:])

    return Column(dtype, shape, read)
