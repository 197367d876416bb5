"""Where records come from: files, a URL, a program, or a dataset that peers store.

A stored dataset holds JSON lines, padded to rows of equal length, so that any peer can hold it. The
line `[NUMBER, RECORD]` is a record with its original line, and `{"file", "unit"}` says where the
following ones came from. It also has `date_ms` if they are older than the dataset.
"""

from __future__ import annotations

import glob
import hashlib
import io
import json
import logging
import os
import tempfile
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from numbers import Number
from pathlib import Path
from typing import IO, Any, cast

import numpy as np

from p2pnet.base.command_advice import UnclearColumnsError
from p2pnet.base.redaction import public_name
from p2pnet.base.text import printable
from p2pnet.client import datasets
from p2pnet.client.session import Session
from p2pnet.data.arrays import ARRAY_SUFFIXES as TABLES
from p2pnet.data.arrays import Array, Samples
from p2pnet.data.column_selection import ALL_COLUMNS, ColumnsError, Selection
from p2pnet.data.downloads import URLS, RemoteFile, check_digest, downloaded, name_in
from p2pnet.data.files import read_errors
from p2pnet.data.labels import normalize_name, quoted
from p2pnet.data.record_files import COMPRESSED, LINE, ROW, plain_suffix
from p2pnet.data.references import Reference, files_of, is_pattern, public_source
from p2pnet.data.sheets import SHEETS
from p2pnet.data.table_rows import Table, column_key, with_class_names
from p2pnet.data.token_cache import file_identity
from p2pnet.errors import ForgedError, UsageError, file_errors
from p2pnet.language.data.columns import PROGRAM_DATA, Cells, Columns
from p2pnet.language.data.messages import SkippedError, decoded
from p2pnet.language.data.questions import CONVERSATION_KEYS
from p2pnet.language.data.records import CHAT_TEMPLATE, NEEDED_KEYS, parse_problem, parse_record
from p2pnet.language.data.report import KEYS_MAX, Place
from p2pnet.language.data.rows import (
    JSON,
    RECORD_SUFFIXES,
    Row,
    are_record_columns,
    has_records,
    is_table_of_records,
    read_rows,
    table_row_json,
    without_class_labels,
)
from p2pnet.language.data.unread_inputs import with_all_inputs
from p2pnet.language.data.unread_keys import without_unread
from p2pnet.language.data.untrained_labels import check_label_is_trained
from p2pnet.net.object_store import path_of
from p2pnet.records import earlier_formats
from p2pnet.records.datasets import RECORD_ROW_BYTES, OpenDataset
from p2pnet.records.record_lines import split_lines
from p2pnet.v1.records_pb2 import Dataset, Records

log = logging.getLogger(__name__)

_ROWS_CHECKED = 100  # when files are opened, before there is a model
_NO_DATE = datetime(2026, 1, 1, tzinfo=UTC)


class RecordSource(ABC):
    """Records that can be read any number of times.

    Attributes:
        date: when they were written, in UTC so that it is the same everywhere; see `RecordEncoder`.
        share_read: how far `rows` has come, from 0 to 1.
        left_out: the columns of their table that were not chosen.
        is_raw: each gets `CHAT_TEMPLATE` set to false.
        merges_spellings: as in the `Selection` of their file.
    """

    name: str
    date: datetime
    share_read = 0.0
    left_out: Sequence[str] = ()
    is_raw = False
    merges_spellings: bool | None = None

    @abstractmethod
    def identity(self) -> Any:
        """A JSON value that changes with the records."""

    @abstractmethod
    def _all_rows(self) -> Iterator[Row]: ...

    def rows(self) -> Iterator[Row]:
        """Yields the records. Raises UsageError if there are none, or if a label would be lost."""
        is_empty = True
        for row in without_class_labels(self._all_rows):
            is_empty = False
            if not isinstance(self, StoredRecords):  # whose columns cannot be chosen any more
                check_label_is_trained(self.name, row)
            yield _as_raw(row) if self.is_raw else row
        if is_empty:
            raise UsageError(f"{self.name} is empty: it needs lines with {NEEDED_KEYS}")

    def columns(self) -> Columns | None:
        """Those of the table that the records were made of, if they were chosen."""
        return None

    def cells(
        self, wanted: Sequence[str] = (), *, are_needed: bool = False
    ) -> Iterator[tuple[Place, Cells]]:
        """Yields the rows as those of a table, whatever their keys.

        Args:
            wanted: see `Table`. If they `are_needed`, a file without them is a UsageError.
        """
        for row in self._all_rows():
            yield row.place, cells if isinstance(cells := decoded(row.text), dict) else {}

    def stored(self) -> tuple[Samples, Dataset]:
        """See `Records.stored`. Leaves out the keys that no objective reads, and logs them."""
        origin, count, left_out = None, 0, dict.fromkeys(self.left_out)
        table = {"columns": columns.to_json()} if (columns := self.columns()) else {}
        with (
            file_errors(f"there is no space for {self.name}"),
            tempfile.TemporaryFile(prefix="p2pnet-data-") as file,
        ):
            for row in with_all_inputs(self.name, self.rows()):
                _check(row)
                if (row.place[:2], row.date, row.saved) != origin:
                    origin = row.place[:2], row.date, row.saved
                    _write(file, _origin_json(row) | table)
                record, unread = without_unread(row.text)
                _write(file, [row.place.number, record])
                if len(left_out) < KEYS_MAX:
                    left_out |= dict.fromkeys(unread)
                count += 1
            samples = _samples_in(file)
        if left_out:
            log.warning(
                "%s: peers do not get the columns that are not read: %s",
                self.name, quoted(list(left_out)),
            )  # fmt: skip
        facts = Dataset(records=Records(count=count))
        facts.sources.add(reference=public_source(self.name))
        return samples, facts


