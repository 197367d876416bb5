"""The routing table (k-buckets), and estimates of how long to wait for each peer.

As in Maymounkov and Mazieres 2002, section 2.4, a full bucket keeps its oldest contacts as long as
they answer: peers that have stayed long will probably stay, and a flood of newcomers displaces
nobody. Only servers of the protocol that have answered a lookup are admitted.

Identities are free, but IP addresses are not. So each IP group gets only a few places (as in
go-libp2p-kbucket's diversity filter), and surrounding a peer takes as many subnets as the peer has
neighbours. If few groups are known, as in a swarm within one laboratory, a group may have more.

Peers behind routers, which only relays lead to, have places that nobody else needs. They belong to
the IP groups of their relays, which are soon full. So a group's places go to its nearest peers: who
is far from us, others know.

How long a peer takes is estimated as in RFC 6298. Beside a slow one another is asked, after at most
0.1 s for reads, else 0.4 s; it is given up after 2 to 8 s, later if it is new or busy.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from p2pnet.base.core import keep_latest
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import POSITION_BITS, common_prefix_bits, peer_position

K = 20
UNKNOWN_GROUP = "?"  # of all peers without an observed address
GROUP_TABLE_MAX = 2  # contacts per IP group, if there are enough groups
_SPARES_MAX = 5  # newcomers that wait beside a full bucket
_HIDDEN_MAX = 4096  # peers behind routers that are remembered


@dataclass(frozen=True, slots=True)
class Contact:
    """A known server. `holder`: it announces that it stores records.

    `group`: its IP group, by its observed address.
    """

    peer_id: str
    addrs: tuple[str, ...]
    holder: bool
    seen_at: float
    group: str
    position: int = field(init=False, repr=False, compare=False)
    info: PeerInfo = field(init=False, repr=False, compare=False)  # as others are told of it

    def __post_init__(self) -> None:
        object.__setattr__(self, "position", peer_position(self.peer_id))
        # Made once: each answer names 20 contacts.
        object.__setattr__(self, "info", PeerInfo(self.peer_id, self.addrs))


@dataclass(slots=True)
class _Bucket:
    contacts: dict[str, Contact]  # least recently seen first
    spares: dict[str, Contact]  # latest last
    touched_at: float  # when a key in its range was last looked up


def group_limit(places: int, groups: int, least: int) -> int:
    """How many of `places` an IP group may have: an equal share, but at least `least`."""
    return max(least, -(-places // groups))


class RoutingTable:
    """At most K contacts per bucket, with one bucket for each length of common prefix."""

    def __init__(self, own_peer_id: str, *, k: int = K) -> None:
        self._own_peer_id = own_peer_id
        self._own = peer_position(own_peer_id)
        self._k = k
        self._buckets: dict[int, _Bucket] = {}
        self._contacts: dict[str, Contact] = {}  # of all buckets
        self._groups: Counter[str] = Counter()
        self._hidden: dict[str, None] = {}

    @property
    def position(self) -> int:
        """This node's position."""
        return self._own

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
        """The contact of that id, if it is in the table."""
        return self._contacts.get(peer_id)

    def has_room(self, peer_id: str) -> bool:
        """Whether a bucket has a place for that peer; its IP group may still have none."""
        bucket = self._buckets.get(self._number(peer_id))
        return (
            bucket is None
            or len(bucket.contacts) < self._k
            or bool(self._gives_way(bucket, peer_id))
        )

    def admits(self, contact: Contact) -> bool:
        """Whether the contact's IP group has a place: a free one, or that of a farther peer."""
        return self._has_place(contact) or bool(self._farther(contact))

    def _has_place(self, contact: Contact) -> bool:
        known = self.get(contact.peer_id)
        itself = known is not None and known.group == contact.group
        groups = len(self._groups) + (contact.group not in self._groups)
        return self._groups[contact.group] - itself < group_limit(K, groups, GROUP_TABLE_MAX)

    def seen(self, contact: Contact) -> Contact | None:
        """A server showed a sign of life.

        Known addresses stay if it has none. If its bucket is full, it becomes a spare, and the
        least recently seen contact is returned: check it, and remove it if it does not answer. A
        contact whose IP group has no place is removed, even if it had one under another address.
        """
        if contact.peer_id == self._own_peer_id:
            return None
        if not self._has_place(contact):
            farther = self._farther(contact)
            self.remove(farther or contact.peer_id)
            if not farther:
                return None
        number = self._number(contact.peer_id)
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = self._buckets[number] = _Bucket({}, {}, -math.inf)
        known = bucket.contacts.get(contact.peer_id)
        full = known is None and len(bucket.contacts) >= self._k
        if full and (hidden := self._gives_way(bucket, contact.peer_id)):
            self._spare(bucket, bucket.contacts[hidden])
            self._drop(bucket, hidden)
        if known is not None or len(bucket.contacts) < self._k:
            if known is not None:
                self._drop(bucket, contact.peer_id)
                if not contact.addrs:
                    contact = replace(contact, addrs=known.addrs)
            self._put_in(bucket, contact)
            bucket.spares.pop(contact.peer_id, None)
            self._prune()
            return None
        self._spare(bucket, contact)
        return next(iter(bucket.contacts.values()))

    def hide(self, peer_id: str, hidden: bool) -> None:
        """Notes whether only relays lead to a peer."""
        if hidden:
            keep_latest(self._hidden, peer_id, None, _HIDDEN_MAX)
        else:
            self._hidden.pop(peer_id, None)

    def moved(self, peer_id: str, addrs: tuple[str, ...]) -> None:
        """A peer has these addresses now; this is not a sign of life."""
        contact = self.get(peer_id)
        if contact is not None and addrs and addrs != contact.addrs:
            bucket = self._buckets[self._number(peer_id)]
            # It keeps its position in the bucket.
            bucket.contacts[peer_id] = self._contacts[peer_id] = replace(contact, addrs=addrs)

    def remove(self, peer_id: str) -> None:
        """Removes a peer that is gone or silent; the latest admissible spare replaces it."""
        number = self._number(peer_id)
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
                self._put_in(bucket, spare)
                self._prune()  # it may be of a new IP group
                break
        if not bucket.contacts and number in self._buckets:
            del self._buckets[number]

    def closest(self, target: int, n: int) -> list[Contact]:
        """The `n` contacts nearest to a position, nearest first."""
        found: list[Contact] = []
        for contacts in self._outwards(target):
            if len(found) >= n:
                break
            found += heapq.nsmallest(n - len(found), contacts, key=lambda c: c.position ^ target)
        return found

    def touch(self, target: int, now: float) -> None:
        """A key in this part of the key space was just looked up."""
        bucket = self._buckets.get(common_prefix_bits(self._own, target))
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
                assert self._number(peer_id) == number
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
            members.sort(key=self._number, reverse=True)
            for peer_id in members[limit:]:
                self.remove(peer_id)

    def _outwards(self, target: int) -> Iterator[Iterable[Contact]]:
        # Contacts grouped by distance from a target that shares b bits with us, nearest group
        # first: those of bucket b share more than b bits with it; those of all longer buckets
        # differ from it in bit b, as we do; those of bucket j < b differ in bit j.
        at = common_prefix_bits(self._own, target)
        if at in self._buckets:
            yield self._buckets[at].contacts.values()
        yield [c for n, b in self._buckets.items() if n > at for c in b.contacts.values()]
        for number in sorted((n for n in self._buckets if n < at), reverse=True):
            yield self._buckets[number].contacts.values()

    def _farther(self, contact: Contact) -> str:
        """The farthest peer of a contact's IP group, if a nearer bucket has room for it."""
        if not self.has_room(contact.peer_id):
            return ""
        group = (it.peer_id for it in self if it.group == contact.group)
        farthest = min(group, key=self._number, default=contact.peer_id)
        return farthest if self._number(farthest) < self._number(contact.peer_id) else ""

    def _gives_way(self, bucket: _Bucket, peer_id: str) -> str:
        """Who leaves a full bucket for a peer: the latest one behind a router, unless both are."""
        if peer_id in self._hidden:
            return ""
        return next((it for it in reversed(bucket.contacts) if it in self._hidden), "")

    def _spare(self, bucket: _Bucket, contact: Contact) -> None:
        """Lets a contact wait for a place."""
        keep_latest(bucket.spares, contact.peer_id, contact, _SPARES_MAX)

    def _put_in(self, bucket: _Bucket, contact: Contact) -> None:
        bucket.contacts[contact.peer_id] = self._contacts[contact.peer_id] = contact
        self._groups[contact.group] += 1

    def _drop(self, bucket: _Bucket, peer_id: str) -> None:
        contact = bucket.contacts.pop(peer_id)
        del self._contacts[peer_id]
        self._groups[contact.group] -= 1
        if not self._groups[contact.group]:
            del self._groups[contact.group]

    def _number(self, peer_id: str) -> int:
        return common_prefix_bits(self._own, peer_position(peer_id))


