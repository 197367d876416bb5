"""Streams text, and the records of JSON, CSV and Parquet files. Any text may be compressed."""

from __future__ import annotations

import csv
import gzip
import io
import json
import re
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import IO, Any, NamedTuple, TextIO, cast

from p2pnet.base.text import encoding_of, not_utf8
from p2pnet.data.column_selection import column_key, unique_names
from p2pnet.errors import MalformedError, UsageError

Numbered = tuple[str, int, str]
"""A record's unit (LINE, or ROW in a file without lines), its number, and its JSON text."""

IsHeader = Callable[[list[str], list[list[str]]], bool]
"""Whether some lowercase cells are the columns' names, given one or more rows below them."""

JSON_SUFFIXES = (".jsonl", ".ndjson", ".json")  # of records, for language models
COMPRESSED = (".gz", ".zst", ".zstd")
LINE, ROW = "line", "row"
RECORD_CHARS_MAX = 64 << 20
_BUFFER_CHARS = 1 << 18
_PARQUET_ROWS = 64
_TITLE_ROWS_MAX = 10
_ROWS_COMPARED = 20  # with a possible header
_HEADER_CHARS = 1 << 16
_BETWEEN = re.compile(r"[\s,]*")
_UNDECODED = re.compile("[\udc80-\udcff]")


def plain_suffix(path: Path) -> str:
    """A file's suffix in lower case, apart from that of its compression."""
    return (path.with_suffix("") if path.suffix.lower() in COMPRESSED else path).suffix.lower()


@contextmanager
def open_binary(path: Path, raw: IO[bytes] | None = None) -> Iterator[IO[bytes]]:
    """Opens a file, or reads `raw` as that file, and decompresses it according to its suffix.

    Raises:
        OSError: it cannot be read.
        MalformedError: the compressed data is damaged.
    """
    import zstandard

    with ExitStack() as stack:
        file: Any = raw or stack.enter_context(path.open("rb"))
        if path.suffix.lower() == ".gz":
            file = gzip.GzipFile(fileobj=file)
        elif path.suffix.lower() in COMPRESSED:
            file = io.BufferedReader(_Zstandard(file))
        try:
            yield file
        except (EOFError, zlib.error, gzip.BadGzipFile, zstandard.ZstdError):
            raise MalformedError("its compressed data is damaged or incomplete") from None