def _as_raw(row: Row) -> Row:
    if not isinstance(record := decoded(row.text), dict):
        return row
    return row._replace(text=json.dumps(record | {CHAT_TEMPLATE: False}, ensure_ascii=False))


def _samples_in(file: IO[bytes]) -> Samples:
    """Pads the lines that were written to a temporary file, and maps them."""
    file.write(b"\n" * (-file.tell() % RECORD_ROW_BYTES))
    file.flush()
    x = np.memmap(file, np.uint8, "r").reshape(-1, RECORD_ROW_BYTES)
    return Samples(x, np.zeros(len(x), np.uint8))


def _origin_json(row: Row) -> dict[str, Any]:
    dates = {"date_ms": row.date, "saved_ms": row.saved}
    given = {key: round(1000 * date.timestamp()) for key, date in dates.items() if date}
    return {"file": public_name(row.place.file), "unit": row.place.unit, **given}


def _date_of(milliseconds: Any) -> datetime | None:
    """None for a missing or invalid time, which a dataset's owner may have chosen."""
    try:
        return datetime.fromtimestamp(milliseconds / 1000, UTC)
    except (OverflowError, OSError, TypeError, ValueError):
        return None


def _check(row: Row, *, for_windows: bool = False) -> None:
    try:
        with suppress(SkippedError):
            parse_record(row.text, for_windows=for_windows)
    except UsageError as error:
        try:
            with suppress(SkippedError):
                parse_problem(row.text)  # for a reward, the answer may be a number or absent
        except UsageError:
            raise UsageError(f"{row.place}: {error}") from None


def _write(file: IO[bytes], value: Any) -> None:
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    file.write(text.encode(errors="backslashreplace") + b"\n")  # JSON's escape for a surrogate


class RecordFiles(RecordSource):
    """The records of local files, by their names in messages.

    Attributes:
        changed: when each file was last changed, by its name.
    """

    def __init__(
        self,
        name: str,
        files: Mapping[str, Path],
        choice: Selection = ALL_COLUMNS,
        *,
        is_download: bool = False,
    ) -> None:
        self._sheet, self._has_names = choice.sheet, choice.has_names
        self.merges_spellings = choice.merges_spellings
        self.name, self._names, self._paths = name, list(files), list(files.values())
        self._sizes, self.changed = [], dict[str, datetime]()
        for file, path in files.items():
            with read_errors(path):
                status = path.stat()
            self._sizes.append(status.st_size)
            self.changed[file] = datetime.fromtimestamp(max(0.0, status.st_mtime), UTC)
        self.date = _NO_DATE if is_download else max(self.changed.values())

    def check(self) -> None:
        """Raises UsageError if one of the first is invalid; ColumnsError if it has unknown keys."""
        for number, row in enumerate(islice(self._all_rows(), _ROWS_CHECKED)):
            try:
                _check(row, for_windows=True)  # the model may not read the other keys
                check_label_is_trained(self.name, row)
            except UnclearColumnsError as error:
                raise ColumnsError(str(error)) from None
            except UsageError as error:
                if not number and _is_table_row(decoded(row.text)):
                    raise ColumnsError(str(error)) from None
                raise
        next(self.rows())  # raises if there are none

    def identity(self) -> Any:
        with read_errors(Path(self.name)):
            files = [[str(path), file_identity(path)] for path in self._paths]
        return [files, self._sheet, self._has_names]

    def _all_rows(self) -> Iterator[Row]:
        done, total = 0, max(1, sum(self._sizes))
        for name, path, size in zip(self._names, self._paths, self._sizes, strict=True):
            with read_errors(path), path.open("rb") as raw:
                for row in read_rows(path, raw, name, self._sheet):
                    self.share_read = min(1.0, (done + raw.tell()) / total)
                    yield row
            done += size

    def cells(
        self, wanted: Sequence[str] = (), *, are_needed: bool = False
    ) -> Iterator[tuple[Place, Cells]]:
        done, total = 0, max(1, sum(self._sizes))
        for name, path, size in zip(self._names, self._paths, self._sizes, strict=True):
            table = Table(path, name, wanted, sheet=self._sheet, has_names=self._has_names)
            if are_needed and (missing := Columns(tuple(wanted)).missing_in(table.columns)):
                raise UsageError(f"{name} has no column {missing[0]!r}: leave that file out")
            for unit, number, cells in table.rows(wanted if are_needed else ()):
                self.share_read = (done + size * table.share_read) / total
                yield Place(name, unit, number), cells
            done += size


