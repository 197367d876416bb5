"""Signed records: creating, checking and merging them. Pure.

A record is one author's statement under one key. Only (epoch, sequence) decides which of two is
newer; `issued_at_ms` merely limits how long an old record can be replayed to a peer that has
never seen a newer one (DESIGN D5).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Protocol

from p2pnet.base import keys
from p2pnet.base.keys import parse_message
from p2pnet.errors import MalformedError, NewerError, RemoteError
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.keyspace import network_key
from p2pnet.v1 import common_pb2, records_pb2

BODY_BYTES_MAX = 16 << 10
PAYLOAD_BYTES_MAX = BODY_BYTES_MAX + 256
SET_BYTES_MAX = 256 << 10
AUTHORS_MAX = 32  # under one key
TTL_S_MAX = 24 * 3600
REPLAY_MS = 2 * 3600 * 1000  # how wrong wall clocks may be
VNODE_CHARS_MAX = 128
_SET_VERSION = 1
COUNTER_MAX = (1 << 63) - 1

NETWORK = records_pb2.RECORD_KIND_NETWORK
ALLOCATION = records_pb2.RECORD_KIND_ALLOCATION
SERVICE = records_pb2.RECORD_KIND_SERVICE
DATASET = records_pb2.RECORD_KIND_DATASET

Content = (
    records_pb2.Allocation | records_pb2.NetworkRecord | records_pb2.SignedService | OpenDataset
)


@dataclass(frozen=True, slots=True)
class OpenRecord:
    """A checked record. `content` is its parsed body; `age_s` its age."""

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

    @property
    def rank(self) -> tuple[int, int, bytes]:
        """Higher is newer. The payload only decides if an author contradicts itself."""
        return (self.term, self.sequence, self.signed.payload)

    @property
    def subject(self) -> str | None:
        """Records with the same key and subject compete: a higher epoch of any author wins.

        The keys of VNodes and networks belong to one network; under a name there may be several,
        so the subject is their id. None for services and datasets, which have no claims.
        """
        if isinstance(self.content, records_pb2.NetworkRecord):
            network_id = self.content.network_id
            return "" if self.key == network_key(network_id) else str(network_id)
        return "" if isinstance(self.content, records_pb2.Allocation) else None

    @property
    def expires_in_s(self) -> float:
        """The rest of its lifetime; negative if it has expired."""
        return self.ttl_s - self.age_s

    @property
    def size_bytes(self) -> int:
        """Its approximate size in a store or a message."""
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
        epoch=term,
        sequence=sequence,
        ttl_s=ttl_s,
        issued_at_ms=issued_at_ms,
        body=body,
    )
    return keypair.sign(keys.RECORD, record.SerializeToString(deterministic=True))


def next_sequence(last: int, wall_ms: int) -> int:
    """A sequence number above the last one, and above those used before a restart.

    Unless the clock was ahead then: see `p2pnet.records.sequence_numbers`.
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
        """A record that is issued now, by the wall clock."""
        sequence = self._sequence = next_sequence(self._sequence, now_ms)
        return make_record(
            self._keypair, key, kind,
            term=term, sequence=sequence, ttl_s=ttl_s, issued_at_ms=now_ms, body=body,
        )  # fmt: skip


def merge(records: Iterable[OpenRecord]) -> list[OpenRecord]:
    """The newest record of each author, newest first, at most AUTHORS_MAX; without past epochs.

    Of copies of the same record, the greatest age counts: it may only grow. The function is
    commutative, associative and idempotent, so the order of answers does not matter.
    """
    newest: dict[str, OpenRecord] = {}
    for record in records:
        known = newest.get(record.author)
        if known is None or (known.rank, known.age_s) < (record.rank, record.age_s):
            newest[record.author] = record
    in_order = sorted(newest.values(), key=lambda r: (r.term, r.sequence, r.author), reverse=True)
    return in_date(in_order)[:AUTHORS_MAX]


def in_date(records: Iterable[OpenRecord]) -> list[OpenRecord]:
    """Records under one key that are of the newest epoch of their subject (DESIGN D6)."""
    all_of = list(records)
    highest: dict[str, int] = {}
    for record in all_of:
        if record.subject is not None:
            highest[record.subject] = max(record.term, highest.get(record.subject, 0))
    return [r for r in all_of if r.subject is None or r.term == highest[r.subject]]


def serialise_set(records: Iterable[OpenRecord]) -> bytes:
    """A RecordSet of the newest records that fit into SET_BYTES_MAX."""
    out = records_pb2.RecordSet(version=_SET_VERSION)
    size_bytes = 0
    for record in merge(records):
        size_bytes += record.size_bytes
        if size_bytes > SET_BYTES_MAX - 64:
            break
        out.records.add(record=record.signed, age_ms=max(0, math.ceil(record.age_s * 1000)))
    return out.SerializeToString()


def parse_set(data: bytes) -> list[tuple[common_pb2.Signed, float]]:
    """The unchecked records of a RecordSet, each with its age in seconds.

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
    return [(bare(held.record), held.age_ms / 1000) for held in parsed.records]


def open_set(
    data: bytes,
    key: bytes,
    wall_ms: int,
    validate: Validator,
    on_newer: Callable[[], object] = lambda: None,
) -> tuple[list[OpenRecord], int]:
    """The valid, unexpired records of a set, and the number of others.

    `on_newer` is called for each that only a newer version can read.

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


def bare(signed: common_pb2.Signed) -> common_pb2.Signed:
    """A copy without unknown fields that a peer may have added."""
    return common_pb2.Signed(
        payload=signed.payload, public_key=signed.public_key, signature=signed.signature
    )
