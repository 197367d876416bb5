"""The table of all known members, ordered on a hash ring, with a digest of each bucket.

A member's observers are its successors on the ring. Every node computes them from its own view, so
no agreement on a view is needed. A peer cannot choose whom it observes, except by taking a new
identity.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from heapq import merge

from p2pnet.base.keys import sha256
from p2pnet.gossip.gossip_events import Member, State
from p2pnet.gossip.statements import MemberRecord, OpenAccusation

_SALT = b"p2pnet/v1/observers"
_END = b"\xff" * 33  # after every position

Point = tuple[bytes, str]


@lru_cache(maxsize=16384)
def position(peer_id: str) -> bytes:
    return sha256(peer_id.encode() + _SALT)


def bucket(peer_id: str, depth: int) -> int:
    """A peer's bucket when the ring is split into 2**depth equal parts; `depth` is at most 16."""
    return int.from_bytes(position(peer_id)[:2]) >> (16 - depth)


def points_of(peer_ids: Sequence[str]) -> list[Point]:
    """Sorted points, as a shared `base` for rings."""
    return sorted((position(peer_id), peer_id) for peer_id in peer_ids)


class Ring:
    """Peer ids, sorted by position.

    Args:
        base: sorted points that many rings share; never modified.
    """

    def __init__(self, base: Sequence[Point] = ()) -> None:
        self.base = base
        self._added: list[Point] = []
        self._removed: set[Point] = set()  # points of the base

    def __len__(self) -> int:
        return len(self.base) + len(self._added) - len(self._removed)

    def add(self, peer_id: str) -> None:
        """Adds a peer that is not on the ring yet."""
        point = (position(peer_id), peer_id)
        if point in self._removed:
            self._removed.discard(point)
        else:
            self._added.insert(bisect_left(self._added, point), point)

    def remove(self, peer_id: str) -> None:
        point = (position(peer_id), peer_id)
        at = bisect_left(self._added, point)
        if at < len(self._added) and self._added[at] == point:
            del self._added[at]
        else:
            self._removed.add(point)

    def pick(self, rng: random.Random) -> str | None:
        """A random peer; None if the draw hit a removed one and must be repeated."""
        index = rng.randrange(len(self.base) + len(self._added))
        if index >= len(self.base):
            return self._added[index - len(self.base)][1]
        point = self.base[index]
        return None if point in self._removed else point[1]

    def all(self) -> Iterator[str]:
        """All peers, in order."""
        return self._between(b"", _END)

    def after(self, peer_id: str) -> Iterator[str]:
        """All other peers, starting with the next one."""
        here = position(peer_id)
        yield from self._between(here + b"\0", _END)
        yield from self._between(b"", here)

    def before(self, peer_id: str) -> Iterator[str]:
        """All other peers, backwards, starting with the previous one."""
        here = position(peer_id)
        yield from self._between(b"", here, backwards=True)
        yield from self._between(here + b"\0", _END, backwards=True)

    def within(self, depth: int, index: int) -> Iterator[str]:
        """The peers of one of 2**depth buckets, in order."""
        low = (index << (16 - depth)).to_bytes(3)[1:]
        high = ((index + 1) << (16 - depth)).to_bytes(3)
        return self._between(low, high[1:] if high[0] == 0 else _END)

    def _between(self, low: bytes, high: bytes, *, backwards: bool = False) -> Iterator[str]:
        spans = (_span(self.base, low, high, backwards), _span(self._added, low, high, backwards))
        if not self._added:
            found: Iterator[Point] = spans[0]
        elif not self.base:
            found = spans[1]
        else:
            found = merge(*spans, reverse=backwards)
        for point in found:
            if not self._removed or point not in self._removed:
                yield point[1]


def _span(points: Sequence[Point], low: bytes, high: bytes, backwards: bool) -> Iterator[Point]:
    # Positions have 32 bytes, so a value with one byte more comes right after one of them.
    first, end = bisect_left(points, (low, "")), bisect_left(points, (high, ""))
    indexes = range(end - 1, first - 1, -1) if backwards else range(first, end)
    return (points[index] for index in indexes)


# Digests: if two nodes have the same digest of a bucket, they know the same about its members and
# need not send them (anti-entropy with Merkle-style digests: Demers et al., PODC 1987, section 1.3;
# DeCandia et al., "Dynamo", SOSP 2007, section 4.7). Digests cover only *live* members. News of a
# member that left or failed goes only to nodes that consider it live, so a member that one node has
# forgotten does not return from another.