def _is_table_row(row: Any) -> bool:
    """Whether a row that is no valid record may still have an input and a reply."""
    if not isinstance(row, dict) or not set(map(column_key, row)).isdisjoint(CONVERSATION_KEYS):
        return False
    return len(row) > 1 and any(isinstance(cell, str | Number) for cell in row.values())


class _Download(RecordFiles):
    """The records at a URL. `cleanup` deletes the local file."""

    def __init__(self, url: str, path: Path, choice: Selection, cleanup: ExitStack) -> None:
        weakref.finalize(self, cleanup.close)
        super().__init__(url, {url: path}, choice, is_download=True)

    def identity(self) -> Any:
        with self._paths[0].open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        return [self.name, digest, self._sheet, self._has_names]


def open_records(named: Reference) -> RecordSource | None:
    """Opens the records in a file, folder, pattern, URL or split; None if it has other data.

    Raises:
        UsageError: they cannot be read, or the file does not have this SHA-256.
    """
    if files := _open_files(
        named, partial(has_records, sheet=named.choice.sheet), _may_have_records
    ):
        files.is_raw = named.is_raw
        files.check()
    return files


def open_table_files(named: Reference) -> RecordSource | None:
    """Like `open_records`, for tables with any columns. Only their `cells` can be read."""

    def is_table(path: Path) -> bool:
        return plain_suffix(path) in RECORD_SUFFIXES

    return _open_files(named, is_table, lambda url: is_table(name_in(url)))


def _open_files(
    named: Reference, accepts: Callable[[Path], bool], may_accept: Callable[[str], bool]
) -> RecordFiles | None:
    place, sha256, choice = named.place, named.sha256, named.choice
    if named.files:
        if not accepts(first := next(iter(named.files.values()))):
            return None
        check_digest(first, sha256, place)
        return RecordFiles(place, named.files, choice, is_download=named.is_download)
    if place.startswith(URLS) and not is_pattern(place):
        if not may_accept(place):
            return None
        with ExitStack() as stack:
            path = stack.enter_context(downloaded(place))
            check_digest(path, sha256, place)
            return _Download(place, path, choice, stack.pop_all()) if accepts(path) else None
    if place.startswith("s3://"):
        if plain_suffix(Path(place)) in JSON:
            raise UsageError(f"{place}: name one file of conversations, or download them first")
        return None
    path = path_of(place) if place.startswith("file:") else Path(place).expanduser()
    if os.path.isdir(path) or is_pattern(place):  # unlike Path, it accepts any name
        pattern = os.path.join(glob.escape(str(path)), "*") if path.is_dir() else place
        paths = _record_files(pattern, accepts)
        if paths and sha256:
            raise UsageError(f"{place}: a SHA-256 can only pin a single file")
        return RecordFiles(pattern, {str(path): path for path in paths}, choice) if paths else None
    if not accepts(path):
        return None
    with read_errors(path):
        check_digest(path, sha256, place)
    return RecordFiles(place, {place: path}, choice)


def _may_have_records(url: str) -> bool:
    """Reads only a table's column names if the server sends parts, since it may be huge."""
    name = name_in(url)
    if plain_suffix(name) not in RECORD_SUFFIXES:
        return False
    if plain_suffix(name) in (*JSON, *SHEETS) or not (remote := RemoteFile(url)).has_parts:
        return True
    return is_table_of_records(name, io.BufferedReader(remote))


def _record_files(pattern: str, accepts: Callable[[Path], bool]) -> list[Path]:
    """The files that match a pattern, if all are accepted; else none."""
    try:
        found = map(Path, files_of(pattern, (*RECORD_SUFFIXES, *COMPRESSED, *TABLES)))
    except UsageError:
        if plain_suffix(Path(pattern)) in JSON:
            raise
        return []
    paths = [path for path in found if plain_suffix(path) in (*RECORD_SUFFIXES, *TABLES)]
    # A .json file beside other data usually describes it.
    paths = [path for path in paths if plain_suffix(path) != ".json"] or paths
    return paths if paths and all(map(accepts, paths)) else []


