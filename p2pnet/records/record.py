"""The envelope of signed DHT records: creating, merging and serialising them. Sans-I/O.

A record is one author's statement under one key. Only (term, sequence) decides which of two records
is newer. `issued_at_ms` merely limits how long an old record can be replayed to a peer that has
never seen a newer one. `validators` checks the content of each kind.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol, TypeAlias

from p2pnet.base import keys
from p2pnet.base.keys import parse_message
from p2pnet.errors import MalformedError, NewerError, RemoteError
from p2pnet.records.keyspace import network_key
from p2pnet.v1 import common_pb2, records_pb2

if TYPE_CHECKING:
    from p2pnet.records.datasets import OpenDataset

BODY_BYTES_MAX = 16 << 10
RECORD_PAYLOAD_BYTES_MAX = BODY_BYTES_MAX + 256
SET_BYTES_MAX = 256 << 10
AUTHORS_MAX = 32  # per key
TTL_S_MAX = 24 * 3600
REPLAY_MS = 2 * 3600 * 1000  # tolerated skew of wall clocks
KEY_PART_CHARS_MAX = 128
_SET_VERSION = 1
COUNTER_MAX = (1 << 63) - 1

NETWORK = records_pb2.RECORD_KIND_NETWORK
ALLOCATION = records_pb2.RECORD_KIND_ALLOCATION
SERVICE = records_pb2.RECORD_KIND_SERVICE
DATASET = records_pb2.RECORD_KIND_DATASET

Content: TypeAlias = (
    "records_pb2.Allocation | records_pb2.NetworkRecord | records_pb2.SignedService | OpenDataset"
)


@dataclass(frozen=True, slots=True)
class OpenRecord:
    """A verified record. `content` is its parsed body; for `pinned` see `dht.extra_holders`."""

    key: bytes
    author: str  # peer id
    kind: int
    term: int
    sequence: int
    ttl_s: int
    issued_at_ms: int
    body: bytes
    content: Content
    signed: common_pb2.Signed
    age_s: float = 0.0
    pinned: bool = False

    @property
    def rank(self) -> tuple[int, int, bytes]:
        """The sort key; higher is newer. The payload breaks ties if an author equivocates."""
        return (self.term, self.sequence, self.signed.payload)

    @property
    def subject(self) -> str | None:
        """What the record is about, for fencing: per key and subject, the highest term wins.

        The key of a VNode or a network id belongs to one network, so the subject is "". A name may
        be shared by several networks, so there the subject is the network's id. None for services
        and datasets, which have no terms.
        """
        if isinstance(self.content, records_pb2.NetworkRecord):
            network_id = self.content.network_id
            return "" if self.key == network_key(network_id) else str(network_id)
        return "" if isinstance(self.content, records_pb2.Allocation) else None

    @property
    def expires_in_s(self) -> float:
        """The remaining TTL; negative if the record has expired."""
        return self.ttl_s - self.age_s

    @property
    def size_bytes(self) -> int:
        """The record's approximate size in a store or a message."""
        return len(self.signed.payload) + 128


class Validator(Protocol):
    """Checks records for the DHT, which does not interpret them; see `validators.open_record`."""

    def __call__(
        self, signed: common_pb2.Signed, key: bytes, wall_ms: int, *, is_ours: bool = False
    ) -> OpenRecord:
        """Returns the verified record; raises RemoteError if it must not be stored."""


def make_record(
    keypair: keys.KeyPair,
    key: bytes,
    kind: int,
    *,
    term: int,
    sequence: int,
    ttl_s: int,
    issued_at_ms: int,
    body: bytes,
) -> common_pb2.Signed:
    """Creates a signed record. Raises ValueError if every holder would refuse it."""
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(f"a record's body has at most {BODY_BYTES_MAX} bytes, not {len(body)}")
    if not 1 <= ttl_s <= TTL_S_MAX:
        raise ValueError(f"a record's TTL is from 1 to {TTL_S_MAX} s, not {ttl_s}")
    record = records_pb2.Record(
        key=key,
        kind=records_pb2.RecordKind.Name(kind),
        term=term,
        sequence=sequence,
        ttl_s=ttl_s,
        issued_at_ms=issued_at_ms,
        body=body,
    )
    return keypair.sign(keys.RECORD, record.SerializeToString(deterministic=True))


