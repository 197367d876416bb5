"""Kademlia's routing table (k-buckets), and round-trip time estimates for each peer.

As in Maymounkov and Mazieres 2002, section 2.4, a full bucket keeps its oldest contacts while they
respond: long-lived peers are likely to stay, and a flood of new peers displaces nobody. Only DHT
servers that have answered a lookup are admitted.

Against Sybil and eclipse attacks, each IP group gets only a few slots (as in go-libp2p-kbucket's
diversity filter), so eclipsing a peer takes as many subnets as it has neighbours. If few groups are
known, as in a swarm within one laboratory, each may have more slots.

Peers behind NAT that are reachable only through relays get the slots that no other peer needs. They
count towards their relays' IP groups, which fill up quickly. A group's slots therefore go to its
peers closest to us; other nodes know the distant ones.

Round-trip times are estimated as in RFC 6298. A slow request is hedged after 4 ms to 0.1 s for
reads and at most 0.4 s otherwise. It times out after 2 to 8 s, the later values applying to new or
busy peers.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from p2pnet.base.core import add_count, keep_latest
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import POSITION_BITS, common_prefix_bits, peer_position

K = 20
UNKNOWN_GROUP = "?"  # the IP group of all peers without an observed address
GROUP_TABLE_MAX = 2  # contacts per IP group, if there are enough groups
_SPARES_MAX = 5  # the size of a full bucket's replacement cache
_HIDDEN_MAX = 4096  # remembered peers that are reachable only through relays


@dataclass(frozen=True, slots=True)
class Contact:
    """A known DHT server.

    `holder` is whether it announces that it stores records. `group` is the IP group of its observed
    address.
    """

    peer_id: str
    addrs: tuple[str, ...]
    holder: bool
    seen_at: float
    group: str
    position: int = field(init=False, repr=False, compare=False)
    info: PeerInfo = field(init=False, repr=False, compare=False)  # as sent to other peers

    def __post_init__(self) -> None:
        object.__setattr__(self, "position", peer_position(self.peer_id))
        # Precomputed, because each reply lists 20 contacts.
        object.__setattr__(self, "info", PeerInfo(self.peer_id, self.addrs))


@dataclass(slots=True)
class _Bucket:
    contacts: dict[str, Contact]  # least recently seen first
    spares: dict[str, Contact]  # the replacement cache, newest last
    touched_at: float  # when a key in its range was last looked up


def group_limit(places: int, groups: int, least: int) -> int:
    """How many of `places` slots one IP group may fill: an equal share, but at least `least`."""
    return max(least, -(-places // groups))


class RoutingTable:
    """The k-buckets: at most K contacts for each length of the prefix shared with our id."""

    def __init__(self, own_peer_id: str, *, k: int = K) -> None:
        self._own_peer_id = own_peer_id
        self.position = peer_position(own_peer_id)
        self._k = k
        self._buckets: dict[int, _Bucket] = {}
        self._contacts: dict[str, Contact] = {}  # of all buckets
        self._groups: Counter[str] = Counter()
        self._hidden: dict[str, None] = {}

    @property
    def buckets(self) -> int:
        """How many buckets have contacts."""
        return len(self._buckets)

    @property
    def groups(self) -> int:
        """How many IP groups the contacts belong to."""
        return len(self._groups)

    def __len__(self) -> int:
        return len(self._contacts)

    def __iter__(self) -> Iterator[Contact]:
        return iter(self._contacts.values())

    def get(self, peer_id: str) -> Contact | None:
        """A peer's contact, if it is in the table."""
        return self._contacts.get(peer_id)

    def has_room(self, peer_id: str) -> bool:
        """Whether the peer's bucket has room for it. Its IP group may still be full."""
        bucket = self._buckets.get(self._bucket_index(peer_id))
        if bucket is None or len(bucket.contacts) < self._k:
            return True
        return bool(self._evictable(bucket, peer_id))

    def admits(self, contact: Contact) -> bool:
        """Whether the contact's IP group has a free slot, or one held by a more distant peer."""
        return self._group_has_room(contact) or bool(self._farther(contact))

    def _group_has_room(self, contact: Contact) -> bool:
        known = self.get(contact.peer_id)
        itself = known is not None and known.group == contact.group
        groups = len(self._groups) + (contact.group not in self._groups)
        return self._groups[contact.group] - itself < group_limit(K, groups, GROUP_TABLE_MAX)

    def seen(self, contact: Contact) -> Contact | None:
        """Adds or refreshes the contact of a responsive server.

        A contact without addresses keeps the known ones. If the bucket is full, the contact goes to
        the replacement cache and the least recently seen contact is returned: the caller should
        probe it and remove it if it does not reply. A contact whose IP group is full is removed,
        even if it had a slot under another address.
        """
        if contact.peer_id == self._own_peer_id:
            return None
        if not self._group_has_room(contact):
            farther = self._farther(contact)
            self.remove(farther or contact.peer_id)
            if not farther:
                return None
        number = self._bucket_index(contact.peer_id)
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = self._buckets[number] = _Bucket({}, {}, -math.inf)
        known = bucket.contacts.get(contact.peer_id)
        full = known is None and len(bucket.contacts) >= self._k
        if full and (hidden := self._evictable(bucket, contact.peer_id)):
            self._add_replacement(bucket, bucket.contacts[hidden])
            self._drop(bucket, hidden)
        if known is not None:
            self._drop(bucket, contact.peer_id)
            contact = contact if contact.addrs else replace(contact, addrs=known.addrs)
        if len(bucket.contacts) < self._k:
            self._insert(bucket, contact)
            bucket.spares.pop(contact.peer_id, None)
            self._prune()
            return None
        self._add_replacement(bucket, contact)
        return next(iter(bucket.contacts.values()))

    def hide(self, peer_id: str, hidden: bool) -> None:
        """Notes whether a peer is reachable only through relays."""
        if hidden:
            keep_latest(self._hidden, peer_id, None, _HIDDEN_MAX)
        else:
            self._hidden.pop(peer_id, None)

    def moved(self, peer_id: str, addrs: tuple[str, ...]) -> None:
        """Updates a peer's addresses, without counting it as seen."""
        contact = self.get(peer_id)
        if contact is not None and addrs and addrs != contact.addrs:
            bucket = self._buckets[self._bucket_index(peer_id)]
            # It keeps its position in the bucket.
            bucket.contacts[peer_id] = self._contacts[peer_id] = replace(contact, addrs=addrs)

    def remove(self, peer_id: str) -> None:
        """Removes a peer, and fills its slot with the newest admissible replacement."""
        number = self._bucket_index(peer_id)
        bucket = self._buckets.get(number)
        if bucket is None:
            return
        bucket.spares.pop(peer_id, None)
        if peer_id not in bucket.contacts:
            return
        self._drop(bucket, peer_id)
        latest = reversed(list(bucket.spares.values()))
        for spare in sorted(latest, key=lambda spare: spare.peer_id in self._hidden):
            if self.admits(spare):
                del bucket.spares[spare.peer_id]
                self._insert(bucket, spare)
                self._prune()  # the replacement may add a new IP group
                break
        if not bucket.contacts and number in self._buckets:
            del self._buckets[number]

    def closest(self, target: int, n: int) -> list[Contact]:
        """The `n` contacts closest to a position, closest first."""
        found: list[Contact] = []
        for contacts in self._by_distance(target):
            if len(found) >= n:
                break
            found += heapq.nsmallest(n - len(found), contacts, key=lambda c: c.position ^ target)
        return found

    def touch(self, target: int, now: float) -> None:
        """Notes that a key in the target's bucket was just looked up."""
        bucket = self._buckets.get(common_prefix_bits(self.position, target))
        if bucket is not None:
            bucket.touched_at = now

    def stale(self, before: float) -> list[int]:
        """The indices of the buckets not looked up since `before`, sorted."""
        return sorted(n for n, bucket in self._buckets.items() if bucket.touched_at < before)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        in_buckets = [c for bucket in self._buckets.values() for c in bucket.contacts.values()]
        assert len(in_buckets) == len(self._contacts)
        assert all(self._contacts[contact.peer_id] is contact for contact in in_buckets)
        groups: Counter[str] = Counter()
        for number, bucket in self._buckets.items():
            assert 0 <= number < POSITION_BITS, "this node is in its own table"
            assert 0 < len(bucket.contacts) <= self._k
            assert len(bucket.spares) <= _SPARES_MAX
            groups.update(contact.group for contact in bucket.contacts.values())
            for peer_id, contact in (bucket.contacts | bucket.spares).items():
                assert contact.peer_id == peer_id
                assert self._bucket_index(peer_id) == number
            assert not bucket.contacts.keys() & bucket.spares.keys()
        assert groups == self._groups
        limit = group_limit(K, max(1, len(groups)), GROUP_TABLE_MAX)
        # A group may have disappeared meanwhile, or been replaced by a spare of another.
        assert max(groups.values(), default=0) <= limit, "one IP group fills the table"

    def _prune(self) -> None:
        """Removes contacts of IP groups whose share shrank because of a new group."""
        limit = group_limit(K, len(self._groups), GROUP_TABLE_MAX)
        over = [group for group, count in self._groups.items() if count > limit]
        for group in over:
            members = [contact.peer_id for contact in self if contact.group == group]
            members.sort(key=self._bucket_index, reverse=True)
            for peer_id in members[limit:]:
                self.remove(peer_id)

    def _by_distance(self, target: int) -> Iterator[Iterable[Contact]]:
        # Yields the contacts in groups of increasing distance from a target that shares b bits with
        # us. Contacts in bucket b share more than b bits with it; those in all deeper buckets
        # differ from it in bit b, as we do; those in bucket j < b differ in bit j.
        at = common_prefix_bits(self.position, target)
        if at in self._buckets:
            yield self._buckets[at].contacts.values()
        yield [c for n, b in self._buckets.items() if n > at for c in b.contacts.values()]
        for number in sorted((n for n in self._buckets if n < at), reverse=True):
            yield self._buckets[number].contacts.values()

    def _farther(self, contact: Contact) -> str:
        """The most distant peer in the contact's IP group, if the contact is closer and fits."""
        if not self.has_room(contact.peer_id):
            return ""
        group = (other.peer_id for other in self if other.group == contact.group)
        farthest = min(group, key=self._bucket_index, default=contact.peer_id)
        is_closer = self._bucket_index(contact.peer_id) > self._bucket_index(farthest)
        return farthest if is_closer else ""

    def _evictable(self, bucket: _Bucket, peer_id: str) -> str:
        """The contact that a directly reachable peer may evict: the newest relayed one, or ""."""
        if peer_id in self._hidden:
            return ""
        return next((other for other in reversed(bucket.contacts) if other in self._hidden), "")

    def _add_replacement(self, bucket: _Bucket, contact: Contact) -> None:
        """Adds a contact to the bucket's replacement cache."""
        keep_latest(bucket.spares, contact.peer_id, contact, _SPARES_MAX)

    def _insert(self, bucket: _Bucket, contact: Contact) -> None:
        bucket.contacts[contact.peer_id] = self._contacts[contact.peer_id] = contact
        self._groups[contact.group] += 1

    def _drop(self, bucket: _Bucket, peer_id: str) -> None:
        contact = bucket.contacts.pop(peer_id)
        del self._contacts[peer_id]
        add_count(self._groups, contact.group, -1)

    def _bucket_index(self, peer_id: str) -> int:
        return common_prefix_bits(self.position, peer_position(peer_id))


