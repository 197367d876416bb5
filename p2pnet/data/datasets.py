"""Loads training data, and divides it into batches.

The order of samples depends only on (seed, epoch), by a formula in this module and not
numpy's, which may change between versions. So a repeated run gets the same batches.
"""

from __future__ import annotations

import glob
import hashlib
import io
import logging
import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.base.text import counted
from p2pnet.data import hub, images
from p2pnet.data.arrays import ARRAY_SUFFIXES, BY_ROWS, Array, Samples, read_samples
from p2pnet.data.class_spellings import with_merged_classes
from p2pnet.data.column_selection import Selection
from p2pnet.data.downloads import DIGEST_MARK, URLS, RemoteFile, check_digest, downloaded, name_in
from p2pnet.data.labels import Names, numbering, places, remap_labels, reorder_columns
from p2pnet.data.record_files import JSON_SUFFIXES, plain_suffix
from p2pnet.data.references import Reference, files_of, is_pattern, parse_reference, rows_of
from p2pnet.data.split_files import with_files
from p2pnet.errors import UsageError
from p2pnet.net.object_store import path_of

DIGITS_TRAIN = "digits:train"
DIGITS_TEST = "digits:test"
READ_BYTES = 256 << 10  # the buffer size for ranged reads
_DIGITS_TRAINED = 1437

log = logging.getLogger(__name__)


def open_data(ref: str) -> tuple[Array, Array]:
    """Loads samples `x` [n, ...] as float32, and targets `y` [n, ...] as int64 or float32.

    `ref` is digits:train or digits:test (handwritten digits, pixels scaled to 0..1, a stratified
    80/20 split), the path or URL (file, http, https, s3) of a file for `read_samples`, or a glob
    pattern for several files. Numbers of other widths are converted, and text labels are numbered.
    For selecting rows and columns, see `p2pnet.data.references`.

    Raises:
        UsageError: the data does not exist, or has an unsupported form.
    """
    samples, named = open_samples(ref), parse_reference(ref)
    if samples.names.classes:
        merges = named.choice.merges_spellings
        samples, notes = with_merged_classes(samples, (), named.place, merges)
        log.warning("the labels of %s are text: %s", ref, numbering(samples.names.classes))
        for note in notes:
            log.warning("%s: %s", ref, note)
    return samples.x.astype(np.float32, copy=False), samples.y


def open_samples(ref: str, *, needs_labels: bool = True) -> Samples:
    """Like `open_data`, but also returns the class and column names. It merges no spellings.

    Integers and booleans stay so. Without `needs_labels`, labels are not read, and `y` has zero
    columns.
    """
    return read_reference(with_files(parse_reference(ref)), needs_labels=needs_labels)


def read_reference(named: Reference, *, needs_labels: bool = True) -> Samples:
    """Like `open_samples`, for the result of `with_files`."""
    place, rows = named.place, named.rows
    choice = replace(named.choice, needs_labels=needs_labels)
    if place in (DIGITS_TRAIN, DIGITS_TEST):
        x, y = _digits(place)
        return Samples(x[rows or slice(None)], y[rows or slice(None)])
    if not named.files and not is_local(place):
        raise UsageError(
            f"{place!r} is not training data: use digits:train, digits:test, a text (text:FILE, "
            "python-reference:train, python-reference:test) or a file such as data.npz"
        )
    if len(named.files) == 1:
        place = str(*named.files.values())
    elif os.path.isdir(os.path.expanduser(place)):
        place = f"{glob.escape(place)}/*"
    if len(named.files) > 1 or is_pattern(place):
        if named.sha256:
            raise UsageError(f"{named.place}: a SHA-256 can only pin a single file")
        files = list(map(str, named.files.values())) or files_of(place, ARRAY_SUFFIXES)
        found = _read_files(place, files, choice)
        found = found._replace(x=found.x[rows or slice(None)], y=found.y[rows or slice(None)])
    else:
        pinned = f"{place}{DIGEST_MARK}{named.sha256}" if named.sha256 else place
        found = _read_file(pinned, rows, choice)
    return found


def _read_file(ref: str, rows: slice | None, choice: Selection) -> Samples:
    """Reads one file, whose name may be followed by its SHA-256."""
    if ref.startswith(URLS):
        return _from_url(ref, rows, choice)
    place, _, digest = ref.partition(DIGEST_MARK)
    path = path_of(place) if ref.startswith("file:") else Path(place).expanduser()
    if digest and path.is_file():
        check_digest(path, digest, place)
    return read_samples(path, rows, choice=choice)


def _read_files(pattern: str, files: list[str], choice: Selection) -> Samples:
    """Concatenates several files, matching their columns and classes by name."""
    parts = [_read_file(file, None, choice) for file in files]
    log.warning(
        "%s is %s with %s", pattern, counted(len(files), "file"),
        counted(sum(len(part.x) for part in parts), "sample"),
    )  # fmt: skip
    first = parts[0]
    classes = tuple(sorted({name for part in parts for name in part.names.classes}))
    xs, ys = [], []
    for file, (x, y, names) in zip(files, parts, strict=True):
        _check_alike(files[0], first, file, Samples(x, y, names))
        xs.append(reorder_columns(x, names.columns, first.names.columns, files[0]))
        ys.append(remap_labels(y, names.classes, classes, pattern) if classes else y)
    has_floats = any(x.dtype.kind == "f" for x in xs)
    x = np.concatenate(xs, dtype=np.float32 if has_floats else None)
    return Samples(x, np.concatenate(ys), Names(classes, first.names.columns))


