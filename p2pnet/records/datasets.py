"""Dataset descriptors: an owner's signed description of training data on peers. Sans-I/O.

Samples are split into dataset shards (`parts` on the wire). Each is a file identified by its
digest, so it can be fetched from any peer. A holder of all shards publishes a DHT record under the
dataset's id and under its name.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, parse_canonical
from p2pnet.errors import ForgedError, MalformedError
from p2pnet.records import earlier_formats
from p2pnet.records.keyspace import dataset_key, dataset_name_key
from p2pnet.records.manifest import check_name, check_network_id, is_network_id
from p2pnet.v1 import common_pb2, records_pb2

PARTS_MAX = 256  # their digests take 8 KiB of a record's 16
PART_BYTES_MAX = 64 << 20
DESCRIPTOR_BYTES_MAX = 14 << 10
SOURCE_CHARS_MAX = 512  # of `source_text`
SOURCE_SEPARATOR = " + "
DIMS_MAX = 8
SAMPLES_MAX = 2**48
DTYPES = ("float32", "int64", "bool", "uint8", "int8", "int16", "int32")
COUNT_MAX = 10**18  # of tokens, records or documents; it fits an int64
RECORD_ROW_BYTES = 4096
LICENSE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9.+-]{0,63}")  # the form of an SPDX identifier
# The shapes of x and y, both bytes, for the kinds of datasets that prescribe them.
_BYTE_SHAPES: dict[str, tuple[list[int], list[int]]] = {
    "tokens": ([0], [0]),
    "records": ([RECORD_ROW_BYTES], []),
    "documents": ([], []),
}


@dataclass(frozen=True, slots=True)
class OpenDataset:
    """A verified dataset descriptor with today's fields, its id, and its signed form."""

    dataset_id: str
    about: records_pb2.Dataset
    signed: common_pb2.Signed

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The DHT keys under which the dataset's holders publish their records."""
        by_name = (dataset_name_key(self.about.name),) if self.about.name else ()
        return (dataset_key(self.dataset_id), *by_name)

    @property
    def is_model_file(self) -> bool:
        """Whether it has a model's tokenizer, adapter or names, instead of training data."""
        return self.about.is_tokenizer or self.about.is_adapter or bool(self.about.names_of)

    @property
    def is_internal(self) -> bool:
        """Whether p2pnet has made it for its own use, and no person has registered it."""
        about = self.about
        is_governance = about.is_left_out_list or about.HasField("comparison")
        return self.is_model_file or is_governance or not about.name

    @property
    def is_from_page(self) -> bool:
        """Whether it was contributed in a browser, and so is meant for the mix, whoever did."""
        return self.about.records.are_chat_examples or self.about.is_from_page

    def is_named(self, name: str) -> bool:
        """Whether this is its id or its name. A name that looks like an id never matches."""
        return name == (self.dataset_id if is_network_id(name) else self.about.name)


def sign_dataset(owner: KeyPair, about: records_pb2.Dataset) -> OpenDataset:
    """Sets a descriptor's owner and signs it; raises MalformedError if a value is out of range."""
    about.owner = owner.public_key
    _limit_sources(about)
    return open_dataset(
        owner.sign(keys.DATASET_DESCRIPTOR, about.SerializeToString(deterministic=True))
    )


def source_text(about: records_pb2.Dataset) -> str:
    """What a dataset was made from, for people."""
    return SOURCE_SEPARATOR.join(source.reference for source in about.sources)


def sources_digest(about: records_pb2.Dataset) -> bytes:
    """Identifies all that a dataset was made from, with weights and ranges, in any order."""
    references = sorted(source.reference for source in about.sources)
    return about.sources_digest or keys.sha256("\0".join(references).encode())


def _limit_sources(about: records_pb2.Dataset) -> None:
    chars = -len(SOURCE_SEPARATOR)
    for number, source in enumerate(about.sources):
        source.reference = source.reference[:SOURCE_CHARS_MAX]
        chars += len(SOURCE_SEPARATOR + source.reference)
        if chars > SOURCE_CHARS_MAX:
            about.sources_digest = sources_digest(about)
            del about.sources[number:]
            about.has_more_sources = True
            return


