"""Reads the documents of a `text:` reference as a stream: a file, directory, pattern or URL.

A text file is one document. In JSON and Parquet files, each record's `text` is one, or the column
that is named. Files may be compressed with gzip or Zstandard. What is not text is skipped, counted
and named.
"""

from __future__ import annotations

import codecs
import glob
import hashlib
import json
import os
import re
import shutil
import tempfile
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import IO, Any

import numpy as np

from p2pnet.base.tasks import check_cancelled
from p2pnet.base.text import counted, listed, printable
from p2pnet.base.waits import working
from p2pnet.data.downloads import DIGEST_MARK, URLS, RemoteFile, check_digest, downloaded, name_in
from p2pnet.data.files import read_errors
from p2pnet.data.record_files import (
    COMPRESSED,
    LINE,
    RECORD_CHARS_MAX,
    ROW,
    Numbered,
    csv_header,
    csv_records,
    invalid_at,
    json_lines,
    json_records,
    open_decoded,
    parquet_records,
    plain_suffix,
)
from p2pnet.data.references import Reference, glob_bucket, is_pattern, parse_reference
from p2pnet.data.split_files import with_files
from p2pnet.data.token_cache import file_identity
from p2pnet.data.token_samples import Array
from p2pnet.errors import MalformedError, UsageError

Document = Iterable[str]  # in pieces

CORPUS_FILES_MAX = 1_000_000
PIECE_CHARS = 1 << 16
SKIPPED_NAMED_MAX = 5  # of the skipped files or records, per reason
REASONS_MAX = 8
COLUMN = "text"
_LINES, _TABLES = (".jsonl", ".ndjson"), (".csv", ".tsv")
_QUICK_BYTES = 16 << 20
_CELLS_CHECKED = 32
_NUMBER = re.compile(r"[\W\d]*(e[-+]?\d+)?|true|false|nan|n/?a|null", re.IGNORECASE)
_NOT_UTF8 = "not UTF-8; convert with iconv"