RING_DEPTH_MAX = 12  # 4,096 buckets
RING_DIGEST_BYTES = 8
EMPTY = bytes(RING_DIGEST_BYTES)
_MEMBERS_PER_BUCKET = 8


def depth_for(members: int) -> int:
    """The depth for a ring of this many members: it has 2**depth buckets."""
    return min(RING_DEPTH_MAX, (members // _MEMBERS_PER_BUCKET).bit_length())


class Digests:
    """Digests by (depth, bucket), computed on demand and cached until a member changes.

    Args:
        content: serialises all that is known of a bucket's members; b"" for an empty bucket.
        base: shared digests, valid for every bucket that has no local changes.
    """

    def __init__(self, content: Callable[[int, int], bytes], base: Digests | None = None) -> None:
        self._content = content
        self._base = base
        self._cache: dict[int, bytes] = {}
        self._changed: set[int] = set()

    def changed(self, peer_id: str) -> None:
        """Invalidates the digests of a member that changed."""
        node = _node(RING_DEPTH_MAX, bucket(peer_id, RING_DEPTH_MAX))
        while node:
            self._cache.pop(node, None)
            if self._base is not None:
                self._changed.add(node)
            node >>= 1

    def get(self, depth: int, index: int) -> bytes:
        """One bucket's digest; EMPTY if it has no members."""
        node = _node(depth, index)
        if self._base is not None and node not in self._changed:
            return self._base.get(depth, index)
        cached = self._cache.get(node)
        if cached is None:
            cached = self._cache[node] = self._compute(depth, index)
        return cached

    def check(self, depth: int) -> None:
        """Raises AssertionError if a cached digest of at least this depth is outdated."""
        for node, cached in self._cache.items():
            at = node.bit_length() - 1
            if at >= depth:
                assert cached == self._compute(at, node - (1 << at))

    def check_of(self, peer_id: str) -> None:
        """Like `check`, for only the deepest bucket of one member."""
        index = bucket(peer_id, RING_DEPTH_MAX)
        cached = self._cache.get(_node(RING_DEPTH_MAX, index))
        assert cached is None or cached == self._compute(RING_DEPTH_MAX, index)

    def _compute(self, depth: int, index: int) -> bytes:
        content = self._content(depth, index)
        return sha256(content)[:RING_DIGEST_BYTES] if content else EMPTY


def _node(depth: int, index: int) -> int:
    # The buckets of all depths form a binary tree, numbered like a heap.
    return 1 << depth | index


# A roster may be a copy-on-write layer over a shared, immutable one, and then stores only the
# differences. So the simulator can hold 10,000 rosters of 10,000 members.

_SAMPLE_LISTS_UP_TO = 64


@dataclass(frozen=True, slots=True)
class Entry:
    """The state of one member. `accusations` concern its current incarnation."""

    record: MemberRecord
    state: State
    since: float
    accusations: tuple[OpenAccusation, ...] = ()
    refutes_until: float | None = None  # if convicted, its deadline for refuting


class Roster:
    """The member table: entries by peer id, with their ring and digests."""

    def __init__(self, base: Roster | None = None) -> None:
        self._base = base
        self._entries: dict[str, Entry] = {}
        self._dropped: set[str] = set()  # members of the base
        self._gone: dict[str, None] = {}  # members that left or failed, earliest first
        self.live: int = base.live if base else 0  # how many members are alive or suspect
        self.ring: Ring = Ring(base.ring.base if base else ())
        self.digests: Digests = Digests(self._content, base.digests if base else None)

    @classmethod
    def shared(cls, member_records: Iterable[MemberRecord], since: float) -> Roster:
        """Builds a base for other rosters, in which all these members are alive."""
        roster = cls()
        roster._entries = {a.peer_id: Entry(a, State.ALIVE, since) for a in member_records}
        roster.live = len(roster._entries)
        roster.ring = Ring(points_of(list(roster._entries)))
        return roster

    def __len__(self) -> int:
        return len(self.ring)

    def get(self, peer_id: str) -> Entry | None:
        """A member's entry, or None."""
        entry = self._entries.get(peer_id)
        if entry is None and self._base is not None and peer_id not in self._dropped:
            return self._base.get(peer_id)
        return entry

    def member(self, peer_id: str) -> Member | None:
        """A member in its public form, or None."""
        entry = self.get(peer_id)
        return Member(peer_id, entry.state, entry.record, entry.since) if entry else None

    def members(self) -> Iterator[Member]:
        """All members, in ring order."""
        return filter(None, map(self.member, self.ring.all()))

    def put(self, peer_id: str, entry: Entry) -> None:
        """Adds or replaces a member's entry."""
        old = self.get(peer_id)
        if old is None:
            self.ring.add(peer_id)
            self._dropped.discard(peer_id)
        self._entries[peer_id] = entry
        self.live += entry.state.live - (old is not None and old.state.live)
        if entry.state.live:
            self._gone.pop(peer_id, None)
        elif old is None or old.state is not entry.state:
            self._gone.pop(peer_id, None)
            self._gone[peer_id] = None
        self.digests.changed(peer_id)

    def drop(self, peer_id: str) -> None:
        """Forgets a member."""
        entry = self.get(peer_id)
        assert entry is not None
        self.ring.remove(peer_id)
        self._entries.pop(peer_id, None)
        self._gone.pop(peer_id, None)
        if self._base is not None and self._base.get(peer_id) is not None:
            self._dropped.add(peer_id)
        self.live -= entry.state.live
        self.digests.changed(peer_id)

    def longest_gone(self) -> str | None:
        """The member that left or failed first."""
        return next(iter(self._gone), None)

    def sample(self, rng: random.Random, count: int, me: str, *states: State) -> list[str]:
        """Up to `count` different members of these states, at random; never `me`."""
        if State.FAILED in states and len(self._gone) < len(self) // 4:
            # Too few to be found by random draws from all members.
            few = [p for p in self._gone if self._matches(p, me, states)]
            return rng.sample(few, min(count, len(few)))
        if len(self) <= _SAMPLE_LISTS_UP_TO:
            fitting = [p for p in self.ring.all() if self._matches(p, me, states)]
            return rng.sample(fitting, min(count, len(fitting)))
        picked: list[str] = []
        for _ in range(8 * count):
            peer_id = self.ring.pick(rng)
            if peer_id is not None and peer_id not in picked and self._matches(peer_id, me, states):
                picked.append(peer_id)
                if len(picked) == count:
                    break
        return picked

    def live_within(self, depth: int, index: int) -> list[Entry]:
        """The live members of one of 2**depth buckets of the ring, in order."""
        entries = map(self.get, self.ring.within(depth, index))
        return [entry for entry in entries if entry is not None and entry.state.live]

    def check(self) -> None:
        """Raises AssertionError if the roster is inconsistent; checks all of it."""
        entries = {peer_id: self.get(peer_id) for peer_id in self.ring.all()}
        assert len(entries) == len(self)
        assert sum(e is not None and e.state.live for e in entries.values()) == self.live
        for peer_id, entry in entries.items():
            assert entry is not None
            own = peer_id in self._entries
            assert (peer_id in self._gone) == (own and not entry.state.live)
            self.check_entry(peer_id)
        assert all(peer_id in entries for peer_id in self._entries)
        self.digests.check(0)

    def check_entry(self, peer_id: str) -> None:
        """Raises AssertionError if one member's entry is inconsistent."""
        entry = self.get(peer_id)
        if entry is None:
            return
        assert entry.record.peer_id == peer_id
        assert entry.record.left == (entry.state is State.LEFT)
        assert len({a.accuser for a in entry.accusations}) == len(entry.accusations)
        for accusation in entry.accusations:
            assert accusation.subject == peer_id
            assert accusation.incarnation == entry.record.incarnation
        assert entry.refutes_until is None or entry.state is State.SUSPECT

    def _matches(self, peer_id: str, me: str, states: tuple[State, ...]) -> bool:
        entry = self.get(peer_id)
        return peer_id != me and entry is not None and entry.state in states

    def _content(self, depth: int, index: int) -> bytes:
        return b"".join(
            repr((entry.record.peer_id, entry.record.incarnation, entry.record.sequence)).encode()
            + b"".join(sorted(a.accuser.encode() for a in entry.accusations if a.failed))
            for entry in self.live_within(depth, index)
        )