def byte_columns(kind: str) -> list[records_pb2.Column]:
    """The columns of a dataset of tokens, records or documents."""
    return [records_pb2.Column(dtype="uint8", shape=shape) for shape in _BYTE_SHAPES[kind]]


def open_dataset(signed: common_pb2.Signed) -> OpenDataset:
    """Parses and verifies a dataset descriptor.

    Raises:
        ForgedError: it is not signed by its owner.
        MalformedError: it cannot be parsed, or a value is out of range.
    """
    about = parse_canonical(records_pb2.Dataset, signed.payload, DESCRIPTOR_BYTES_MAX)
    keys.verify(keys.DATASET_DESCRIPTOR, signed)
    if about.owner != signed.public_key:
        raise ForgedError("a dataset is not signed by its owner")
    if about.name:
        check_name("dataset", about.name)
    if not 1 <= about.shard_samples <= about.samples <= SAMPLES_MAX:
        raise MalformedError("a dataset has no samples, or too many")
    parts = -(-about.samples // about.shard_samples)
    if len(about.shards) != parts or parts > PARTS_MAX or {*map(len, about.shards)} != {32}:
        raise MalformedError(f"a dataset has up to {PARTS_MAX} parts, each with its digest")
    source_chars = len(about.earlier_source) + len(source_text(about))
    if about.size_bytes > parts * PART_BYTES_MAX or source_chars > SOURCE_CHARS_MAX:
        raise MalformedError("a dataset is too large, or has too long a source")
    if len(about.columns) != 2 or any(
        column.dtype not in DTYPES or len(column.shape) > DIMS_MAX for column in about.columns
    ):
        raise MalformedError(f"a dataset has samples and targets, each {' or '.join(DTYPES)}")
    _check_facts(about)
    earlier_formats.convert_dataset(about)
    return OpenDataset(dataset_id_of(signed), about, signed)


def _check_facts(about: records_pb2.Dataset) -> None:
    kind, tokens = about.WhichOneof("kind"), about.tokens
    if kind in _BYTE_SHAPES and list(about.columns) != byte_columns(kind):
        raise MalformedError(f"a dataset of {kind} has the wrong columns")
    counts = tokens.count, tokens.trained, tokens.longest, tokens.top, tokens.originals
    if max(*counts, about.records.count, about.documents) > COUNT_MAX:
        raise MalformedError("a dataset's count is out of range")
    if not re.fullmatch(r"\w*", tokens.tokenizer + tokens.objective):
        raise MalformedError("a dataset has an invalid tokenizer or objective")
    if about.license and not LICENSE_ID.fullmatch(about.license):
        raise MalformedError("a dataset has an invalid licence")
    if about.records.HasField("excerpt_of"):
        keys.public_key_of(about.records.excerpt_of.author)
        check_network_id(about.records.excerpt_of.dataset_id)
    sources = (source.dataset_id for source in about.sources)
    for each in filter(None, (about.names_of, about.records.remainder_of, *sources)):
        check_network_id(each)


def dataset_id_of(signed: common_pb2.Signed) -> str:
    """The id of the dataset that a descriptor describes."""
    return keys.sha256(signed.payload)[:16].hex()


def sign_drop(
    owner: KeyPair, dataset_id: str, *, rejection: records_pb2.Rejection | None = None
) -> common_pb2.Signed:
    """Signs the owner's statement that holders may delete a dataset."""
    drop = records_pb2.DatasetDrop(dataset_id=dataset_id, rejection=rejection)
    return owner.sign(keys.DATASET_DROP, drop.SerializeToString(deterministic=True))


def open_drop(signed: common_pb2.Signed) -> tuple[str, bytes]:
    """Verifies a `sign_drop` statement; returns the dataset's id and the signer's public key.

    Raises:
        ForgedError, MalformedError: the statement is invalid.
    """
    drop = parse_canonical(records_pb2.DatasetDrop, signed.payload, 1024)
    keys.verify(keys.DATASET_DROP, signed)
    check_network_id(drop.dataset_id)
    return drop.dataset_id, signed.public_key