class _Zstandard(io.RawIOBase):
    """Decompresses a stream. The library's own reader takes a truncated file for a complete one."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._ready = file, memoryview(b"")
        self._frame: Any = None

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        import zstandard

        while not self._ready:
            is_between = self._frame is None or self._frame.eof
            unused = self._frame.unused_data if self._frame and is_between else b""
            if not (data := unused or self._file.read(1 << 10)):  # expands to 32 MiB at most
                if is_between:
                    return 0
                raise EOFError
            if is_between:
                self._frame = zstandard.ZstdDecompressor(max_window_size=1 << 31).decompressobj()
            self._ready = memoryview(self._frame.decompress(data))
        size = min(len(buffer), len(self._ready))
        buffer[:size], self._ready = self._ready[:size], self._ready[size:]
        return size


@contextmanager
def open_decoded(path: Path, raw: IO[bytes]) -> Iterator[TextIO]:
    """Reads a file from its start, with Unix line endings. Invalid UTF-8 becomes surrogates.

    Raises:
        MalformedError: it is damaged.
    """
    raw.seek(0)
    with open_binary(path, raw) as file:
        encoding = encoding_of(cast("io.BufferedReader", file).peek(4))
        errors = "surrogateescape" if encoding.startswith("utf-8") else "strict"
        text = io.TextIOWrapper(file, encoding, errors)
        try:
            yield text
        except UnicodeError:
            raise MalformedError("it is not text, or is damaged") from None
        finally:
            if not file.closed:
                text.detach()


def invalid_at(text: str) -> int | None:
    """In a text from `open_decoded`, the position of the first byte that was not UTF-8."""
    found = None if text.isascii() else _UNDECODED.search(text)
    return None if found is None else found.start()


def _check_utf8(text: str, line: int) -> str:
    """Returns a text that starts in `line`. Raises MalformedError."""
    if (at := invalid_at(text)) is not None:
        if "\0" in text:
            raise MalformedError("it is not text, or is damaged")
        raise not_utf8(line + text.count("\n", 0, at))
    return text


def check_line(text: str, line: int) -> str:
    """Returns a line of `lines_of`. Raises MalformedError if it is too long, or was not UTF-8."""
    if len(text) > RECORD_CHARS_MAX:
        raise MalformedError(f"line {line} has over {RECORD_CHARS_MAX >> 20} MiB: split it")
    return _check_utf8(text, line)


def lines_of(file: TextIO) -> Iterator[tuple[int, str]]:
    """Yields the numbered lines, each cut off one character beyond RECORD_CHARS_MAX."""
    for number, line in enumerate(iter(partial(file.readline, RECORD_CHARS_MAX + 1), ""), start=1):
        yield number, line
        rest = line
        while rest and not rest.endswith("\n"):
            rest = file.readline(_BUFFER_CHARS)


# JSON


def json_lines(path: Path, raw: IO[bytes]) -> Iterator[Numbered]:
    """Yields the lines that are not empty. `check_line` tells whether one can be used."""
    with open_decoded(path, raw) as file:
        for number, line in lines_of(file):
            # `cat` of files from Windows leaves their byte order marks.
            text = line if len(line) > RECORD_CHARS_MAX else line.lstrip("\ufeff").strip()
            if text:
                yield LINE, number, text


def json_records(path: Path, raw: IO[bytes], name: str) -> Iterator[Numbered]:
    """Like `json_lines`, also for an array, or for objects that span several lines.

    Raises:
        UsageError, MalformedError: a file in one of those two forms is not JSON.
    """
    with open_decoded(path, raw) as file:
        first, more, _ = file.read(_BUFFER_CHARS).lstrip().partition("\n")
    if first.startswith("[") or (more and not first.rstrip().endswith("}")):
        with open_decoded(path, raw) as file:
            yield from _JsonValues(file, name)
    else:
        yield from json_lines(path, raw)


class _JsonValues:
    """The items of a JSON array, or a sequence of objects that span several lines."""

    def __init__(self, file: TextIO, name: str) -> None:
        self._file, self._name = file, name
        self._text, self._at, self._line = "", 0, 1  # the buffer, and the position in it
        self._decoder = json.JSONDecoder()

    def __iter__(self) -> Iterator[Numbered]:
        in_array = self._next_char() == "["
        unit = ROW if in_array and "\n" not in self._text.strip() else LINE
        self._at += in_array
        count = 0
        while (char := self._next_char()) and not (in_array and char == "]"):
            count, line = count + 1, self._line
            yield unit, line if unit == LINE else count, self._value()
        if in_array and not char:
            raise UsageError(f"{self._name} ends before its closing ]: is it complete?")
        self._at += in_array
        if self._next_char():
            raise UsageError(
                f"{self._name}, line {self._line}, comes after the closing ]: write one array of "
                'objects, or an object such as {"messages": [...]} in each line'
            )

    def _read(self) -> bool:
        """Doubles the unread part of the buffer; False at the end of the file."""
        rest = self._text[self._at :]
        more = self._file.read(max(_BUFFER_CHARS, len(rest)))
        self._text, self._at = rest + _check_utf8(more, self._line + rest.count("\n")), 0
        return bool(more)

    def _advance(self, end: int) -> str:
        passed, self._at = self._text[self._at : end], end
        self._line += passed.count("\n")
        return passed

    def _next_char(self) -> str:
        """Skips to the next value, and returns its first character; "" at the end."""
        while True:
            between = _BETWEEN.match(self._text, self._at)
            assert between is not None
            self._advance(between.end())
            if self._at < len(self._text) or not self._read():
                return self._text[self._at : self._at + 1]

    def _value(self) -> str:
        while True:
            try:
                return self._advance(self._decoder.raw_decode(self._text, self._at)[1])
            except RecursionError:
                line, why = self._line, "it is nested too deeply"
            except json.JSONDecodeError as error:
                line, why = self._line + self._text.count("\n", self._at, error.pos), error.msg
                why += f", found {self._text[error.pos : error.pos + 20]!r}"
                # A string cannot span lines, so an error before the last line is final.
                may_go_on = self._text.find("\n", error.pos) < 0
                if may_go_on and len(self._text) - self._at < RECORD_CHARS_MAX and self._read():
                    continue
            raise UsageError(f"{self._name}, line {line}, is not JSON: {why}")


# CSV


class Header(NamedTuple):
    """A table's column names, which end in `line`.

    Attributes:
        names: "" for a column that is not read, since it has no name or is hidden.
        headings: as they were written.
        is_spaced: if not, a cell's leading spaces are text.
    """

    line: int
    names: list[str]
    headings: list[str]
    separator: str = ","
    is_spaced: bool = False

    def numbered_names(self) -> list[str]:
        """The names, of which a repeated one gets a number."""
        unique = iter(unique_names([name for name in self.names if name]))
        return [name and next(unique) for name in self.names]

    def check_unique(self, file: str, used: Collection[str]) -> None:
        """Raises UsageError if two columns have one of the `used` names."""
        counts = Counter(map(column_key, filter(None, self.names)))
        for name in sorted(used):
            if counts[column_key(name)] > 1:
                raise UsageError(f"{file} has two columns named {name!r}: rename one")


def named_cells(where: str, header: Header, keys: list[str], cells: list[str]) -> dict[str, str]:
    """A row's cells by `Header.numbered_names`. Raises UsageError if it is the header again."""
    row = {key: cell for key, cell in zip(keys, cells, strict=False) if key}
    if list(row.values()) == [name for name in header.names if name]:
        raise UsageError(f"{where}, repeats the columns' names: leave it out")
    return row