class ProgramRecords(RecordSource):
    """The rows of a Hugging Face dataset, or a list of records or of conversations' messages."""

    name, date = PROGRAM_DATA, _NO_DATE

    def __init__(self, records: Collection[Any]) -> None:
        self._records = records

    def identity(self) -> Any:
        digest = hashlib.sha256()
        for row in self._all_rows():
            digest.update(row.text.encode(errors="surrogatepass"))
        return digest.hexdigest()

    def _all_rows(self) -> Iterator[Row]:
        to_json = json.dumps if isinstance(self._records, list | tuple) else table_row_json
        for number, record in enumerate(self._records, start=1):
            place, self.share_read = Place(self.name, ROW, number), number / len(self._records)
            try:
                text = to_json(record if isinstance(record, Mapping) else {"messages": record})
            except (TypeError, ValueError, RecursionError) as error:
                raise UsageError(f"{place}: give only what JSON can hold: {error}") from None
            yield Row(place, text)

    def cells(
        self, wanted: Sequence[str] = (), *, are_needed: bool = False
    ) -> Iterator[tuple[Place, Cells]]:
        features = getattr(self._records, "features", {}).items()
        classes = {name: kind.names for name, kind in features if hasattr(kind, "names")}
        for place, cells in super().cells():
            yield place, with_class_names(dict(cells), classes)


def dataset_records(dataset: Iterable[Any]) -> RecordSource | None:
    """Opens a Hugging Face dataset, unless it is a table of numbers."""
    first = {name.lower(): value for name, value in next(iter(dataset), {}).items()}
    numeric = [name for name, value in first.items() if isinstance(value, Number)]
    return program_rows(dataset) if are_record_columns(first.keys() - {"label"}, numeric) else None


def program_rows(records: Iterable[Any]) -> RecordSource:
    """Opens a list of records or a Hugging Face dataset, whatever their columns."""
    if not isinstance(records, Sized):
        raise UsageError("a streaming dataset may never end: pass list(dataset.take(N))")
    return ProgramRecords(cast("Collection[Any]", records))


class StoredRecords(RecordSource):
    """The records of a dataset that was downloaded from peers as `x`."""

    def __init__(self, dataset: OpenDataset, x: Array) -> None:
        self._id, self._bytes = dataset.dataset_id, x.reshape(-1)
        self.name = dataset.about.name or self._id
        self.date = _date_of(dataset.about.created_at_ms) or _NO_DATE

    def identity(self) -> Any:
        return self._id

    def columns(self) -> Columns | None:
        try:
            found = json.loads(next(self.lines(), b""))["columns"]
            inputs, is_task = tuple(map(normalize_name, found["inputs"])), found["is_task"]
            reply, merges = normalize_name(found["reply"]), found.get("merges_spellings")
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
            return None  # `rows` reports any damage
        is_task = is_task if isinstance(is_task, bool) else None
        merges = merges if isinstance(merges, bool) else None
        return Columns(inputs, reply, is_task, merges) if inputs and reply else None

    def _all_rows(self) -> Iterator[Row]:
        file, unit, date, saved = self.name, LINE, None, None
        try:
            for line in self.lines():
                if line.startswith(b"{"):
                    origin = json.loads(line)
                    file = printable(str(origin["file"])[:255])
                    unit = ROW if origin["unit"] == ROW else LINE
                    date = _date_of(origin.get("date_ms"))
                    saved = _date_of(origin.get("saved_ms")) or earlier_formats.time_saved(file)
                else:
                    number, _, text = line[1:-1].partition(b",")
                    yield Row(Place(file, unit, int(number)), text.decode(), date, saved)
        except (ValueError, KeyError, RecursionError):
            raise ForgedError(f"the dataset {self.name} is damaged") from None

    def lines(self) -> Iterator[bytes]:
        """Yields the stored lines: records and their origins."""

        def chunks(step: int = 1 << 20) -> Iterator[bytes]:
            for start in range(0, len(self._bytes), step):
                self.share_read = start / len(self._bytes)
                yield self._bytes[start : start + step].tobytes()

        return split_lines(chunks())


async def fetch_records(
    session: Session, dataset: OpenDataset, holders: Sequence[str]
) -> RecordSource:
    """Downloads a dataset that `holds_records`. Raises as `datasets.download`."""
    return StoredRecords(dataset, (await datasets.download(session, dataset, holders)).x)
