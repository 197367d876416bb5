"""Stores records and provider hints for other peers, with fair eviction.

Every table is bounded, because any peer may put any signed record. Each record is charged to its
*source*, the IP group that first sent it. When space runs out, the source with the most data loses
its record farthest from us, since other peers are closer to that key. Pinned records
(`extra_holders`) are never evicted, and evict any others.
"""

from __future__ import annotations

import bisect
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass, replace

from p2pnet.base.core import add_count
from p2pnet.base.fair_table import FairTable
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import position
from p2pnet.records.record import AUTHORS_MAX, OpenRecord, merge

# Provider hints: unsigned announcements

STORED_HINTS_MAX = 16384
PROVIDERS_MAX = 32  # per key
PROVIDED_MAX = 2048  # per peer
# As in the libp2p specification: other implementations announce theirs every 22 hours.
PROVIDER_LIFE_S = 48 * 3600.0
PROVIDER_ADDRS_MAX = 4  # per provider
ADDR_CHARS_MAX = 256


@dataclass(frozen=True, slots=True)
class Hint:
    """One provider of one key. `age_s` is the time since its last announcement."""

    key: bytes
    provider: PeerInfo
    age_s: float
    source: str


@dataclass(eq=False, kw_only=True)
class ProviderStore:
    """One hint per key and peer, with fair eviction as in `FairTable`.

    There are also limits per key and per peer. At a key's limit, the source with the most hints
    loses one; a peer over its quota loses its own oldest hint.
    """

    hints_max: int = STORED_HINTS_MAX
    provided_max: int = PROVIDED_MAX
    life_s: float = PROVIDER_LIFE_S

    def __post_init__(self) -> None:
        # (key, peer id) -> (the provider, its expiry)
        self._hints = FairTable[tuple[bytes, str], tuple[PeerInfo, float]](self.hints_max)
        self._by_key: dict[bytes, dict[str, str]] = {}  # peer -> source, latest last
        self._by_peer: dict[str, dict[bytes, None]] = {}
        self.changes = 0  # a counter of modifications

    def __len__(self) -> int:
        """How many keys have a provider."""
        return len(self._by_key)

    def add(
        self, key: bytes, provider: PeerInfo, now: float, source: str = "", *, age_s: float = 0.0
    ) -> None:
        """Adds a hint, or renews that of the same peer and key."""
        if not 0 <= age_s < self.life_s:
            return
        peer_id = provider.peer_id
        short = [addr for addr in provider.addrs if len(addr) <= ADDR_CHARS_MAX]
        provider = PeerInfo(peer_id, tuple(short[:PROVIDER_ADDRS_MAX]))
        source = self._by_key.get(key, {}).get(peer_id, source)
        self.remove(key, peer_id)
        of_key = self._by_key.get(key, {})
        if len(of_key) >= PROVIDERS_MAX:
            counts = Counter([*of_key.values(), source])
            largest_source = max(counts, key=lambda name: counts[name])
            crowding = (peer for peer, of in of_key.items() if of == largest_source)
            self.remove(key, next(crowding, next(iter(of_key))))
        of_peer = self._by_peer.get(peer_id, {})
        if len(of_peer) >= self.provided_max:
            self.remove(next(iter(of_peer)), peer_id)
        self._by_key.setdefault(key, {})[peer_id] = source
        self._by_peer.setdefault(peer_id, {})[key] = None
        self.changes += 1
        gone = self._hints.put((key, peer_id), (provider, now + self.life_s - age_s), source)
        if gone is not None:
            self._forget(*gone)

    def get(self, key: bytes, now: float) -> list[PeerInfo]:
        """The providers of a key, latest announcement first."""
        found = (self._hints.get((key, peer)) for peer in reversed(self._by_key.get(key, {})))
        return [hint[0] for hint in found if hint is not None and hint[1] > now]

    def held(self, now: float) -> list[Hint]:
        """All unexpired hints, oldest first."""
        return [
            Hint(key, provider, max(0.0, now + self.life_s - until), source)
            for (key, _), (provider, until), source in self._hints.items()
            if until > now
        ]

    def remove(self, key: bytes, peer_id: str) -> None:
        """Removes a peer's hint for a key."""
        if self._hints.pop((key, peer_id)) is not None:
            self._forget(key, peer_id)

    def expire(self, now: float) -> None:
        """Drops expired hints."""
        for key, peer_id in [at for at, (_, until), _ in self._hints.items() if until <= now]:
            self.remove(key, peer_id)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        self._hints.check()
        assert all(0 < len(of_key) <= PROVIDERS_MAX for of_key in self._by_key.values())
        assert all(0 < len(of) <= self.provided_max for of in self._by_peer.values())
        assert sum(map(len, self._by_key.values())) == len(self._hints)
        assert sum(map(len, self._by_peer.values())) == len(self._hints)
        assert all(at[0] in self._by_peer[at[1]] for at, _, _ in self._hints.items())

    def _forget(self, key: bytes, peer_id: str) -> None:
        self.changes += 1
        of_key, of_peer = self._by_key[key], self._by_peer[peer_id]
        del of_key[peer_id], of_peer[key]
        if not of_key:
            del self._by_key[key]
        if not of_peer:
            del self._by_peer[peer_id]


