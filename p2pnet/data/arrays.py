"""Reads samples and labels from array and table files, and converts their shapes and dtypes."""

from __future__ import annotations

import logging
import math
import zipfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from p2pnet.data import tables
from p2pnet.data.column_selection import ALL_COLUMNS, LABELS, Selection
from p2pnet.data.columns import ROW_SUFFIXES, Column, columns_of
from p2pnet.data.columns import Array as Array
from p2pnet.data.disk_arrays import converted, slices
from p2pnet.data.files import read_errors
from p2pnet.data.labels import Names, read_labels
from p2pnet.data.sorted_slices import warn_if_sorted
from p2pnet.errors import UsageError, reraised
from p2pnet.graph.settings import SMALL_DTYPES

ARRAY_SUFFIXES = (".npz", ".npy", ".safetensors", *tables.TABLE_SUFFIXES)
BY_ROWS = (*ROW_SUFFIXES, ".parquet")
"""Formats from which a range of samples can be read without reading the whole file."""
_ARCHIVES = (".zip", ".tar", ".gz", ".tgz", ".bz2", ".xz", ".7z", ".rar", ".zst", ".zstd")
_SAMPLES = ("x", "x_train", "features", "inputs", "data", "images")

log = logging.getLogger(__name__)


class Samples(NamedTuple):
    """Samples and their labels, batch dimension first.

    If the file has text labels, `y` has their indexes in `names.classes`.
    """

    x: Array
    y: Array
    names: Names = Names()


def read_samples(
    path: Path,
    rows: slice | None = None,
    file: BinaryIO | None = None,
    choice: Selection = ALL_COLUMNS,
) -> Samples:
    """Reads the samples and labels in a file as numbers.

    Args:
        rows: only these, reading as little of the file as its format allows.
        file: the file's content, if it is not at `path`. `path` still determines the format.
        choice: the columns to take from a table. Without `needs_labels`, `y` has zero columns.

    Raises:
        UsageError: the file cannot be read, or it is not clear which array is which.
    """
    with _read_errors(path), nullcontext(file) if file else path.open("rb") as content:
        columns = _columns(path, content, choice)
        x = _find_array(path, columns, _SAMPLES, alone=not choice.needs_labels)
        y = _find_array(path, columns, LABELS) if choice.needs_labels else ""
        for key in filter(None, (x, y)):
            if not columns[key].shape:
                raise UsageError(f"{key} in {path} is a single number, but needs samples first")
        samples = columns[x].shape[0]
        if not samples or (y and columns[y].shape[0] != samples):
            labelled = columns[y].shape[0] if y else samples
            raise UsageError(
                f"{path} has {samples} samples in {x} and {labelled} in {y or 'y'}: both need the "
                "same number, at least one"
            )
        start, stop, _ = (rows or slice(None)).indices(samples)
        if stop <= start:
            raise UsageError(f"{path} has {samples} samples, and none from {start} to {stop}")
        inputs = as_numbers(path, x, columns[x].read(start, stop))
        names = Names(columns=columns[x].names)
        if not y:
            return Samples(inputs, np.empty((len(inputs), 0), np.float32), names)
        if columns[y].dtype.kind not in "US":
            return Samples(inputs, as_numbers(path, y, columns[y].read(start, stop)), names)
        # Class numbers depend on all labels, not only on these rows.
        with reraised(UsageError, as_=UsageError, prefix=f"{y} in {path}"):
            labels, classes = read_labels(columns[y].read(0, samples))
        warn_if_sorted(path, labels, slice(start, stop))
        return Samples(
            inputs, as_numbers(path, y, labels[start:stop]), Names(classes, names.columns)
        )


def _columns(path: Path, file: BinaryIO, choice: Selection) -> dict[str, Column]:
    """Opens the arrays in a file; lazily if its format allows partial reads."""
    if path.suffix.lower() in tables.TABLE_SUFFIXES:
        return tables.table_in(path, file, choice)
    if choice.label or choice.columns:
        raise UsageError(
            f"{path} is not a table: --columns and --label are for .csv, .xlsx and such"
        )
    match path.suffix.lower():
        case suffix if suffix in ROW_SUFFIXES:
            return columns_of(file, suffix)
        case ".npy":
            array = np.load(file, allow_pickle=False)
            if not choice.needs_labels:
                return {"x": Column.of(array)}
            raise UsageError(
                f"{path} has one array, but training needs samples and labels: save both with "
                "numpy.savez('data.npz', x=samples, y=labels)"
            )
    if path.suffix.lower() in _ARCHIVES:
        raise UsageError(f"{path} is an archive: unpack it, and name the file or folder in it")
    *others, last = ARRAY_SUFFIXES
    raise UsageError(
        f"{path} has an unknown file type: its name must end in {', '.join(others)} or {last}; "
        f"images go into a folder for each class, and a text is text:{path}"
    )


