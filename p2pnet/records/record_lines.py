"""The lines of a stored dataset of records, as in `p2pnet.data.stored_records`. Sans-I/O.

Trusted nodes compare a remainder with its original line by line, without parsing any record. So a
withdrawal can take examples out of the mix, but cannot put in anything that no governor accepted.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from p2pnet.base.safetensors_header import parse_header
from p2pnet.records.datasets import RECORD_ROW_BYTES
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


def lines_without(lines: Iterable[bytes], numbers: Container[int]) -> Iterator[bytes]:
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


def check_remainder(
    part: Dataset, part_shards: Iterable[bytes], whole: Dataset, whole_shards: Iterable[bytes]
) -> None:
    """Raises ValueError unless `part` has only records of `whole`, in order, with their dates."""

    def facts(about: Dataset) -> tuple[object, ...]:
        return about.name, about.created_at_ms, about.license, about.records.are_chat_examples

    if not whole.HasField("records") or facts(part) != facts(whole):
        raise ValueError("it is described differently")
    accepted, count = _records(_lines_in(whole, whole_shards)), 0
    for record in _records(_lines_in(part, part_shards)):
        if record not in accepted:  # which consumes the iterator up to the record
            raise ValueError("it has other records")
        count += 1
    if not 0 < count == part.records.count < whole.records.count:
        raise ValueError("it has the wrong number of records")


def _lines_in(about: Dataset, shards: Iterable[bytes]) -> Iterator[bytes]:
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
