"""Periodic DHT work: renewing, republishing and handing over records, and refreshing k-buckets.

An author signs its record again after a third of the TTL. The TTL is one minute, or three for a
placement that has been stable that long. Soon after a write the author reads the record back, and
rewrites it up to 3 times if fewer than 3 holders (or fewer than replied) have it. Holders republish
records that were not renewed within half their TTL, and the 2 closest holders hand records over to
new peers that are closer to the key.
"""

from __future__ import annotations

import random
from collections import Counter, deque

from p2pnet.base.backoff import Backoff
from p2pnet.base.deadlines import Deadlines
from p2pnet.base.keys import sha256
from p2pnet.dht.request_handler import REPLICAS, LocalState
from p2pnet.dht.routing_table import Contact, K
from p2pnet.dht.wire import Kind, Message
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import common_prefix_bits, position
from p2pnet.records.record import OpenRecord, serialise_set

REFRESH_S = 3600.0  # as in Kademlia; between refreshes, membership adds and removes contacts
REFRESH_SMALL_S = 60.0  # while the table is small and changes, as the swarm may be partitioned
REFRESH_SMALL_S_MAX = 600.0  # while it is small and stays the same
# The first interval after joining; it doubles each time. Peers that join at the same time do not
# know each other yet.
REFRESH_FIRST_S = 2.0
RENEW_RETRY_S = 5.0
_REFUSED_RETRY_S_MAX = 600.0
_EXPIRE_S = 10.0
_REPROVIDE_S = 600.0  # frequent because of churn
_REPUBLISH_S_MIN = 20.0
_REPUBLISHING_MAX = 4
# Finding a key that shares n leading bits with our id takes 2**n tries. Deeper buckets only contain
# peers that a self-lookup finds anyway.
REFRESH_BITS_MAX = 8


# Our own records are read back soon after being put, and put again if they are missing; but only a
# few times, as they are renewed anyway.
READ_BACK_S = 2.0
_READ_BACKS_MAX = 3


