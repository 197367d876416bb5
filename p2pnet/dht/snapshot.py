"""Serialises and restores the stores of a DHT node, to survive restarts. Sans-I/O.

Restored data is not trusted: every record is verified again, and its age grows by the wall-clock
time that has passed. A clock that was set back makes nothing younger; one that was set forward
makes entries expire.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from p2pnet.base.keys import PEER_ID_CHARS_MAX, peer_id_bytes
from p2pnet.base.versioned_files import MessageFormat
from p2pnet.dht.store import (
    ADDR_CHARS_MAX,
    MARKS_MAX,
    PROVIDER_ADDRS_MAX,
    PROVIDER_LIFE_S,
    RECORDS_MAX,
    STORED_HINTS_MAX,
    TOTAL_BYTES_MAX,
    Hint,
    Tombstone,
)
from p2pnet.dht.wire import KEY_BYTES_MAX
from p2pnet.errors import MalformedError, RemoteError
from p2pnet.net.network import PeerInfo
from p2pnet.records.record import COUNTER_MAX, OpenRecord, Validator
from p2pnet.v1 import common_pb2
from p2pnet.v1 import stored_pb2 as pb

STORE_FILE = MessageFormat(pb.StoredDht, b"dht", version=1, bytes_max=TOTAL_BYTES_MAX + (16 << 20))
HINT_BYTES_MAX = 8 << 20
_SOURCE_CHARS_MAX = 64


@dataclass(frozen=True, slots=True)
class StoreSnapshot:
    """A snapshot of the stores: records, tombstones (`marks`) and provider hints.

    Each record comes with the source that it is charged to; those closest to us come first. `stale`
    has the unverified records that were not restored, whose content may outlive them.
    """

    records: Sequence[tuple[OpenRecord, str]] = ()
    marks: Sequence[Tombstone] = ()
    hints: Sequence[Hint] = ()
    stale: Sequence[tuple[common_pb2.Signed, str]] = ()
    dropped: Counter[str] = field(default_factory=Counter)  # what was not restored, by reason


def serialise(held: StoreSnapshot, wall_ms: int) -> bytes:
    """Serialises a snapshot for a file, omitting data beyond the size limits."""
    out = pb.StoredDht(saved_at_ms=wall_ms)
    room_bytes = TOTAL_BYTES_MAX
    for record, source in held.records[:RECORDS_MAX]:
        room_bytes -= record.size_bytes
        if room_bytes < 0:
            break
        kept = out.records.add(key=record.key, age_ms=_ceil_ms(record.age_s), source=source)
        kept.record.CopyFrom(record.signed)
    for mark in held.marks[-MARKS_MAX:]:
        out.marks.add(
            key=mark.key,
            author=mark.author,
            term=mark.term,
            sequence=mark.sequence,
            age_ms=_ceil_ms(mark.age_s),
            source=mark.source,
            subject=mark.subject,
        )
    room_bytes = HINT_BYTES_MAX
    for hint in reversed(held.hints[-STORED_HINTS_MAX:]):  # latest first
        addrs = [a for a in hint.provider.addrs if len(a) <= ADDR_CHARS_MAX][:PROVIDER_ADDRS_MAX]
        room_bytes -= 256 + sum(map(len, addrs))
        if room_bytes < 0:
            break
        out.hints.add(
            key=hint.key,
            provider=hint.provider.peer_id,
            addrs=addrs,
            age_ms=_ceil_ms(hint.age_s),
            source=hint.source,
        )
    return STORE_FILE.seal(out)


def parse(
    data: bytes,
    wall_ms: Callable[[], int],
    validate: Validator,
    *,
    records_at_once: int = RECORDS_MAX,
) -> Iterator[StoreSnapshot]:
    """Yields the still valid content of a file in batches, as verifying a record takes about 1 ms.

    The first batch has all tombstones and hints. Each batch's `dropped` counts its rejected entries
    by reason. `wall_ms` is called for each batch, because time passes in between.

    Raises:
        LocalError: the file is of another kind or damaged.
    """
    return _parts(STORE_FILE.unseal(data), wall_ms, validate, records_at_once)


def _parts(
    kept: pb.StoredDht, wall_ms: Callable[[], int], validate: Validator, at_once: int
) -> Iterator[StoreSnapshot]:
    down_s = max(0, wall_ms() - kept.saved_at_ms) / 1000
    marks = [mark for mark in (_mark(m, down_s) for m in kept.marks[:MARKS_MAX]) if mark]
    hints = [hint for hint in (_hint(h, down_s) for h in kept.hints[:STORED_HINTS_MAX]) if hint]
    dropped: Counter[str] = Counter()
    dropped["a bad mark"] = len(kept.marks) - len(marks)
    dropped["a bad or an old hint"] = len(kept.hints) - len(hints)
    dropped["a record beyond the limit"] = max(0, len(kept.records) - RECORDS_MAX)
    room_bytes = TOTAL_BYTES_MAX
    for start in range(0, max(1, min(len(kept.records), RECORDS_MAX)), at_once):
        records: list[tuple[OpenRecord, str]] = []
        stale: list[tuple[common_pb2.Signed, str]] = []
        now_ms = wall_ms()
        down_s = max(down_s, (now_ms - kept.saved_at_ms) / 1000)
        for entry in kept.records[start : min(start + at_once, RECORDS_MAX)]:
            room_bytes -= len(entry.record.payload)
            if room_bytes < 0:
                dropped["a record beyond the limit"] += 1
                continue
            try:
                record = validate(entry.record, entry.key, now_ms)
                source = _source(entry.source)
            except RemoteError:
                stale.append((entry.record, entry.source))
                dropped["a record that is forged or from long ago"] += 1
                continue
            record = replace(record, age_s=entry.age_ms / 1000 + down_s)
            if record.expires_in_s > 0:
                records.append((record, source))
            else:
                stale.append((entry.record, source))
                dropped["a record that has expired"] += 1
                marks.append(
                    Tombstone(record.key, record.author, record.term, record.sequence, record.age_s,
                         source, record.subject)
                )  # fmt: skip
        yield StoreSnapshot(records, marks, hints[::-1], tuple(stale), +dropped)
        marks, hints, dropped = [], [], Counter()


def _mark(kept: pb.StoredTombstone, down_s: float) -> Tombstone | None:
    if not _is_valid(kept, kept.author) or max(kept.term, kept.sequence) > COUNTER_MAX:
        return None
    age_s = kept.age_ms / 1000 + down_s
    subject = kept.subject[:_SOURCE_CHARS_MAX] if kept.HasField("subject") else None
    return Tombstone(kept.key, kept.author, kept.term, kept.sequence, age_s, kept.source, subject)


def _hint(kept: pb.StoredProvider, down_s: float) -> Hint | None:
    age_s = kept.age_ms / 1000 + down_s
    too_long = any(len(addr) > ADDR_CHARS_MAX for addr in kept.addrs)
    if not _is_valid(kept, kept.provider) or age_s >= PROVIDER_LIFE_S or too_long:
        return None
    provider = PeerInfo(kept.provider, tuple(kept.addrs[:PROVIDER_ADDRS_MAX]))
    return Hint(kept.key, provider, age_s, kept.source)


def _is_valid(kept: pb.StoredTombstone | pb.StoredProvider, peer_id: str) -> bool:
    try:
        peer_id_bytes(peer_id)
        _source(kept.source)
    except MalformedError:
        return False
    return 0 < len(kept.key) <= KEY_BYTES_MAX


def _source(text: str) -> str:
    if len(text) > max(_SOURCE_CHARS_MAX, PEER_ID_CHARS_MAX):
        raise MalformedError("a source is too long")
    return text


def _ceil_ms(age_s: float) -> int:
    # Round up, so that repeated saving and loading makes nothing younger.
    return max(0, -int(-age_s * 1000 // 1))
