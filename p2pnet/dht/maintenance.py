"""Periodic work of the DHT: renewing, republishing and handing over records, refreshing buckets.

Authors sign a record anew after a third of its life, which is a minute, or three for a placement
that has held as long. Soon after writing they read it back, and write it again, up to 3 times, if
fewer than 3 holders have it, or fewer than had answered. Holders pass on what was not renewed after
half its life, and the 2 nearest hand records to newcomers that are nearer.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass

from p2pnet.base.deadlines import Deadlines
from p2pnet.base.keys import sha256
from p2pnet.dht.request_handler import REPLICAS, Holder
from p2pnet.dht.routing_table import Contact, K
from p2pnet.dht.wire import Kind, Message
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import common_prefix_bits, position
from p2pnet.records.record import OpenRecord, serialise_set

REFRESH_S = 600.0
REFRESH_SMALL_S = 60.0  # while the table is small, as the swarm may be partitioned
# The first interval after joining; it doubles each time. Peers that join at the same time do not
# know each other yet.
REFRESH_FIRST_S = 2.0
RETRY_S = 5.0
_EXPIRE_S = 10.0
_REPROVIDE_S = 600.0  # often, as peers come and go; and older nodes forget after 30 minutes
_REPUBLISH_S_MIN = 20.0
_REPUBLISH_AT_ONCE = 4
# Finding a key that shares n leading bits with us takes 2**n tries. Buckets beyond this only have
# peers that a lookup of ourselves finds anyway.
REFRESH_BITS_MAX = 8


# Our own records are read back soon after being put, and put again if they are missing; but only a
# few times, as they are renewed anyway.
READ_BACK_S = 2.0
_READ_BACKS_MAX = 3


@dataclass(slots=True)
class _Kept:
    record: OpenRecord
    misplaced: int = 0


class Upkeep:
    """Timers of periodic work, and what is due; the core carries it out."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._refresh_at: float | None = None
        self._refresh_s = REFRESH_FIRST_S
        self._expire_at: float | None = None
        self._kept: dict[bytes, _Kept] = {}
        self._renewals: Deadlines[bytes] = Deadlines()  # of those records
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
        """The table has its first peer."""
        self._refresh_at = now
        self._refresh_s = REFRESH_FIRST_S

    def refresh_due(self, now: float, table_size: int) -> bool:
        """Whether to look ourselves up now; if so, schedules the next time."""
        if self._refresh_at is None or self._refresh_at > now:
            return False
        wait_s = self._refresh_s * self._rng.uniform(0.9, 1.1)
        self._refresh_at = now + wait_s if table_size else None
        self._refresh_s = min(2 * self._refresh_s, REFRESH_SMALL_S if table_size < K else REFRESH_S)
        return True

    def key_in_bucket(self, own_position: int, bits: int) -> bytes:
        """A random multihash key that shares `bits` leading bits with us."""
        while True:
            key = b"\x12\x20" + self._rng.randbytes(32)
            if common_prefix_bits(int.from_bytes(sha256(key), "big"), own_position) == bits:
                return key

    # Our own records and provided keys

    def keep(self, record: OpenRecord, now: float) -> None:
        """Renews a record of our own after a third of its lifetime."""
        self._kept[record.key] = _Kept(record)
        self._renewals.set(record.key, now + record.ttl_s / 3)
        self._read_backs.discard(record.key)

    def unkeep(self, key: bytes) -> None:
        """Stops renewing a record."""
        self._kept.pop(key, None)
        self._renewals.discard(key)
        self._read_backs.discard(key)

    def keep_failed(self, key: bytes, now: float) -> None:
        """No peer stored the record: retry soon."""
        renew_at = self._renewals.get(key)
        if renew_at is not None:
            self._renewals.set(key, min(renew_at, now + RETRY_S))

    def placed(self, key: bytes, now: float) -> None:
        """The record was stored: read it back soon."""
        if key in self._kept:
            self._read_backs.set(key, now + READ_BACK_S * self._rng.uniform(0.5, 1.5))

    def read_backs_due(self, now: float) -> list[OpenRecord]:
        """Our own records that must be read back now."""
        return [self._kept[key].record for key in self._read_backs.due(now)]

    def read_back(self, key: bytes) -> None:
        """The record was found."""
        kept = self._kept.get(key)
        if kept is not None:
            kept.misplaced = 0

    def misplaced(self, key: bytes, now: float) -> bool:
        """The record was missing when read back; returns whether to put it again now."""
        kept = self._kept.get(key)
        if kept is None or kept.misplaced >= _READ_BACKS_MAX:
            return False
        kept.misplaced += 1
        return True

    def renewals_due(self, now: float) -> list[bytes]:
        """Keys whose record needs a new signature; due again soon if none arrives."""
        due = self._renewals.due(now)
        for key in due:
            self._renewals.set(key, now + RETRY_S)
        return due

    def provide(self, key: bytes, now: float) -> None:
        """Announces a key again and again."""
        self._announcements.set(key, now + _REPROVIDE_S)

    def announcements_due(self, now: float) -> list[bytes]:
        """Provided keys that must be announced again."""
        due = self._announcements.due(now)
        for key in due:
            self.provide(key, now)
        return due

    # Records stored for others

    def held(self, key: bytes, ttl_s: float, now: float) -> None:
        """Records under a key were stored here; republish them if no one else does.

        That is after half their lifetime, since a living author renews them after a third; and at
        a random time, so that usually only one holder does it (Maymounkov and Mazieres 2002,
        section 2.5).
        """
        wait_s = max(ttl_s / 2, _REPUBLISH_S_MIN) * self._rng.uniform(1.0, 1.5)
        self._republications.set(key, now + wait_s)

    def holding(self, now: float) -> None:
        """Something is stored that will expire."""
        if self._expire_at is None:
            self._expire_at = now + _EXPIRE_S

    def republish_due(self, now: float, running: int) -> list[bytes]:
        """A few keys to republish now, depending on how many are `running`."""
        due = self._republications.due(now)
        count = max(0, _REPUBLISH_AT_ONCE - running)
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
        """How many of our own records are renewed."""
        return len(self._kept)