class MaintenanceSchedule:
    """Schedules periodic work and reports what is due. The core performs the work."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._refresh_at: float | None = None
        self._refresh_s = REFRESH_FIRST_S
        self._table_size = 0  # at the last refresh
        self._expire_at: float | None = None
        self._kept: dict[bytes, OpenRecord] = {}
        self._misses: Counter[bytes] = Counter()  # consecutive read-backs that missed a record
        self._refusals: dict[bytes, Backoff] = {}  # of the records that holders keep refusing
        self._renewals: Deadlines[bytes] = Deadlines()  # of the records in `_kept`
        self._read_backs: Deadlines[bytes] = Deadlines()
        self._announcements: Deadlines[bytes] = Deadlines()  # of keys that we provide
        self._republications: Deadlines[bytes] = Deadlines()  # of records stored for others

    def deadline(self) -> float | None:
        """When the next work is due."""
        times = (
            self._refresh_at,
            self._expire_at,
            self._renewals.next_at(),
            self._read_backs.next_at(),
            self._announcements.next_at(),
            self._republications.next_at(),
        )
        return min((at for at in times if at is not None), default=None)

    # The routing table

    def joined(self, now: float) -> None:
        """Notes that the routing table has its first peer, and schedules a self-lookup."""
        self._refresh_at = now
        self._refresh_s = REFRESH_FIRST_S

    def refresh_due(self, now: float, table_size: int) -> bool:
        """Whether a self-lookup is due. If so, schedules the next one."""
        if self._refresh_at is None or self._refresh_at > now:
            return False
        small_s = REFRESH_SMALL_S_MAX if table_size == self._table_size else REFRESH_SMALL_S
        wait_s = min(self._refresh_s, small_s if table_size < K else REFRESH_S)
        self._refresh_at = now + wait_s * self._rng.uniform(0.9, 1.1) if table_size else None
        self._refresh_s, self._table_size = 2 * wait_s, table_size
        return True

    def key_in_bucket(self, own_position: int, bits: int) -> bytes:
        """A random multihash key whose position shares exactly `bits` leading bits with ours."""
        while True:
            key = b"\x12\x20" + self._rng.randbytes(32)
            if common_prefix_bits(int.from_bytes(sha256(key), "big"), own_position) == bits:
                return key

    # Our own records and provided keys

    def keep(self, record: OpenRecord, now: float) -> None:
        """Schedules the renewal of one of our records after a third of its TTL."""
        self._kept[record.key] = record
        del self._misses[record.key]
        self._renewals.set(record.key, now + record.ttl_s / 3)
        self._read_backs.discard(record.key)

    def stop_renewing(self, key: bytes) -> None:
        self._kept.pop(key, None)
        self._refusals.pop(key, None)
        del self._misses[key]
        self._renewals.discard(key)
        self._read_backs.discard(key)

    def keep_failed(self, key: bytes, now: float) -> None:
        """Schedules an early retry after no peer has stored the record."""
        renew_at = self._renewals.get(key)
        if renew_at is not None:
            self._renewals.set(key, min(renew_at, now + RENEW_RETRY_S))

    def refused(self, key: bytes, now: float) -> None:
        """Schedules a retry with backoff, at the latest for the regular renewal."""
        renew_at = self._renewals.get(key)
        if renew_at is not None:
            backoff = self._refusals.setdefault(key, Backoff(RENEW_RETRY_S, _REFUSED_RETRY_S_MAX))
            self._renewals.set(key, min(renew_at, now + backoff.failed()))

    def accepted(self, key: bytes) -> None:
        """Notes that most holders have stored the record."""
        self._refusals.pop(key, None)

    def placed(self, key: bytes, now: float) -> None:
        """Schedules a read-back after the record was stored."""
        if key in self._kept:
            self._read_backs.set(key, now + READ_BACK_S * self._rng.uniform(0.5, 1.5))

    def read_backs_due(self, now: float) -> list[OpenRecord]:
        """Our own records that must be read back now."""
        return [self._kept[key] for key in self._read_backs.due(now)]

    def read_back(self, key: bytes) -> None:
        """Notes that a read-back found the record."""
        del self._misses[key]

    def misplaced(self, key: bytes) -> bool:
        """Notes that a read-back missed the record; returns whether to put it again now."""
        if key not in self._kept or self._misses[key] >= _READ_BACKS_MAX:
            return False
        self._misses[key] += 1
        return True

    def renewals_due(self, now: float) -> list[bytes]:
        """The keys whose records need a new signature. They are due again soon if none arrives."""
        due = self._renewals.due(now)
        for key in due:
            self._renewals.set(key, now + RENEW_RETRY_S)
        return due

    def provide(self, key: bytes, now: float) -> None:
        """Schedules the next provider announcement for a key."""
        self._announcements.set(key, now + _REPROVIDE_S)

    def announcements_due(self, now: float) -> list[bytes]:
        """Provided keys that must be announced again."""
        due = self._announcements.due(now)
        for key in due:
            self.provide(key, now)
        return due

    # Records stored for others

    def held(self, key: bytes, ttl_s: float, now: float) -> None:
        """Schedules the republication of the records under a key, postponing any earlier one.

        It is due after half the TTL, because a live author renews after a third. Jitter ensures
        that usually only one holder republishes (Maymounkov and Mazieres 2002, section 2.5).
        """
        wait_s = max(ttl_s / 2, _REPUBLISH_S_MIN) * self._rng.uniform(1.0, 1.5)
        self._republications.set(key, now + wait_s)

    def holding(self, now: float) -> None:
        """Schedules an expiry sweep, because the stores are not empty."""
        if self._expire_at is None:
            self._expire_at = now + _EXPIRE_S

    def republish_due(self, now: float, running: int) -> list[bytes]:
        """The keys to republish now; fewer, the more republications are already `running`."""
        due = self._republications.due(now)
        count = max(0, _REPUBLISHING_MAX - running)
        for key in due[count:]:
            self._republications.set(key, now + 1.0)
        return due[:count]

    def expire_due(self, now: float) -> bool:
        """Whether to drop expired data now."""
        if self._expire_at is None or self._expire_at > now:
            return False
        self._expire_at = None
        return True

    @property
    def kept_count(self) -> int:
        """The number of our own records that are being renewed."""
        return len(self._kept)


# Handover: a new peer gets the records for which it is now one of the closest peers. Republishing
# would bring them there eventually, but until then a lookup that converges on the new peer finds
# nothing (Maymounkov and Mazieres 2002, section 2.5). Only the two closest holders hand a record
# over; otherwise all eight would.

_PAUSE_S = 0.2
_BATCH_KEYS_MAX = 64  # examined per batch; fewer are sent
_BATCH_MESSAGES_MAX = 8
_SENDERS = 2
_NEWCOMERS_MAX = 64


class Handover:
    """Hands stored records over to new peers, in small batches."""

    def __init__(self, local: LocalState) -> None:
        self._local = local
        self._queue: deque[tuple[str, deque[bytes]]] = deque()
        self.next_at: float | None = None

    def newcomer(self, contact: Contact, now: float) -> None:
        """Queues a handover for a record holder that has entered the routing table."""
        keys = self._local.store.keys()
        if keys and len(self._queue) < _NEWCOMERS_MAX:
            self._queue.append((contact.peer_id, deque(keys)))
            if self.next_at is None:
                self.next_at = now + _PAUSE_S

    def due(self, now: float) -> list[tuple[PeerInfo, Message]]:
        """The messages to send now."""
        if self.next_at is None or now < self.next_at:
            return []
        out: list[tuple[PeerInfo, Message]] = []
        examined = 0
        while self._queue and examined < _BATCH_KEYS_MAX and len(out) < _BATCH_MESSAGES_MAX:
            peer_id, keys = self._queue[0]
            newcomer = self._local.table.get(peer_id)
            if newcomer is None or not keys:
                self._queue.popleft()
                continue
            examined += 1
            key = keys.popleft()
            records = self._local.extra.shared(self._local.store.get(key, now))
            if records and self._is_our_turn(key, newcomer):
                out.append((newcomer.info, Message(Kind.PUT_VALUE, key, serialise_set(records))))
        self.next_at = now + _PAUSE_S if self._queue else None
        return out

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert (self.next_at is None) == (not self._queue)
        assert len(self._queue) <= _NEWCOMERS_MAX

    def _is_our_turn(self, key: bytes, newcomer: Contact) -> bool:
        """Whether the new peer should hold a key, and we are among those that hand it over."""
        target = position(key)
        own = self._local.table.position ^ target
        distance = newcomer.position ^ target
        others = [
            contact.position ^ target
            for contact in self._local.table.closest(target, REPLICAS + 1)
            if contact.holder and contact.peer_id != newcomer.peer_id
        ]
        nearer = sum(other < distance for other in others)
        before_us = sum(other < own for other in others)
        return nearer < REPLICAS and before_us < _SENDERS
