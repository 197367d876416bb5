"""Tokenized samples of different lengths, on disk, so that they may exceed memory.

A sample is a sequence of tokens and a loss mask, which is true for each token that is a training
target. The model reads all tokens but the last; their number is the sample's length.

A token file has a record for each sample, then the index, then a JSON footer and its size. A record
is the tokens, 2 or 4 bytes each, and, unless all but the first are targets, a mask bit for each.
Records are read, not mapped, so that a pass over the data leaves no pages in the process.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import struct
import tempfile
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import IO, Any, NamedTuple

import numpy as np

from p2pnet.data.columns import Array as Array
from p2pnet.errors import MalformedError, UsageError, file_errors
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED as IGNORED

FORMAT = 1
ROWS_AT_ONCE = 1 << 14
_ENTRY = struct.Struct("<QII")
_NOT_WRITTEN = "the tokenized data cannot be written to disk"
_INDEX = np.dtype([("offset", "<u8"), ("length", "<u4"), ("trained", "<u4")])
_FOOTER_BYTES_MAX = 1 << 20


class Sample(NamedTuple):
    """Tokens [length + 1], and for each whether it is a target. The first never is."""

    tokens: Array
    mask: Array


class Totals(NamedTuple):
    """The tokens that the model reads, the targets, and the greatest length, of some samples."""

    tokens: int
    trained: int
    longest: int


class TokenSamples(ABC):
    """An immutable sequence of samples. Indexing with a slice or an array copies no tokens.

    Attributes:
        top: no token is greater.
        digest: identifies the samples and their order.
    """

    top: int
    digest: str

    @abstractmethod
    def __len__(self) -> int: ...

    @abstractmethod
    def sizes(self, rows: Array) -> Array:
        """Returns the length and the number of targets of some samples: int64 [rows, 2]."""

    @abstractmethod
    def read(self, rows: Array) -> Iterator[Sample]:
        """Yields some samples. `rows` are in range, and not negative."""

    def __iter__(self) -> Iterator[Sample]:
        for rows in self._chunks():
            yield from self.read(rows)

    def __getitem__(self, rows: slice | Sequence[int] | Array) -> TokenSamples:
        """Selects samples, in any order and with repetitions."""
        if isinstance(rows, slice):
            at = range(len(self))[rows]
            if at == range(len(self)):
                return self
            return self.mapped(len(at), lambda rows: at.start + at.step * rows, repr(at))
        chosen = _rows(rows, len(self))
        return self.mapped(len(chosen), chosen.__getitem__, hashlib.sha256(chosen.data).hexdigest())

    def mapped(self, count: int, source: Callable[[Array], Array], name: str) -> TokenSamples:
        """Selects `count` samples by a function from their rows to ours; `name` identifies it."""
        return _Selection(self, count, source, name)

    @cached_property
    def totals(self) -> Totals:
        """Counts the tokens, from the index alone."""
        tokens = trained = longest = 0
        for rows in self._chunks():
            lengths, targets = self.sizes(rows).T
            tokens, trained = tokens + int(lengths.sum()), trained + int(targets.sum())
            longest = max(longest, int(lengths.max()))
        return Totals(tokens, trained, longest)

    @property
    def x(self) -> Any:
        """The inputs, as a `TokenView`."""
        return TokenView(self, is_target=False)

    @property
    def y(self) -> Any:
        """The targets, as a `TokenView`."""
        return TokenView(self, is_target=True)

    def _chunks(self) -> Iterator[Array]:
        for start in range(0, len(self), ROWS_AT_ONCE):
            yield np.arange(start, min(start + ROWS_AT_ONCE, len(self)))


class TokenView:
    """The inputs or targets of `samples`, like an int64 array that is too large to load.

    Indexing reads the given rows, as wide as the longest of them. Inputs are padded with 0, and
    targets with IGNORED.
    """

    dtype = np.dtype(np.int64)
    ndim = 2

    def __init__(self, samples: TokenSamples, *, is_target: bool) -> None:
        self.samples, self.is_target = samples, is_target

    def __len__(self) -> int:
        return len(self.samples)

    @property
    def shape(self) -> tuple[int, int]:
        """The number of samples, and the length of the longest."""
        return len(self), self.samples.totals.longest

    def __getitem__(self, index: int | slice | Sequence[int] | Array) -> Array:
        rows = _rows(index, len(self))
        width = int(self.samples.sizes(rows)[:, 0].max(initial=0))
        found = np.full((len(rows), width), IGNORED if self.is_target else 0, np.int64)
        for row, (tokens, mask) in zip(found, self.samples.read(rows), strict=True):
            if self.is_target:
                np.copyto(row[: len(tokens) - 1], tokens[1:], where=mask[1:])
            else:
                row[: len(tokens) - 1] = tokens[:-1]
        return found[0] if isinstance(index, int | np.integer) else found

    def __array__(self, *args: object, **options: object) -> Array:
        raise TypeError(
            "tokenized samples may exceed memory: take rows, as in x[:8], or all by x[:]"
        )


def samples_of(x: object, y: object) -> TokenSamples | None:
    """Returns the samples whose views are `x` and `y`; None for arrays. Raises UsageError."""
    views = [view for view in (x, y) if isinstance(view, TokenView)]
    if not views:
        return None
    if [view.is_target for view in views] != [False, True] or len(
        {view.samples.digest for view in views}
    ) != 1:
        raise UsageError("pass the x and the y of the same tokenized samples, in this order")
    return views[0].samples


def _rows(index: int | slice | Sequence[int] | Array, count: int) -> Array:
    """Converts an index to row numbers, as numpy would. Raises IndexError."""
    if isinstance(index, slice):
        return np.arange(*index.indices(count))
    rows = np.asarray(index)
    if rows.dtype == bool and rows.shape == (count,):
        return np.flatnonzero(rows)
    if isinstance(index, tuple) or rows.ndim > 1 or (rows.size and rows.dtype.kind not in "iu"):
        raise IndexError("tokenized samples take a row, a slice, or an array of rows")
    rows = rows.astype(np.int64).reshape(-1)
    if rows.size and not -count <= rows.min() <= rows.max() < count:
        raise IndexError(f"there are only {count} samples")
    return np.where(rows < 0, rows + count, rows)


def _digest(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()


class _Selection(TokenSamples):
    def __init__(
        self, base: TokenSamples, count: int, source: Callable[[Array], Array], name: str
    ) -> None:
        self._base, self._count, self._source = base, count, source
        self.top, self.digest = base.top, _digest(base.digest, str(count), name)

    def __len__(self) -> int:
        return self._count

    def sizes(self, rows: Array) -> Array:
        return self._base.sizes(self._source(rows))

    def read(self, rows: Array) -> Iterator[Sample]:
        return self._base.read(self._source(rows))


def concatenate(parts: Sequence[TokenSamples]) -> TokenSamples:
    """Returns the samples of all `parts`, in order, without copying them."""
    return parts[0] if len(parts) == 1 else _Concatenation(parts)


class _Concatenation(TokenSamples):
    def __init__(self, parts: Sequence[TokenSamples]) -> None:
        self._parts, self._starts = tuple(parts), np.cumsum([0, *map(len, parts)])
        self.top = max((part.top for part in parts), default=0)
        self.digest = _digest(*(part.digest for part in parts))

    def __len__(self) -> int:
        return int(self._starts[-1])

    def sizes(self, rows: Array) -> Array:
        found = np.empty((len(rows), 2), np.int64)
        owners, local = self._locate(rows)
        for owner in np.unique(owners):
            found[owners == owner] = self._parts[owner].sizes(local[owners == owner])
        return found

    def read(self, rows: Array) -> Iterator[Sample]:
        owners, local = self._locate(rows)
        readers = {at: self._parts[at].read(local[owners == at]) for at in np.unique(owners)}
        return (next(readers[owner]) for owner in owners)

    def _locate(self, rows: Array) -> tuple[Array, Array]:
        owners = np.searchsorted(self._starts, rows, side="right") - 1
        return owners, rows - self._starts[owners]


# Records


def token_dtype(top: int) -> np.dtype[Any]:
    """The narrowest stored type for tokens up to `top`."""
    return np.dtype("<u2" if top < 1 << 16 else "<u4")


def encode_record(sample: Sample, dtype: np.dtype[Any]) -> bytes:
    bits = b"" if sample.mask[1:].all() else np.packbits(sample.mask).tobytes()
    return sample.tokens.astype(dtype, copy=False).tobytes() + bits


def record_bytes(length: Any, trained: Any, dtype: np.dtype[Any]) -> Any:
    """The size of a record, or the sizes of several."""
    return (length + 1) * dtype.itemsize + (trained < length) * (length // 8 + 1)


def decode_record(record: bytes | memoryview, length: int, dtype: np.dtype[Any]) -> Sample:
    """The inverse of `encode_record`."""
    tokens = np.frombuffer(record, dtype, length + 1)
    if len(record) == tokens.nbytes:
        mask = np.ones(length + 1, bool)
    else:
        bits = np.frombuffer(record, np.uint8, offset=tokens.nbytes)
        mask = np.unpackbits(bits, count=length + 1).view(bool)
    mask[0] = False
    return Sample(tokens, mask)


# Files


class TokenFile(TokenSamples):
    """The samples in a token file, which it keeps open until it is garbage collected.

    Attributes:
        notes: what was passed to `TokenWriter.finish`.

    Raises:
        MalformedError: the file is incomplete, or has another format.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._lock = file, threading.Lock()
        weakref.finalize(self, file.close)
        try:
            end = file.seek(-8, os.SEEK_END)
            size = min(int.from_bytes(file.read(8), "little"), _FOOTER_BYTES_MAX)
            footer = json.loads(self._bytes(end - size, size))
            start, count = footer["records"], footer["samples"]
            if footer["format"] != FORMAT or start + count * _INDEX.itemsize != end - size:
                raise ValueError("it has another format")
            self.top, self.digest, self.notes = footer["top"], footer["digest"], footer["notes"]
            self._dtype = np.dtype(footer["dtype"])
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise MalformedError(f"a token file is damaged: {error}") from None
        self._index: Array = np.empty(0, _INDEX)
        if count:
            self._index = np.memmap(file, _INDEX, "r", start, (count,))

    def __len__(self) -> int:
        return len(self._index)

    def sizes(self, rows: Array) -> Array:
        entries = self._index[rows]
        return np.stack([entries["length"], entries["trained"]], axis=1).astype(np.int64)

    def read(self, rows: Array) -> Iterator[Sample]:
        for offset, length, trained in self._index[rows].tolist():
            record = self._bytes(offset, record_bytes(length, trained, self._dtype))
            yield decode_record(record, length, self._dtype)

    def _bytes(self, offset: int, size: int) -> bytes:
        with self._lock:
            self._file.seek(offset)
            return self._file.read(size)


