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
from p2pnet.records.keyspace import dataset_key, dataset_name_key
from p2pnet.records.manifest import check_name, check_network_id, is_network_id
from p2pnet.v1 import common_pb2, records_pb2

PARTS_MAX = 256  # their digests take 8 KiB of a record's 16
PART_BYTES_MAX = 64 << 20
DESCRIPTOR_BYTES_MAX = 14 << 10
SOURCE_CHARS_MAX = 512
COMPARISON_PREFIX = "comparison-of-"  # of the name of a dataset that records a release's comparison
NAMES_PREFIX = "names-of-"  # likewise for a network's classes and columns; its id follows
TOKENIZER_SOURCE, ADAPTER_SOURCE, NAMES_SOURCE = "tokenizer", "adapter", "names"  # a model's files
DIMS_MAX = 8
SAMPLES_MAX = 2**48
DTYPES = ("float32", "int64", "uint8")
_MODEL_FILE_NAMES = {
    TOKENIZER_SOURCE: re.compile(f"{TOKENIZER_SOURCE}-[0-9a-f]{{16}}"),
    ADAPTER_SOURCE: re.compile(f"{ADAPTER_SOURCE}-[0-9a-f]{{16}}"),
    NAMES_SOURCE: re.compile(f"{NAMES_PREFIX}[0-9a-f]{{32}}"),
}


@dataclass(frozen=True, slots=True)
class OpenDataset:
    """A verified dataset descriptor, with its id and its signed form."""

    dataset_id: str
    about: records_pb2.Dataset
    signed: common_pb2.Signed

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The DHT keys under which the dataset's holders publish their records."""
        by_name = (dataset_name_key(self.about.name),) if self.about.name else ()
        return (dataset_key(self.dataset_id), *by_name)

    @property
    def model_file(self) -> str:
        """Its `source` if it is a model's tokenizer, adapter or names; "" if it has data."""
        pattern = _MODEL_FILE_NAMES.get(self.about.source)
        return self.about.source if pattern and pattern.fullmatch(self.about.name) else ""

    def is_named(self, name: str) -> bool:
        """Whether this is its id or its name. A name that looks like an id never matches."""
        return name == (self.dataset_id if is_network_id(name) else self.about.name)


def sign_dataset(owner: KeyPair, about: records_pb2.Dataset) -> OpenDataset:
    """Sets a descriptor's owner and signs it; raises MalformedError if a value is out of range."""
    about.owner, about.source = owner.public_key, about.source[:SOURCE_CHARS_MAX]
    return open_dataset(
        owner.sign(keys.DATASET_DESCRIPTOR, about.SerializeToString(deterministic=True))
    )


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
    if not 1 <= about.part_samples <= about.samples <= SAMPLES_MAX:
        raise MalformedError("a dataset has no samples, or too many")
    parts = -(-about.samples // about.part_samples)
    if len(about.parts) != parts or parts > PARTS_MAX or {*map(len, about.parts)} != {32}:
        raise MalformedError(f"a dataset has up to {PARTS_MAX} parts, each with its digest")
    if about.size_bytes > parts * PART_BYTES_MAX or len(about.source) > SOURCE_CHARS_MAX:
        raise MalformedError("a dataset is too large, or has too long a source")
    if len(about.columns) != 2 or any(
        column.dtype not in DTYPES or len(column.shape) > DIMS_MAX for column in about.columns
    ):
        raise MalformedError(f"a dataset has samples and targets, each {' or '.join(DTYPES)}")
    return OpenDataset(dataset_id_of(signed), about, signed)


def dataset_id_of(signed: common_pb2.Signed) -> str:
    """The id of the dataset that a descriptor describes."""
    return keys.sha256(signed.payload)[:16].hex()


def sign_drop(owner: KeyPair, dataset_id: str) -> common_pb2.Signed:
    """Signs the owner's statement that holders may delete a dataset."""
    drop = records_pb2.DatasetDrop(dataset_id=dataset_id)
    return owner.sign(keys.DATASET_DROP, drop.SerializeToString(deterministic=True))


def open_drop(signed: common_pb2.Signed) -> tuple[str, bytes]:
    """Verifies a `sign_drop` statement; returns the dataset's id and the signer's public key.

    Raises:
        ForgedError, MalformedError: the statement is invalid.
    """
    drop = parse_canonical(records_pb2.DatasetDrop, signed.payload, 128)
    keys.verify(keys.DATASET_DROP, signed)
    check_network_id(drop.dataset_id)
    return drop.dataset_id, signed.public_key