def first_header(
    candidates: Iterable[tuple[Header, Iterable[list[str]]]], is_header: IsHeader
) -> Header | None:
    """Finds the header, below any title, among a table's first rows and the rows below each."""
    for header, rows in islice(candidates, _TITLE_ROWS_MAX + 1):
        below = list(islice(rows, _ROWS_COMPARED)) or [[]]
        if is_header([name.lower() for name in header.names], below):
            return header
    return None


def csv_header(path: Path, raw: IO[bytes], is_header: IsHeader) -> Header | None:
    """`first_header` of a CSV file. Raises MalformedError."""
    with open_decoded(path, raw) as file:
        start = file.read(_HEADER_CHARS) + file.readline(RECORD_CHARS_MAX)
    return first_header(_csv_candidates(start.split("\n")), is_header)


def _csv_candidates(lines: list[str]) -> Iterator[tuple[Header, Iterator[list[str]]]]:
    declared = ""
    for at, line in enumerate(lines):
        if re.fullmatch("sep=.", line.strip(), re.IGNORECASE):  # as Excel writes it
            declared = line.strip()[-1]
            continue
        separator = declared or _separator_of(line)
        rest = (f"{each}\n" for each in lines[at:])
        is_spaced = f"{separator} " in line
        rows = _csv_reader(rest, delimiter=separator, skipinitialspace=is_spaced)
        headings = next(rows)  # which may span several lines
        names = [cell.strip() for cell in headings]
        if names:
            names[0] = names[0].lstrip("# ")  # numpy.savetxt writes "# " in front
        yield Header(at + rows.line_num, names, headings, separator, is_spaced), rows


def _csv_reader(lines: Iterable[str], **dialect: Any) -> Any:
    csv.field_size_limit(max(csv.field_size_limit(), _HEADER_CHARS + RECORD_CHARS_MAX + 1))
    return csv.reader(lines, **dialect)