# Waiting times, estimated from round trips
#
# The estimator is that of RFC 6298 (Jacobson and Karels 1988): with a sample R,
#     RTTVAR <- 3/4 RTTVAR + 1/4 |SRTT - R|,   SRTT <- 7/8 SRTT + 1/8 R,
# starting with SRTT = R and RTTVAR = R/2. SRTT + 4 RTTVAR is the longest that an answer should
# take. Requests without an answer give no sample (Karn).

# After its *hedge* time, another peer is asked as well. After its *patience*, a lookup no longer
# waits for an answer, but still takes it. After its *timeout*, the peer is given up. The last two
# differ because a busy volunteer often stalls for a second, and giving it up costs a connection.
HEDGE_S_MAX = 0.4
PATIENCE_S_MIN = 0.03
PATIENCE_S_MAX = 1.0  # RFC 6298's first timeout
TIMEOUT_S_MIN = 2.0
TIMEOUT_S_MAX = 8.0
_TIMEOUT_PATIENCES = 4
_PEERS_MAX = 1024
# The swarm's average says something about unknown peers only after this many samples. They take
# longer, as they must be dialled first.
_SAMPLES_MIN = 8
_STRANGER_FACTOR = 2


@dataclass(slots=True)
class _Estimate:
    smoothed_s: float
    variation_s: float

    @staticmethod
    def first(sample_s: float) -> _Estimate:
        return _Estimate(sample_s, sample_s / 2)

    def add(self, sample_s: float) -> None:
        self.variation_s += (abs(self.smoothed_s - sample_s) - self.variation_s) / 4
        self.smoothed_s += (sample_s - self.smoothed_s) / 8

    def limit_s(self) -> float:
        return self.smoothed_s + 4 * self.variation_s