class TokenWriter:
    """Writes a token file in constant memory. Its methods raise ResourceError if the disk is full.

    Args:
        vocabulary: all tokens are less.
        file: an empty file, open for writing and reading; by default a temporary one.

    Attributes:
        samples, tokens, size_bytes: how many were added, their lengths, and their records' size.
    """

    def __init__(self, vocabulary: int, file: IO[bytes] | None = None) -> None:
        self._vocabulary, self._dtype = vocabulary, token_dtype(vocabulary - 1)
        self._hash, self._top = hashlib.sha256(), 0
        self.samples = self.tokens = self.size_bytes = 0
        with file_errors(_NOT_WRITTEN):
            self._file = file or tempfile.TemporaryFile(prefix="p2pnet-data-")  # noqa: SIM115
            self._index = tempfile.TemporaryFile(prefix="p2pnet-data-")  # noqa: SIM115
        self._discard = weakref.finalize(self, _close, self._file, self._index)

    def add(
        self, tokens: Sequence[int] | Array, mask: Sequence[bool] | Array | None = None
    ) -> bool:
        """Adds a sample, up to its last target. Returns False, and skips it, if it has no target.

        Without a `mask`, all tokens but the first are targets.

        Raises:
            UsageError: a token is not in the vocabulary.
        """
        ids = np.asarray(tokens)
        is_target = np.ones(len(ids), bool) if mask is None else np.array(mask, bool)
        if ids.ndim != 1 or is_target.shape != ids.shape:
            raise UsageError("a sample is a sequence of tokens, with a mask of the same length")
        is_target[:1] = False
        if not len(targets := is_target.nonzero()[0]):
            return False
        length = int(targets[-1])
        ids, is_target = ids[: length + 1], is_target[: length + 1]
        least, top = int(ids.min()), int(ids.max())
        if least < 0 or top >= self._vocabulary:
            raise UsageError(
                f"there is a token {least if least < 0 else top}, but the vocabulary has the "
                f"tokens 0 to {self._vocabulary - 1}"
            )
        record = encode_record(Sample(ids, is_target), self._dtype)
        entry = _ENTRY.pack(self.size_bytes, length, len(targets))
        with file_errors(_NOT_WRITTEN):
            self._file.write(record)
            self._index.write(entry)
        self._hash.update(entry + record)
        self._top, self.tokens = max(self._top, top), self.tokens + length
        self.samples, self.size_bytes = self.samples + 1, self.size_bytes + len(record)
        return True

    def finish(self, notes: Any = None) -> TokenFile:
        """Completes the file, with any JSON value as its `notes`, and returns its samples."""
        footer = {
            "format": FORMAT,
            "samples": self.samples,
            "records": self.size_bytes,
            "dtype": self._dtype.str,
            "top": self._top,
            "digest": self._hash.hexdigest(),
            "notes": notes,
        }
        text = json.dumps(footer).encode()
        with file_errors(_NOT_WRITTEN), self._index:
            self._index.seek(0)
            shutil.copyfileobj(self._index, self._file)
            self._file.write(text + len(text).to_bytes(8, "little"))
            self._file.flush()
        self._discard.detach()
        return TokenFile(self._file)


def write_samples(samples: Iterable[tuple[Any, Any]], vocabulary: int) -> TokenFile:
    """Writes pairs of tokens and mask to a temporary file. Raises as `TokenWriter.add`."""
    writer = TokenWriter(vocabulary)
    for tokens, mask in samples:
        writer.add(tokens, mask)
    return writer.finish()


def cut(tokens: Array, max_length: int) -> list[Array]:
    """Cuts a text's tokens into samples that overlap by one token, so that no target is lost."""
    return [tokens[at : at + max_length + 1] for at in range(0, len(tokens) - 1 or 1, max_length)]


def _close(*files: IO[bytes]) -> None:
    for file in files:
        with suppress(OSError):  # flushing fails again on a full disk
            file.close()
