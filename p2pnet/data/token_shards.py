"""Tokenized samples as a dataset on peers: its description and its shards. Sans-I/O.

Samples are dealt to the shards like cards, so each shard is a stratified sample of the whole.
A shard is `_MAGIC`, `_HEADER`, each sample's length and number of targets as uint16, and then the
samples' records (`p2pnet.data.token_samples`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence

import numpy as np

from p2pnet.base.keys import sha256
from p2pnet.base.tasks import check_cancelled
from p2pnet.data import token_samples
from p2pnet.data.token_samples import Array, Sample, TokenSamples, record_bytes, token_dtype
from p2pnet.errors import ForgedError, UsageError
from p2pnet.records.datasets import PART_BYTES_MAX, PARTS_MAX, byte_columns
from p2pnet.v1 import records_pb2

FORMAT = 1
SHARD_BYTES = 512 << 10  # a fraction of a second on a home link; more if there were too many
TOKENS_BYTES_MAX = 15 << 30  # leaves room for shards of unequal size
SAMPLE_LENGTH_MAX = (1 << 16) - 1
# Stored shards begin with this, and equal samples must keep their digests.
_NOTICE = b'{"x":"these tokenized samples need a newer p2pnet"}'
_MAGIC = len(_NOTICE).to_bytes(8, "little") + _NOTICE
_HEADER = struct.Struct("<BBI")  # the format, bytes per token, samples
_SIZES = np.dtype("<u2")


def holds_tokens(about: records_pb2.Dataset) -> bool:
    """Whether a dataset has tokenized samples instead of arrays."""
    return about.HasField("tokens")


def too_large(what: str) -> UsageError:
    """The error for tokenized data beyond TOKENS_BYTES_MAX."""
    return UsageError(
        f"{what}, but a dataset has up to {TOKENS_BYTES_MAX >> 30} GiB (8 billion tokens, or half "
        "as many with a vocabulary above 65,536): name fewer files, and train on the others in "
        "another run"
    )


def describe(samples: TokenSamples) -> records_pb2.Dataset:
    """Returns the fields of a descriptor that follow from the samples. Raises UsageError."""
    tokens, trained, longest = samples.totals
    if not len(samples) or longest > SAMPLE_LENGTH_MAX:
        raise UsageError(f"a dataset needs samples, each of up to {SAMPLE_LENGTH_MAX} tokens")
    about_bytes = tokens * token_dtype(samples.top).itemsize
    wanted = min(PARTS_MAX, -(-about_bytes // SHARD_BYTES))
    part_samples = -(-len(samples) // wanted)
    digests, size_bytes = [], 0
    if about_bytes <= TOKENS_BYTES_MAX:
        for shard in encode_shards(samples, -(-len(samples) // part_samples)):
            if len(shard) > PART_BYTES_MAX:
                break
            digests.append(sha256(shard))
            size_bytes += len(shard)
    if len(digests) * part_samples < len(samples):
        raise too_large(f"the data has {tokens:,} tokens")
    return records_pb2.Dataset(
        samples=len(samples),
        shard_samples=part_samples,
        shards=digests,
        size_bytes=size_bytes,
        columns=byte_columns("tokens"),
        tokens=records_pb2.Tokens(count=tokens, trained=trained, longest=longest, top=samples.top),
    )


def shard_size(samples: int, shards: int, shard: int) -> int:
    return samples // shards + (shard < samples % shards)


def select_shard(samples: TokenSamples, shards: int, shard: int) -> TokenSamples:
    """Returns the samples that go into one shard."""

    def source(deals: Array) -> Array:
        found: Array = deals * shards + (shard - _rotation(deals, len(samples), shards)) % shards
        return found

    return samples.mapped(shard_size(len(samples), shards, shard), source, f"{shard}/{shards}")


def in_original_order(joined: TokenSamples, shards: int) -> TokenSamples:
    """Undoes the dealing: `joined` has the samples of all shards, one shard after another."""
    each, more = divmod(len(joined), shards)

    def source(rows: Array) -> Array:
        deals, places = np.divmod(rows, shards)
        shard = (places + _rotation(deals, len(joined), shards)) % shards
        found: Array = shard * each + np.minimum(shard, more) + deals
        return found

    return joined.mapped(len(joined), source, f"from {shards} shards")


def _rotation(deals: Array, samples: int, shards: int) -> Array:
    """The shard at which each deal begins: pseudo-random, because the data may be periodic."""
    mixed = deals.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    return np.where(deals < samples // shards, (mixed >> np.uint64(33)).astype(np.int64), 0)


def encode_shards(samples: TokenSamples, shards: int) -> Iterator[bytes]:
    """Yields the shards in order."""
    dtype = token_dtype(samples.top)
    for number in range(shards):
        check_cancelled()
        part = select_shard(samples, shards, number)
        shard = bytearray(_MAGIC + _HEADER.pack(FORMAT, dtype.itemsize, len(part)))
        shard += part.sizes(np.arange(len(part))).astype(_SIZES).tobytes()
        for sample in part:
            shard += token_samples.encode_record(sample, dtype)
        yield bytes(shard)


def decode_shard(about: records_pb2.Dataset, number: int, shard: bytes) -> Iterator[Sample]:
    """Yields a shard's samples. Raises ForgedError if it does not match the description."""
    info, count = about.tokens, shard_size(about.samples, len(about.shards), number)
    dtype, at = token_dtype(info.top), len(_MAGIC) + _HEADER.size
    _require(count * 2 * _SIZES.itemsize <= len(shard) - at)
    _require(shard[:at] == _MAGIC + _HEADER.pack(FORMAT, dtype.itemsize, count))
    sizes = np.frombuffer(shard, _SIZES, 2 * count, at).reshape(count, 2)
    lengths, targets = sizes.astype(np.int64).T
    records, at = record_bytes(lengths, targets, dtype), at + sizes.nbytes
    _require(at + records.sum() == len(shard) and lengths.max(initial=0) <= info.longest)
    for length, trained, size in _numbers((lengths, targets, records)):
        sample = token_samples.decode_record(shard[at : at + size], length, dtype)
        _require(sample.mask[-1] and sample.mask.sum() == trained)
        _require(int(sample.tokens.max()) <= info.top)
        at += size
        yield sample


def _numbers(columns: Sequence[Array]) -> Iterator[tuple[int, ...]]:
    return zip(*(map(int, column) for column in columns), strict=True)


def _require(condition: object) -> None:
    if not condition:
        raise ForgedError("a shard of tokens does not match its dataset's description")
