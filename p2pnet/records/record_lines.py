"""The lines of a stored dataset of records, as in `p2pnet.data.stored_records`. Sans-I/O.

Trusted nodes make a remainder from its original's lines, without parsing any record. So a
withdrawal can take examples out of the mix, but cannot put in anything that no governor accepted.
Signed statements have the digests of these shards, so their bytes must never change.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from copy import deepcopy

from p2pnet.base.keys import sha256
from p2pnet.base.safetensors_header import encode_header, parse_header
from p2pnet.records.datasets import RECORD_ROW_BYTES, OpenDataset
from p2pnet.v1.records_pb2 import Dataset

LINE_BYTES_MAX = 256 << 20  # the longest record, in the widest characters


def split_lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yields the complete lines that are not empty. Raises ValueError for one that is too long."""
    rest = b""
    for chunk in chunks:
        *lines, rest = (rest + chunk).split(b"\n")
        if len(rest) > LINE_BYTES_MAX:
            raise ValueError("a line is too long")
        yield from filter(None, lines)


def _lines_without(lines: Iterable[bytes], numbers: Container[int]) -> Iterator[bytes]:
    """Yields a remainder's lines. The first origin stays, since it names the table's columns."""
    written = None
    for number, (first, origin, record) in enumerate(_records(lines)):
        if written is None and first:
            yield (written := first)
        if number not in numbers:
            if origin and origin != written:
                yield (written := origin)
            yield record


def _records(lines: Iterable[bytes]) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Yields each record after the first origin and its own; b"" where there is none."""
    first = origin = b""
    for number, line in enumerate(lines):
        if line.startswith(b"{"):
            first, origin = first if number else line, line
        else:
            yield first, origin, line


def remainder_shards(
    whole: Dataset, lines: Iterable[bytes], numbers: Container[int]
) -> Iterator[bytes]:
    """Yields the shards of a dataset with these lines, without the records of these numbers."""
    text, shard_bytes = bytearray(), whole.shard_samples * RECORD_ROW_BYTES
    for line in _lines_without(lines, numbers):
        text += line + b"\n"
        while len(text) >= shard_bytes:
            yield _shard_of(bytes(text[:shard_bytes]))
            del text[:shard_bytes]
    if text:
        yield _shard_of(bytes(text) + b"\n" * (-len(text) % RECORD_ROW_BYTES))


def _shard_of(text: bytes) -> bytes:
    rows = len(text) // RECORD_ROW_BYTES
    tensors = ("x", "U8", (rows, RECORD_ROW_BYTES), 1), ("y", "U8", (rows,), 1)
    return encode_header(tensors, {}) + text + bytes(rows)


def describe_remainder(
    whole: OpenDataset, lines: Callable[[], Iterable[bytes]], numbers: Container[int]
) -> Dataset:
    """The unsigned descriptor of `remainder_shards`. It keeps the date, since the newest wins."""
    about = deepcopy(whole.about)
    about.records.remainder_of = whole.dataset_id
    about.records.count = sum(number not in numbers for number, _ in enumerate(_records(lines())))
    about.samples = about.size_bytes = 0
    del about.shards[:]
    for shard in remainder_shards(whole.about, lines(), numbers):
        about.shards.append(sha256(shard))
        about.samples += parse_header(shard).tensors["y"].shape[0]
        about.size_bytes += len(shard)
    about.shard_samples = min(about.shard_samples, about.samples)
    return about


def check_remainder(
    part: Dataset, whole: OpenDataset, lines: Callable[[], Iterable[bytes]], numbers: Container[int]
) -> None:
    """Raises ValueError unless `part` describes what remains without these records."""

    def facts(about: Dataset) -> tuple[object, ...]:
        records = about.records.count, about.records.are_chat_examples
        shards = list(about.shards), about.samples, about.shard_samples, about.size_bytes
        return about.name, about.created_at_ms, about.license, records, shards

    if not whole.about.HasField("records"):
        raise ValueError("the dataset has no records")
    if not 0 < part.records.count < whole.about.records.count:
        raise ValueError("it has the wrong number of records")
    if facts(part) != facts(describe_remainder(whole, lines, numbers)):
        raise ValueError("it has other records, or is described differently")


def lines_in(about: Dataset, shards: Iterable[bytes]) -> Iterator[bytes]:
    """Yields a dataset's lines. Raises ValueError if a shard is not as it is described."""
    starts = range(0, about.samples, about.shard_samples)
    rows = (min(about.shard_samples, about.samples - start) for start in starts)
    return split_lines(map(_text_in, shards, rows))


def _text_in(shard: bytes, rows: int) -> bytes:
    """As strict as a job's reader, since a dataset in the mix that it refuses stops all jobs."""
    from safetensors import SafetensorError, deserialize

    try:
        tensors = dict(deserialize(shard))  # type: ignore[no-untyped-call]
    except SafetensorError as error:
        raise ValueError(f"a shard is damaged: {error}") from None
    found = {name: (each["dtype"], tuple(each["shape"])) for name, each in tensors.items()}
    expected = {"x": ("U8", (rows, RECORD_ROW_BYTES)), "y": ("U8", (rows,))}
    if found != expected or parse_header(shard).metadata:
        raise ValueError("a shard does not match its description")
    return bytes(tensors["x"]["data"])