def next_sequence(last: int, wall_ms: int) -> int:
    """A sequence number above `last` and, being a timestamp, above those used before a restart.

    For a clock that was ahead before the restart, see `p2pnet.records.sequence_numbers`.
    """
    return max(last + 1, wall_ms)


class OwnRecords:
    """Signs the records of one author, each with a new sequence number."""

    def __init__(self, keypair: keys.KeyPair) -> None:
        self._keypair = keypair
        self._sequence = 0

    def sign(
        self, key: bytes, kind: int, *, term: int, ttl_s: int, now_ms: int, body: bytes
    ) -> common_pb2.Signed:
        """Signs a record that is issued at the wall-clock time `now_ms`."""
        sequence = self._sequence = next_sequence(self._sequence, now_ms)
        return make_record(
            self._keypair, key, kind,
            term=term, sequence=sequence, ttl_s=ttl_s, issued_at_ms=now_ms, body=body,
        )  # fmt: skip


def merge(records: Iterable[OpenRecord]) -> list[OpenRecord]:
    """Keeps the newest record of each author: newest first, at most AUTHORS_MAX, no old terms.

    Pinned records come before all others. Of several copies of a record, the oldest is kept,
    because an age may only grow. The function is commutative, associative and idempotent, so the
    order of replies does not matter.
    """
    newest: dict[str, OpenRecord] = {}
    for record in records:
        known = newest.get(record.author)
        if known is None or (known.rank, known.age_s) < (record.rank, record.age_s):
            newest[record.author] = record
    in_order = sorted(newest.values(), key=lambda r: (r.pinned, r.term, r.sequence, r.author))
    return drop_old_terms(reversed(in_order))[:AUTHORS_MAX]


def drop_old_terms(records: Iterable[OpenRecord]) -> list[OpenRecord]:
    """Keeps, of the records under one key, those with the highest term of their subject."""
    all_of = list(records)
    highest: dict[str, int] = {}
    for record in all_of:
        if record.subject is not None:
            highest[record.subject] = max(record.term, highest.get(record.subject, 0))
    return [r for r in all_of if r.subject is None or r.term == highest[r.subject]]


def serialise_set(records: Iterable[OpenRecord]) -> bytes:
    """Serialises the newest records that fit into SET_BYTES_MAX as a RecordSet."""
    out = records_pb2.RecordSet(version=_SET_VERSION)
    size_bytes = 0
    for record in merge(records):
        size_bytes += record.size_bytes
        if size_bytes > SET_BYTES_MAX - 64:
            break
        out.records.add(record=record.signed, age_ms=max(0, math.ceil(record.age_s * 1000)))
    return out.SerializeToString()


def parse_set(data: bytes) -> list[tuple[common_pb2.Signed, float]]:
    """Parses a RecordSet into unverified records, each with its age in seconds.

    Raises:
        MalformedError: not a RecordSet, too long, or of another version.
    """
    if len(data) > SET_BYTES_MAX:
        raise MalformedError(f"a record set has {len(data)} bytes, over {SET_BYTES_MAX}")
    parsed = parse_message(records_pb2.RecordSet, data)
    if parsed.version > _SET_VERSION:
        raise NewerError("a record set")
    if parsed.version != _SET_VERSION:
        raise MalformedError(f"a record set has the unknown version {parsed.version}")
    if len(parsed.records) > AUTHORS_MAX:
        raise MalformedError(f"a record set has over {AUTHORS_MAX} records")
    return [(keys.bare(held.record), held.age_ms / 1000) for held in parsed.records]


def open_set(
    data: bytes,
    key: bytes,
    wall_ms: int,
    validate: Validator,
    on_newer: Callable[[], object] = lambda: None,
) -> tuple[list[OpenRecord], int]:
    """Returns the valid, unexpired records of a RecordSet, and the number of rejected ones.

    `on_newer` is called for each record that only a newer p2pnet can read.

    Raises:
        MalformedError: not a RecordSet.
    """
    good: list[OpenRecord] = []
    parsed = parse_set(data)
    for signed, age_s in parsed:
        try:
            record = replace(validate(signed, key, wall_ms), age_s=age_s)
        except NewerError:
            on_newer()
            continue
        except RemoteError:
            continue
        if record.expires_in_s > 0:
            good.append(record)
    return merge(good), len(parsed) - len(good)