RECORDS_MAX = 16384
AUTHOR_BYTES_MAX = 4 << 20
TOTAL_BYTES_MAX = 64 << 20
MARKS_MAX = 16384
PINNED = "pinned"  # the source of pinned records


@dataclass(frozen=True, slots=True)
class Tombstone:
    """A tombstone: the rank of an author's newest record that is no longer stored.

    `age_s` is the age that the record would have now, and `subject` is the record's subject.
    """

    key: bytes
    author: str
    term: int
    sequence: int
    age_s: float
    source: str
    subject: str | None = None


@dataclass(frozen=True, slots=True)
class _Version:
    rank: tuple[int, int]
    born: float
    subject: str | None = None


_NEVER = _Version((-1, -1), math.inf)


@dataclass(slots=True)
class _Entry:
    record: OpenRecord
    born: float  # the arrival time minus the age on arrival
    source: str

    @property
    def past(self) -> _Version:
        record = self.record
        return _Version((record.term, record.sequence), self.born, record.subject)


_Place = tuple[int, bytes, str]  # distance from us, key, author


@dataclass(eq=False)
class RecordStore:
    """The newest record of each author under each key, until it expires."""

    own_position: int
    _: KW_ONLY
    records_max: int = RECORDS_MAX
    author_bytes_max: int = AUTHOR_BYTES_MAX
    total_bytes_max: int = TOTAL_BYTES_MAX
    marks_max: int = MARKS_MAX

    def __post_init__(self) -> None:
        self._entries: dict[bytes, dict[str, _Entry]] = {}
        # Each source's records, closest to us first.
        self._of_source: dict[str, list[_Place]] = {}
        self._source_bytes: Counter[str] = Counter()
        self._author_bytes: Counter[str] = Counter()
        self.size_bytes = 0  # approximate, of all records
        self._size = 0
        # Tombstones: the highest (term, sequence) and the creation time of records that are no
        # longer stored. They keep an expired record from returning as fresh, and any older one from
        # returning.
        self._tombstones: FairTable[tuple[bytes, str], _Version] = FairTable(self.marks_max)
        # Fencing: the highest term seen per subject, from any author. A superseded orchestrator
        # must stay rejected after its successor's records have expired.
        self._fences: FairTable[tuple[bytes, str], int] = FairTable(self.marks_max)
        self.changes = 0  # a counter of modifications

    def keys(self) -> list[bytes]:
        """The keys that have records."""
        return list(self._entries)

    def __len__(self) -> int:
        return self._size

    def put(self, record: OpenRecord, now: float, source: str = "") -> bool:
        """Stores a verified record; returns whether exactly this record is stored afterwards.

        A copy of a stored record changes nothing, whatever its claimed age, so forwarding a copy
        can neither revive a record nor expire it.
        """
        at = (record.key, record.author)
        if self._is_fenced(record):
            return False
        held = self._entries.get(record.key, {}).get(record.author)
        if held is not None:
            if record.rank == held.record.rank:
                return held.born + record.ttl_s > now
            if record.rank < held.record.rank:
                return False
            source = held.source  # as in `FairTable.put`
        source = PINNED if record.pinned else "" if source == PINNED else source
        sifted = self.sift([record], now, source)
        held = self._entries.get(record.key, {}).get(record.author)  # `sift` may have evicted it
        if not sifted or not self._make_room(record, held, source):
            return False
        born = now - sifted[0].age_s
        if held is not None:
            self._remove(*at)
        self._tombstones.pop(at)
        self._add(_Entry(record, born, source))
        return True

    def sift(self, records: Iterable[OpenRecord], now: float, source: str = "") -> list[OpenRecord]:
        """Filters other peers' verified records by what this store remembers.

        Drops expired records, records older than one that is or was stored here, and records of a
        superseded term, whether known here or from the other records. Ages are raised to those
        known here.
        """
        good: list[OpenRecord] = []
        for record in records:
            past = self._newest_known(record.key, record.author)
            if (record.term, record.sequence) == past.rank:
                record = replace(record, age_s=max(record.age_s, now - past.born))
            if (record.term, record.sequence) >= past.rank and 0 <= record.age_s < record.ttl_s:
                good.append(record)
        for record in good:
            self._fence(record.key, record.subject, record.term, source)
        return [record for record in good if not self._is_fenced(record)]

    def get(self, key: bytes, now: float) -> list[OpenRecord]:
        """The records under a key, newest first, with their current ages."""
        aged = (_aged(entry, now) for entry in self._entries.get(key, {}).values())
        return merge(record for record in aged if record.expires_in_s > 0)

    def held(self, now: float) -> list[tuple[OpenRecord, str]]:
        """All unexpired records with their ages and sources, closest to us first.

        Expired records are dropped first, so that their tombstones are complete.
        """
        self.expire(now)
        all_entries = [entry for entries in self._entries.values() for entry in entries.values()]
        all_entries.sort(key=lambda e: (self._distance(e.record.key), e.record.author))
        return [(_aged(entry, now), entry.source) for entry in all_entries]

    def marks(self, now: float) -> list[Tombstone]:
        """The tombstones of records that are no longer stored, oldest first."""
        return [
            Tombstone(key, author, *past.rank, max(0.0, now - past.born), source, past.subject)
            for (key, author), past, source in self._tombstones.items()
        ]

    def remember(self, mark: Tombstone, now: float) -> None:
        """Restores a tombstone from before a restart."""
        self._fence(mark.key, mark.subject, mark.term, mark.source)
        at, rank = (mark.key, mark.author), (mark.term, mark.sequence)
        known = (self._tombstones.get(at) or _NEVER).rank
        if rank > known and mark.author not in self._entries.get(mark.key, {}):
            self.changes += 1
            self._tombstones.put(at, _Version(rank, now - mark.age_s, mark.subject), mark.source)

    def rank_of(self, key: bytes, author: str) -> tuple[int, int]:
        """The highest known (term, sequence) of an author's records under a key."""
        return self._newest_known(key, author).rank

    def _newest_known(self, key: bytes, author: str) -> _Version:
        held = self._entries.get(key, {}).get(author)
        return held.past if held else self._tombstones.get((key, author)) or _NEVER

    def expire(self, now: float) -> None:
        over = [
            (key, author)
            for key, entries in self._entries.items()
            for author, entry in entries.items()
            if entry.born + entry.record.ttl_s <= now
        ]
        for key, author in over:
            self._evict(key, author)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        self._tombstones.check()
        self._fences.check()
        authors: Counter[str] = Counter()
        sources: Counter[str] = Counter()
        size = 0
        for key, entries in self._entries.items():
            assert 0 < len(entries) <= AUTHORS_MAX
            for author, entry in entries.items():
                assert (entry.record.key, entry.record.author) == (key, author)
                assert self._place(entry.record) in self._of_source[entry.source]
                assert (key, author) not in self._tombstones
                assert not self._is_fenced(entry.record)
                authors[author] += entry.record.size_bytes
                sources[entry.source] += entry.record.size_bytes
                size += 1
        assert self._size == size == sum(map(len, self._of_source.values())) <= self.records_max
        assert self._author_bytes == authors
        assert self._source_bytes == sources
        assert self.size_bytes == sources.total() <= self.total_bytes_max
        assert max(authors.values(), default=0) <= self.author_bytes_max

    def _is_fenced(self, record: OpenRecord) -> bool:
        """Whether a higher term than the record's is known for its subject."""
        if record.subject is None:
            return False
        return record.term < (self._fences.get((record.key, record.subject)) or 0)

    def _fence(self, key: bytes, subject: str | None, term: int, source: str) -> None:
        if subject is None or term <= (self._fences.get((key, subject)) or 0):
            return
        self._fences.put((key, subject), term, source)
        for entry in list(self._entries.get(key, {}).values()):
            if self._is_fenced(entry.record):
                self._evict(key, entry.record.author)

    def _make_room(self, record: OpenRecord, replaced: _Entry | None, source: str) -> bool:
        """Evicts other records if necessary; returns whether the record fits within every limit."""
        needed = record.size_bytes - (replaced.record.size_bytes if replaced else 0)
        if self._author_bytes[record.author] + needed > self.author_bytes_max:
            return False
        if replaced is None and not self._make_room_under(record.key, source):
            return False
        while self.size_bytes + needed > self.total_bytes_max or (
            replaced is None and self._size >= self.records_max
        ):
            evictable = (name for name in self._of_source if name != PINNED)
            largest = max(evictable, key=lambda name: self._source_bytes[name], default=source)
            is_smaller = self._source_bytes[largest] <= self._source_bytes[source] + needed
            if is_smaller and source != PINNED:
                largest = source
            if largest == PINNED or largest not in self._of_source:
                return False
            distance, key, author = self._of_source[largest][-1]
            if largest == source and self._distance(record.key) >= distance:
                return False
            self._evict(key, author)
        return True

    def _make_room_under(self, key: bytes, source: str) -> bool:
        """Whether one more author fits under a key, after evicting one if necessary.

        Only the newest author of the largest source is evicted, and only if that source still has
        at least as many slots as the new author's source afterwards.
        """
        entries = self._entries.get(key, {})
        if len(entries) < AUTHORS_MAX:
            return True
        places = Counter(entry.source for entry in entries.values() if entry.source != PINNED)
        largest_source, taken = max(places.items(), key=lambda item: item[1], default=("", 0))
        if taken < (1 if source == PINNED else places[source] + 2):
            return False
        self._evict(key, [a for a, entry in entries.items() if entry.source == largest_source][-1])
        return True

    def _distance(self, key: bytes) -> int:
        return position(key) ^ self.own_position

    def _place(self, record: OpenRecord) -> _Place:
        return (self._distance(record.key), record.key, record.author)

    def _evict(self, key: bytes, author: str) -> None:
        """Evicts a record and leaves a tombstone."""
        entry = self._remove(key, author)
        self._tombstones.put((key, author), entry.past, entry.source)

    def _add(self, entry: _Entry) -> None:
        record = entry.record
        self._entries.setdefault(record.key, {})[record.author] = entry
        bisect.insort(self._of_source.setdefault(entry.source, []), self._place(record))
        self._count(entry, +1)

    def _remove(self, key: bytes, author: str) -> _Entry:
        entries = self._entries[key]
        entry = entries.pop(author)
        if not entries:
            del self._entries[key]
        of_source = self._of_source[entry.source]
        del of_source[bisect.bisect_left(of_source, self._place(entry.record))]
        if not of_source:
            del self._of_source[entry.source]
        self._count(entry, -1)
        return entry

    def _count(self, entry: _Entry, sign: int) -> None:
        self.changes += 1
        size_bytes = sign * entry.record.size_bytes
        self.size_bytes += size_bytes
        self._size += sign
        add_count(self._author_bytes, entry.record.author, size_bytes)
        add_count(self._source_bytes, entry.source, size_bytes)


def _aged(entry: _Entry, now: float) -> OpenRecord:
    return replace(entry.record, age_s=max(0.0, now - entry.born))