def _find_array(
    path: Path, arrays: Collection[str], names: tuple[str, ...], *, alone: bool = False
) -> str:
    """Returns the one array that has one of these names. The first name takes precedence.

    `alone`: if the file has a single array, accept it under any name.
    """
    found = [key for key in arrays if key.lower() in names]
    if names[0] in found:
        return names[0]
    if not found and alone:
        found = list(arrays)
    if len(found) == 1:
        return found[0]
    available = ", ".join(sorted(arrays)[:8]) or "nothing"
    needed = "x (samples first)" if alone else "the arrays x (samples first) and y"
    raise UsageError(f"{path} has {available}, but needs {needed}")


def as_numbers(place: object, key: str, array: Array, first: int = 0) -> Array:
    """Converts an array to float32 or int64. Raises UsageError if a value does not fit.

    Booleans and small integers stay so, as a model may tell them apart, unless there is just one
    per sample: those are labels, and as bytes they would be taken for a text.

    `first` is the number of its first sample, for messages.
    """
    if array.dtype.kind not in "fiub":
        raise UsageError(f"{key} in {place} has type {array.dtype}, but needs numbers")
    if array.dtype.name in SMALL_DTYPES and array.ndim > 1:
        return converted(array, array.dtype.name)  # in this machine's byte order
    dtype = np.dtype(np.float32 if array.dtype.kind == "f" else np.int64)
    for start, part in slices(array):
        _check_values(f"{key} in {place}", part, dtype, first + start)
    return converted(array, dtype)


def _check_values(what: str, array: Array, dtype: np.dtype[Any], first: int) -> None:
    if dtype.kind == "f" and not np.isfinite(array).all():
        sample = first + int(np.argwhere(~np.isfinite(array))[0][0])
        raise UsageError(
            f"{what} has a value that is not a number (NaN or infinite), first in sample "
            f"{sample}: leave such samples out, or fill them"
        )
    if not np.can_cast(array.dtype, dtype):
        most = float(np.finfo(dtype).max) if dtype.kind == "f" else np.iinfo(dtype).max
        beyond = (array > most) if array.dtype.kind == "u" else (np.abs(array) > most)
        if beyond.any():
            where = np.argwhere(beyond)[0]
            raise UsageError(
                f"{what} has {array[tuple(where)]} in sample {first + where[0]}, but "
                f"{dtype} ends at {most:.3g}: scale the values down"
            )


@contextmanager
def _read_errors(path: Path) -> Iterator[None]:
    """Like `read_errors`, also for the errors of array formats."""
    try:
        with read_errors(path):
            yield
    except (ValueError, EOFError, zipfile.BadZipFile) as error:
        why = str(error)
        # numpy's own message advises unpickling the file.
        if "pickle" in why or isinstance(error, zipfile.BadZipFile):
            why = "it contains non-numeric objects, or is damaged: use numpy.savez"
        raise UsageError(f"{path} cannot be read as {path.suffix}: {why}") from None


def _is_one_hot(y: Array) -> bool:
    return all(
        ((part == 0) | (part == 1)).all() and (part.sum(-1) == 1).all() for _, part in slices(y)
    )


def _are_integers(array: Array) -> bool:
    return all((part == np.round(part)).all() for _, part in slices(array))


def _is_same_layout(one: tuple[int, ...], other: tuple[int, ...]) -> bool:
    """Whether samples of one shape can only be meant as the other: not [H, W, C] as [C, H, W]."""
    ones, others = ([length for length in shape if length > 1] for shape in (one, other))
    is_flat = min(len(ones), len(others)) <= 1
    return math.prod(one) == math.prod(other) and (is_flat or ones == others)


def fit_inputs(x: Array, taken: tuple[int, ...], dtype: str) -> Array:
    """Converts samples to a shape and dtype, if the conversion is unambiguous.

    Images are flattened, and flat rows are reshaped to images.
    """
    if x.shape[1:] != taken and _is_same_layout(x.shape[1:], taken):
        log.warning("samples of %s are taken as %s", list(x.shape[1:]), list(taken))
        x = x.reshape(len(x), *taken)
    return fit_dtype(x, dtype)


def fit_targets(y: Array, wanted: tuple[int, ...], dtype: str) -> Array:
    """Converts labels to targets of a shape and dtype, if the conversion is unambiguous."""
    if y.shape[1:] == (*wanted, 1):
        y = y[..., 0]
    elif (*y.shape[1:], 1) == wanted:
        y = y[..., None]
    if dtype == "int64" and y.ndim == len(wanted) + 2 and _is_one_hot(y):
        log.warning("labels are one-hot: each is converted to its class index")
        y = y.argmax(-1)
    return fit_dtype(y, dtype)


def fit_dtype(array: Array, dtype: str) -> Array:
    """Converts integers to floats, or whole floats to integers, if `dtype` is of the other kind."""
    if dtype == "float32":
        return converted(array, dtype) if array.dtype.kind in "iub" else array
    return converted(array, dtype) if array.dtype.kind == "f" and _are_integers(array) else array