# Timeouts from round-trip times. The estimator is that of RFC 6298 (Jacobson and Karels 1988). For
# a sample R, RTTVAR <- 3/4 RTTVAR + 1/4 |SRTT - R| and SRTT <- 7/8 SRTT + 1/8 R, starting with SRTT
# = R and RTTVAR = R/2. A reply should take at most SRTT + 4 RTTVAR. Requests without a reply give
# no sample (Karn's algorithm).

# After the *hedge* time, another peer is queried too. After the *patience*, a lookup stops waiting
# for the reply but still accepts it. After the *timeout*, the peer counts as failed. The last two
# differ because a busy volunteer often stalls for a second, and a failure costs a connection.
HEDGE_S_MAX = 0.4
# A read's first requests are hedged sooner, after a few times the peer's unloaded RTT. One burst of
# requests raises SRTT + 4 RTTVAR for a long time, and an unnecessary hedge costs only one request.
EARLY_HEDGE_S_MIN = 0.004
_EARLY_HEDGE_RTTS = 3
PATIENCE_S_MIN = 0.03
PATIENCE_S_MAX = 1.0  # RFC 6298's first timeout
TIMEOUT_S_MIN = 2.0
TIMEOUT_S_MAX = 8.0
_TIMEOUT_PATIENCES = 4
_ESTIMATES_MAX = 1024
# The swarm-wide estimate is used for unknown peers only after this many samples. Unknown peers take
# longer, because they must be dialled first.
_SAMPLES_MIN = 8
_UNKNOWN_PEER_FACTOR = 2