# Handover: a newcomer gets the records whose keys it is nearer to than we are
#
# Republishing would bring them there eventually; until then a lookup that converges on the newcomer
# finds nothing there (Maymounkov and Mazieres 2002, section 2.5). Only the two nearest of the
# holders that know it hand a record over; otherwise all eight would.

_PAUSE_S = 0.2
_KEYS_AT_ONCE = 64  # checked; fewer are sent
_SENT_AT_ONCE = 8
_GIVERS = 2
_NEWCOMERS_MAX = 64


class Handover:
    """Goes through our stored records for each newcomer, a few at a time."""

    def __init__(self, local: Holder) -> None:
        self._local = local
        self._queue: deque[tuple[str, deque[bytes]]] = deque()
        self.next_at: float | None = None

    def newcomer(self, contact: Contact, now: float) -> None:
        """A peer that stores records entered the table."""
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
        looked = 0
        while self._queue and looked < _KEYS_AT_ONCE and len(out) < _SENT_AT_ONCE:
            peer_id, keys = self._queue[0]
            newcomer = self._local.table.get(peer_id)
            if newcomer is None or not keys:
                self._queue.popleft()
                continue
            looked += 1
            key = keys.popleft()
            records = (
                self._local.store.get(key, now) if self._is_ours_to_give(key, newcomer) else []
            )
            if records:
                message = Message(Kind.PUT_VALUE, key, serialise_set(records))
                out.append((newcomer.info, message))
        self.next_at = now + _PAUSE_S if self._queue else None
        return out

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert (self.next_at is None) == (not self._queue)
        assert len(self._queue) <= _NEWCOMERS_MAX

    def _is_ours_to_give(self, key: bytes, newcomer: Contact) -> bool:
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
        return nearer < REPLICAS and before_us < _GIVERS