def _separator_of(header: str) -> str:
    """Beside bare semicolons or tabs, a comma before a space or between digits is a cell's."""
    if re.search(r"[;\t]\S", header):
        header = re.sub(r", |\d,\d", "", header)
    return max(",;\t|", key=header.count)


def csv_rows(
    path: Path, raw: IO[bytes], name: str, header: Header
) -> Iterator[tuple[int, list[str]]]:
    """Yields the rows below the header that are not empty, with their lines.

    Raises:
        UsageError, MalformedError: the file is not CSV.
    """
    above, separator = header.line, header.separator
    lines: list[str] = []  # of the current row

    def read(file: TextIO) -> Iterator[str]:
        for number, text in lines_of(file):
            check_line(text, number)
            if number > above:
                lines.append(text)
                yield text

    with open_decoded(path, raw) as file:
        rows = _csv_reader(read(file), delimiter=separator, skipinitialspace=header.is_spaced)
        line = above + 1
        try:
            for parsed in rows:
                _check_quotes(lines, header)
                for at, cells in enumerate(_unquoted_rows(lines, header) or [parsed], start=line):
                    if any(map(str.strip, cells)):
                        yield at, cells
                line += len(lines)
                lines.clear()
        except csv.Error as error:
            raise UsageError(f"{name}, line {line}, is not CSV: {error}") from None


def _check_quotes(lines: list[str], header: Header) -> None:
    """Raises csv.Error if a row's quote is not closed, or more than spaces follow it."""
    if '"' in (text := "".join(lines)):
        text = re.sub(rf'" +(?={re.escape(header.separator)}|$)', '"', text)
        dialect: Any = {"delimiter": header.separator, "skipinitialspace": header.is_spaced}
        next(csv.reader([text], strict=True, **dialect))


def csv_records(
    path: Path, raw: IO[bytes], name: str, header: Header
) -> Iterator[tuple[int, dict[str, str]]]:
    """Like `csv_rows`, with the cells by `Header.numbered_names`."""
    keys = header.numbered_names()
    for line, cells in csv_rows(path, raw, name, header):
        where = f"{name}, line {line}"
        check_width(where, header, cells)
        yield line, named_cells(where, header, keys, cells)


def _unquoted_rows(lines: list[str], header: Header) -> list[list[str]]:
    """The lines that quotes have joined to one row, if each is a full row of a TSV file.

    Many such files use no quoting, so their quotation marks are text.
    """
    if header.separator != "\t" or len(lines) == 1:
        return []
    rows = [line.removesuffix("\n").split("\t") for line in lines]
    are_full = all(len(cells) == len(header.names) and all(cells) for cells in rows)
    return rows if are_full else []


def check_width(where: str, header: Header, cells: list[str]) -> None:
    """Raises UsageError if a CSV row's cells may have moved to other columns."""
    if len(cells) == len(header.names):
        return
    named = max(at for at, name in enumerate(header.names) if name) + 1
    if any(cells[named:]) or len(cells) < named:
        raise UsageError(
            f"{where}, has {len(cells)} columns, not {named} as their names: put texts that "
            f"contain {header.separator!r} or a line break in double quotes"
        )


# Parquet


def parquet_records(raw: IO[bytes], name: str, column: str = "") -> Iterator[dict[str, Any]]:
    """Yields the rows, or only their `column`. Raises MalformedError, or KeyError(*columns)."""
    from pyarrow import ArrowException, parquet

    try:
        table = parquet.ParquetFile(raw, buffer_size=1 << 20, pre_buffer=False)
        if column and column not in table.schema_arrow.names:
            raise KeyError(*table.schema_arrow.names)
        columns = [column] if column else None
        for batch in table.iter_batches(_PARQUET_ROWS, columns=columns, use_threads=False):
            yield from batch.to_pylist()
    except (ArrowException, UnicodeError) as error:
        raise MalformedError(f"it is not Parquet, or is damaged ({error})") from None