class RoundTrips:
    """An estimate for each of the latest 1024 peers, and a common one for others."""

    def __init__(self) -> None:
        self._peers: dict[str, _Estimate] = {}
        self._swarm: _Estimate | None = None
        self._samples = 0

    @property
    def smoothed_s(self) -> float | None:
        """The smoothed round trip over all peers, None before the first."""
        return self._swarm.smoothed_s if self._swarm else None

    def sample(self, peer_id: str, round_trip_s: float) -> None:
        """Adds the duration of an answered request."""
        estimate = self._peers.get(peer_id)
        if estimate is None:
            estimate = _Estimate.first(round_trip_s)
        else:
            estimate.add(round_trip_s)
        keep_latest(self._peers, peer_id, estimate, _PEERS_MAX)
        self._samples += 1
        if self._swarm is None:
            self._swarm = _Estimate.first(round_trip_s)
        else:
            self._swarm.add(round_trip_s)

    def hedge_s(self, peer_id: str) -> float:
        """After how many seconds to ask another peer as well."""
        return min(self.patience_s(peer_id), HEDGE_S_MAX)

    def patience_s(self, peer_id: str) -> float:
        """After how many seconds an answer of that peer is overdue."""
        return min(max(self._limit_s(peer_id), PATIENCE_S_MIN), PATIENCE_S_MAX)

    def timeout_s(self, peer_id: str) -> float:
        """After how many seconds that peer is given up."""
        wanted_s = _TIMEOUT_PATIENCES * self._limit_s(peer_id)
        return min(max(wanted_s, TIMEOUT_S_MIN), TIMEOUT_S_MAX)

    def _limit_s(self, peer_id: str) -> float:
        # The longest that an answer should take.
        estimate = self._peers.get(peer_id)
        if estimate is not None:
            return estimate.limit_s()
        if self._swarm is not None and self._samples >= _SAMPLES_MIN:
            return _STRANGER_FACTOR * self._swarm.limit_s()
        return TIMEOUT_S_MAX  # nothing is known, so assume the worst