class Corpus:
    """The documents in the files that `place` names.

    Files are read in a fixed pseudo-random order, so that any range of samples is representative.
    Hidden files are left out, unless they are named.

    Args:
        column: the records' text, if it is not `text`. CSV files have records only with it, or in
            a dataset.
        files: those of a dataset's split, as in `Reference`.

    Attributes:
        count: how many documents have been read.

    Raises:
        UsageError: there are no such files, or too many.
    """

    def __init__(self, place: str, column: str = "", files: Mapping[str, Path] = {}) -> None:
        self.place, self._column, self._has_tables = place, column or COLUMN, bool(column or files)
        self._titles = {str(path): title for title, path in files.items()}
        self.files = _shuffled(list(self._titles)) if files else _list(place)
        self.count = 0
        self._skipped: dict[tuple[str, str, str], tuple[int, list[str]]] = {}
        self._done = self._size = self._total = 0
        self._raw: IO[bytes] | None = None

    @property
    def is_one_text(self) -> bool:
        """Whether `place` names a single uncompressed file."""
        is_named = self.files == [os.path.expanduser(self.place)] and not self._has_tables
        return is_named and _name(self.files[0]).suffix.lower() not in (*COMPRESSED, ".parquet")

    def identity(self) -> str | None:
        """Returns a digest that changes with the files; None if that cannot be told in advance."""
        digest = hashlib.sha256(json.dumps([self._column, self._has_tables]).encode())
        for file in self.files:
            found: object = file.partition(DIGEST_MARK)[2]
            if not file.startswith(URLS):
                with read_errors(Path(file)):
                    found = os.path.isfile(file) and file_identity(Path(file))
            elif not found:
                remote = RemoteFile(file)
                found = remote.tag and [remote.tag, remote.size_bytes]
            if not found:
                return None
            digest.update(json.dumps([file, found]).encode())
        return digest.hexdigest()

    @property
    def share_read(self) -> float:
        """How far `documents` has come, from 0 to 1."""
        inside = 0.0
        if (raw := self._raw) is not None and not raw.closed:
            inside = raw.tell() / max(1, os.fstat(raw.fileno()).st_size)
        return min(1.0, (self._done + inside * self._size) / max(1, self._total))

    def documents(self) -> Generator[Document]:
        """Yields the documents. Each must be read before the next one is requested.

        Raises:
            UsageError: there is none, or a file cannot be read.
            ResourceError: a download fails.
        """
        self.count, self._skipped, self._done = 0, {}, 0
        self._total = sum(map(_weight, self.files))
        for file in self.files:
            self._size, title = _weight(file), self._titles.get(file, file)
            count_before = self.count
            with _local(file) as path, read_errors(path), path.open("rb") as self._raw:
                try:
                    for document in self._read(_name(file), title, self._raw):
                        self.count += 1
                        yield document
                except _NotTextError as error:
                    self._skip("file", error.reason, f"{title}{error.where}")
                except MalformedError as error:
                    if len(self.files) == 1:
                        raise
                    verb = "skipped the rest of" if self.count > count_before else "skipped"
                    self._skip("file", str(error), title, verb)
            self._done += self._size
        if not self.count:
            raise UsageError("; ".join([f"{self.place} has no text", *self.skipped()]))

    def skipped(self) -> list[str]:
        """Says, for each reason, how many files or records were not read as such, and the first."""
        found = []
        for (verb, kind, reason), (count, names) in self._skipped.items():
            more = ", ..." if count > len(names) else ""
            found.append(f"{verb} {counted(count, kind)} ({reason}): {', '.join(names)}{more}")
        return found

    def _skip(self, kind: str, reason: str, name: str, verb: str = "skipped") -> None:
        check_cancelled()
        if len(self._skipped) >= REASONS_MAX and (verb, kind, reason) not in self._skipped:
            reason = reason.partition(";")[0]  # without the columns, which may differ each time
        count, names = self._skipped.get((verb, kind, reason), (0, []))
        self._skipped[verb, kind, reason] = count + 1, [*names, printable(name)][:SKIPPED_NAMED_MAX]

    def _read(self, name: Path, file: str, raw: IO[bytes]) -> Iterator[Document]:
        column = self._column
        text_of = partial(_json_text, column)
        if name.suffix.lower() == ".parquet":
            yield from self._texts(file, _parquet_texts(file, raw, column))
            return
        if (suffix := plain_suffix(name)) in _LINES:
            yield from self._texts(file, map(text_of, json_lines(name, raw)))
            return
        is_large = os.fstat(raw.fileno()).st_size > _QUICK_BYTES
        with working(f"checking that {name} is text") if is_large else nullcontext():
            _check_text(name, raw)  # first, so that no part of a bad file is used
        if suffix in _TABLES and self._has_tables:
            with self._syntax_errors("CSV"):
                yield from self._texts(file, _csv_texts(name, raw, file, column))
            return
        if suffix == ".json":
            if self._has_tables or _begins_with_record(name, raw):
                with self._syntax_errors("JSON"):
                    yield from self._texts(file, map(text_of, json_records(name, raw, file)))
                return
            self._skip("file", f'as plain text: JSON without a "{COLUMN}"', file, "read")
        elif column != COLUMN:
            raise _NotTextError("plain text has no columns")
        yield _pieces(name, raw)

    @contextmanager
    def _syntax_errors(self, syntax: str) -> Iterator[None]:
        """Among several files, treats one that cannot be parsed like any damaged one."""
        try:
            yield
        except UsageError:
            if len(self.files) == 1:
                raise
            raise MalformedError(
                f"invalid or incomplete {syntax}; name it alone to see where"
            ) from None

    def _texts(self, file: str, records: Iterable[tuple[str, int, Any]]) -> Iterator[Document]:
        for unit, number, text in records:
            if isinstance(text, str) and text:
                yield (text[at : at + PIECE_CHARS] for at in range(0, len(text), PIECE_CHARS))
            else:
                reason = text.reason if isinstance(text, _NotTextError) else f'no "{self._column}"'
                self._skip("record", reason, f"{file} {unit} {number}")