def _check_alike(one: str, first: Samples, other: str, found: Samples) -> None:
    """Raises UsageError unless both files have the same columns and kinds of labels."""
    columns, wanted = found.names.columns, first.names.columns
    if len(columns) != len(wanted) or -1 in places(columns, wanted):
        apart = ", ".join(sorted({*columns} ^ {*wanted})[:8])
        raise UsageError(f"{one} and {other} have different columns: only one of them has {apart}")
    if found.x.shape[1:] != first.x.shape[1:] or found.y.shape[1:] != first.y.shape[1:]:
        raise UsageError(
            f"{one} has samples of {list(first.x.shape[1:])}, but {other} of "
            f"{list(found.x.shape[1:])}: name files of one kind"
        )
    if bool(found.names.classes) != bool(first.names.classes):
        raise UsageError(f"only one of {one} and {other} has labels that are text")


def _from_url(url: str, rows: slice | None, choice: Selection) -> Samples:
    path = name_in(url)
    if rows is not None and DIGEST_MARK not in url and path.suffix.lower() in BY_ROWS:
        remote = RemoteFile(url)
        if remote.has_parts:
            file = io.BufferedReader(remote, READ_BYTES)
            return read_samples(path, rows, file, choice=choice)
    with downloaded(url) as path:
        return read_samples(path, rows, choice=choice)


def is_local(ref: str) -> bool:
    """Whether `ref` is for `open_data`, as opposed to a dataset stored on peers."""
    named = parse_reference(ref)
    place = named.place
    if place in (DIGITS_TRAIN, DIGITS_TEST) or place.startswith(("file:", "hf://", *URLS)):
        return True
    has_options = place != rows_of(ref)[0]  # which a stored dataset does not take
    if is_pattern(place) or named.split or named.config or (has_options and hub.is_name(place)):
        return True
    is_named_so = Path(place).suffix.lower() in (*ARRAY_SUFFIXES, *images.IMAGE_SUFFIXES)
    is_json = plain_suffix(Path(place)) in JSON_SUFFIXES
    return is_named_so or is_json or os.path.exists(Path(place).expanduser())


def sample_order(samples: int, seed: int, epoch: int) -> Array:
    """The order of an epoch's samples: a permutation of 0..samples-1, int64.

    Samples are sorted by keys from a SplitMix64 sequence (Steele, Lea, Flood: "Fast
    splittable pseudorandom number generators", OOPSLA 2014). Its start is the first 8
    bytes, big-endian, of SHA-256 over the seed in decimal, a zero byte and the epoch in
    decimal. Keys are unique, because the mixer is a bijection.
    """
    start = int.from_bytes(hashlib.sha256(f"{seed}\0{epoch}".encode()).digest()[:8], "big")
    # Arrays of uint64 compute modulo 2**64.
    key = np.arange(1, samples + 1, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    key += np.array([start], np.uint64)
    key = (key ^ (key >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    key = (key ^ (key >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    key ^= key >> np.uint64(31)
    return np.argsort(key, kind="stable").astype(np.int64, copy=False)


def steps_of(samples: int, batch_size: int, smallest: int) -> int:
    """How many batches an epoch has; see `batches`."""
    whole, rest = divmod(samples, batch_size)
    return whole * (batch_size >= smallest) + (rest >= smallest)


def batches(
    x: Any, y: Array, batch_size: int, seed: int, epoch: int, *, smallest: int = 1, skip: int = 0
) -> Iterator[tuple[Any, Array]]:
    """Yields an epoch's shuffled batches, except the first `skip`. Each is a copy.

    `x` is an array, or a dict of arrays by input name. The last batch may be smaller, and is
    dropped if it has fewer than `smallest` samples.
    """
    if batch_size < 1:
        raise UsageError(f"a batch must have at least 1 sample, not {batch_size}")
    order = sample_order(len(y), seed, epoch)
    for start in range(skip * batch_size, len(order), batch_size):
        chosen = order[start : start + batch_size]
        if len(chosen) >= smallest:
            if isinstance(x, Mapping):
                yield {name: array[chosen] for name, array in x.items()}, y[chosen]
            else:
                yield x[chosen], y[chosen]


def _digits(ref: str) -> tuple[Array, Array]:
    """Alpaydin and Kaynak's handwritten digits of 1998, as scikit-learn has them.

    From the UCI Machine Learning Repository (doi.org/10.24432/C50P49), CC BY 4.0. The file has
    first the samples for training, then those for testing.
    """
    with resources.files("p2pnet").joinpath("data/digits.npz").open("rb") as file:
        digits = np.load(file)
        x = digits["pixels"].astype(np.float32) / np.float32(16)
        y = digits["labels"].astype(np.int64)
    chosen = slice(_DIGITS_TRAINED) if ref == DIGITS_TRAIN else slice(_DIGITS_TRAINED, None)
    return x[chosen], y[chosen]