@dataclass(slots=True)
class _Estimate:
    smoothed_s: float
    variation_s: float
    unloaded_s: float  # the minimum, which slowly follows a route that has become longer

    def limit_s(self) -> float:
        return self.smoothed_s + 4 * self.variation_s


def _updated(old: _Estimate | None, sample_s: float, *, is_busy: bool) -> _Estimate:
    if old is None:
        return _Estimate(sample_s, sample_s / 2, sample_s)
    variation_s = old.variation_s + (abs(old.smoothed_s - sample_s) - old.variation_s) / 4
    unloaded_s = min(sample_s, old.unloaded_s * (1 if is_busy else 17 / 16))
    return _Estimate(old.smoothed_s + (sample_s - old.smoothed_s) / 8, variation_s, unloaded_s)


class RoundTrips:
    """RTT estimates for the 1024 most recent peers, and a swarm-wide one for all others."""

    def __init__(self) -> None:
        self._peers: dict[str, _Estimate] = {}
        self._swarm: _Estimate | None = None
        self._samples = 0

    @property
    def smoothed_s(self) -> float | None:
        """The smoothed RTT over all peers; None before the first sample."""
        return self._swarm.smoothed_s if self._swarm else None

    def sample(self, peer_id: str, round_trip_s: float, *, is_busy: bool = False) -> None:
        """Adds the duration of an answered request. `is_busy`: many others are still pending."""
        estimate = _updated(self._peers.get(peer_id), round_trip_s, is_busy=is_busy)
        keep_latest(self._peers, peer_id, estimate, _ESTIMATES_MAX)
        self._swarm = _updated(self._swarm, round_trip_s, is_busy=is_busy)
        self._samples += 1

    def hedge_s(self, peer_id: str) -> float:
        """Seconds after which a request to this peer is hedged."""
        return min(self.patience_s(peer_id), HEDGE_S_MAX)

    def early_hedge_s(self, peer_id: str) -> float:
        """Like `hedge_s`, for the first requests of a read."""
        if (estimate := self._peers.get(peer_id)) is None:
            return self.hedge_s(peer_id)
        early_s = max(_EARLY_HEDGE_RTTS * estimate.unloaded_s, EARLY_HEDGE_S_MIN)
        return min(early_s, self.hedge_s(peer_id))

    def patience_s(self, peer_id: str) -> float:
        """Seconds after which a reply from this peer is overdue."""
        return min(max(self._limit_s(peer_id), PATIENCE_S_MIN), PATIENCE_S_MAX)

    def timeout_s(self, peer_id: str) -> float:
        """Seconds after which a request to this peer fails."""
        wanted_s = _TIMEOUT_PATIENCES * self._limit_s(peer_id)
        return min(max(wanted_s, TIMEOUT_S_MIN), TIMEOUT_S_MAX)

    def _limit_s(self, peer_id: str) -> float:
        # The longest that an answer should take.
        estimate = self._peers.get(peer_id)
        if estimate is not None:
            return estimate.limit_s()
        if self._swarm is not None and self._samples >= _SAMPLES_MIN:
            return _UNKNOWN_PEER_FACTOR * self._swarm.limit_s()
        return TIMEOUT_S_MAX  # nothing is known, so assume the worst