def open_corpus(ref: str, *, held_out: bool = False) -> Corpus:
    """Opens what follows `text:` in a reference, without a range. Raises UsageError."""
    return corpus_of(with_files(parse_reference(ref), held_out=held_out, is_corpus=True))


def corpus_of(named: Reference) -> Corpus:
    """Like `open_corpus`, for the result of `with_files`."""
    place, columns = named.place, named.choice.columns
    if named.choice.label or len(columns) > 1:
        raise UsageError(f"{place} is read as texts: give no --label, and one name as --columns")
    if named.sha256 and place.startswith(URLS) and not named.files:
        place += DIGEST_MARK + named.sha256
    elif named.sha256:
        with read_errors(path := next(iter(named.files.values()), Path(place).expanduser())):
            check_digest(path, named.sha256, place)
    return Corpus(place, "".join(columns), named.files)


def names_text_column(named: Reference) -> bool:
    """Whether the one column that a reference selects has texts, which cannot be features."""
    if named.choice.label or len(named.choice.columns) != 1:
        return False
    if plain_suffix(_name(named.place)) in (*_LINES, ".json"):
        return True
    with suppress(UsageError):  # the table's reader says what is wrong
        corpus = corpus_of(named)
        if not corpus.files[0].startswith(URLS):
            with closing(corpus.documents()) as documents:
                cells = ["".join(document) for document in islice(documents, _CELLS_CHECKED)]
            return 2 * sum(_NUMBER.fullmatch(cell) is None for cell in cells) > len(cells)
    return False


class _NotTextError(Exception):
    def __init__(self, reason: str, where: str = "") -> None:
        self.reason, self.where = reason, where


def _list(place: str) -> list[str]:
    path = os.path.expanduser(place)
    if is_pattern(place) and place.startswith("s3://"):
        files = glob_bucket(place)
    elif place.startswith(URLS):
        return [place]
    elif os.path.isdir(path):
        files = _distinct(_walk(path))
    elif is_pattern(place):
        files = _distinct(glob.iglob(path, recursive=True))
    else:
        with read_errors(Path(path)):
            os.stat(path)
        return [path]
    if not files:
        raise UsageError(f"no file matches {place}: check the path, and put a pattern in quotes")
    return _shuffled(files)


def _shuffled(files: list[str]) -> list[str]:
    root = os.path.commonpath(files) or "."  # so that a copy elsewhere has the same order

    def rank(file: str) -> bytes:
        name = os.path.relpath(file, root).replace(os.sep, "/")
        return hashlib.sha256(os.fsencode(name)).digest()

    return sorted(files, key=rank)


def _walk(root: str) -> Iterator[str]:
    def fail(error: OSError) -> None:
        raise UsageError(f"{error.filename} cannot be read: {error.strerror}")

    seen = set()
    for folder, folders, names in os.walk(root, onerror=fail, followlinks=True):
        is_new = (real := os.path.realpath(folder)) not in seen
        seen.add(real)
        folders[:] = sorted(name for name in folders if is_new and not name.startswith("."))
        yield from (os.path.join(folder, name) for name in names if not name.startswith("."))


def _distinct(paths: Iterable[str]) -> list[str]:
    """Returns the regular files, each once, however many symbolic links lead to it."""
    found: dict[str, str] = {}
    for path in filter(os.path.isfile, paths):
        real = os.path.realpath(path)
        found[real] = min(path, found.get(real, path))
        if len(found) > CORPUS_FILES_MAX:
            raise UsageError(
                f"a corpus has up to {CORPUS_FILES_MAX:,} files: put them into .jsonl files"
            )
    return list(found.values())


def _name(file: str) -> Path:
    return name_in(file) if file.startswith(URLS) else Path(file)


def _weight(file: str) -> int:
    """A file's size, for progress reports; remote files count alike."""
    return os.path.getsize(file) if os.path.isfile(file) else 1


@contextmanager
def _local(file: str) -> Iterator[Path]:
    """A regular file with the content of a file, URL or pipe."""
    if file.startswith(URLS):
        with downloaded(file) as path:
            yield path
    elif os.path.isfile(file):
        yield Path(file)
    else:
        with tempfile.TemporaryDirectory(prefix="p2pnet-") as folder:
            path = Path(folder, "copy")
            with path.open("wb") as copy, read_errors(Path(file)), open(file, "rb") as pipe:
                shutil.copyfileobj(pipe, copy)
                copy.flush()
            yield path


def _pieces(name: Path, raw: IO[bytes]) -> Iterator[str]:
    with read_errors(name), open_decoded(name, raw) as text:
        yield from iter(partial(text.read, PIECE_CHARS), "")


def _check_text(name: Path, raw: IO[bytes]) -> None:
    """Raises _NotTextError unless the whole file is text."""
    line, piece = 1, ""
    try:
        with open_decoded(name, raw) as text:
            for piece in iter(partial(text.read, PIECE_CHARS), ""):
                check_cancelled()
                if "\0" in piece:
                    raise _NotTextError("binary")
                if (at := invalid_at(piece)) is not None:
                    line += piece.count("\n", 0, at)
                    raise _NotTextError(_NOT_UTF8, f" line {line}")
                line += piece.count("\n")
    except MalformedError as error:
        raise _NotTextError(str(error)) from None
    if not piece:
        raise _NotTextError("empty")


def _begins_with_record(name: Path, raw: IO[bytes]) -> bool:
    with suppress(UsageError):  # it is not JSON
        for record in json_records(name, raw, str(name)):
            return isinstance(_json_text(COLUMN, record)[2], str)
    return False


def _json_text(column: str, record: Numbered) -> tuple[str, int, Any]:
    """Replaces a record's JSON by its text, or by why it has none."""
    unit, number, text = record
    if len(text) > RECORD_CHARS_MAX:
        return unit, number, _NotTextError(f"over {RECORD_CHARS_MAX:,} characters")
    if invalid_at(text) is not None:
        return unit, number, _NotTextError(_NOT_UTF8)
    try:
        found = json.loads(text)
    except (ValueError, RecursionError):
        return unit, number, _NotTextError("not JSON")
    if isinstance(found, dict) and found and column not in found:
        return unit, number, _no_column(column, found)
    return unit, number, found.get(column) if isinstance(found, dict) else None


def _no_column(column: str, names: Iterable[str]) -> _NotTextError:
    others = printable(listed([name[:40] for name in names]))
    return _NotTextError(f'no "{column}"; --columns chooses among {others}')


def _csv_texts(
    name: Path, raw: IO[bytes], file: str, column: str
) -> Iterator[tuple[str, int, Any]]:
    def names_column(header: list[str], _: object) -> bool:
        return column.lower() in header

    if (header := csv_header(name, raw, names_column)) is None:
        first = csv_header(name, raw, lambda *_: True)
        raise _no_column(column, first.names if first else ())
    key = next(each for each in header.names if each.lower() == column.lower())
    header.check_unique(file, [key])
    for line, row in csv_records(name, raw, file, header):
        yield LINE, line, row[key]


def _parquet_texts(file: str, raw: IO[bytes], column: str) -> Iterator[tuple[str, int, Any]]:
    try:
        for number, row in enumerate(parquet_records(raw, file, column), start=1):
            yield ROW, number, row[column]
    except KeyError as error:
        raise _no_column(column, error.args) from None


class TextInMemory(Corpus):
    """A corpus of one document, given as the array of its UTF-8 bytes, and the last of them."""

    def __init__(self, place: str, text: Array, last: Array) -> None:
        self.place, self.files, self.count, self._skipped = place, [], 1, {}
        self._parts, self._raw = (text, last), None
        self._done, self._size, self._total = 0, 0, len(text)

    def identity(self) -> str:
        digest = hashlib.sha256()
        for part in self._parts:
            digest.update(np.ascontiguousarray(part).data)
        return digest.hexdigest()

    def documents(self) -> Generator[Document]:
        yield codecs.iterdecode(self._pieces(), "utf-8", "replace")

    def _pieces(self) -> Iterator[bytes]:
        text, last = self._parts
        for self._done in range(0, len(text), PIECE_CHARS):
            yield text[self._done : self._done + PIECE_CHARS].tobytes()
        yield last.tobytes()
