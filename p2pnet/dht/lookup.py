"""Kademlia's iterative lookup, hardened against malicious peers. Sans-I/O.

It follows Maymounkov and Mazieres 2002, section 2.3: query the closest known peers, learn of closer
ones, and stop when the closest have replied. In addition:

- *Disjoint paths* (Baumgart and Mies, "S/Kademlia", ICPADS 2007): a peer's referrals are followed
  on that peer's path, and no peer is queried on two. An attacker captures only one path.
- *Referrer credit*: an attacker can also name peers that do not exist. A peer's referrals are
  ignored once more than a few have failed, and more have failed than replied.
- *IP diversity*: only a few of the closest peers may share an IP group, so a Sybil attack from a
  few addresses cannot take all slots. More are allowed only if few groups are known.
- *Hedged requests* (Dean and Barroso, "The Tail at Scale", CACM 2013): a slow request stops
  counting towards alpha, so another peer is queried too. Overdue replies are not awaited, so all
  unresponsive peers together cost one patience (`routing_table.RoundTrips`), not a timeout each.
"""

from __future__ import annotations

import bisect
import enum
from collections.abc import Callable, Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, field

from p2pnet.dht.routing_table import UNKNOWN_GROUP, group_limit
from p2pnet.dht.wire import ADDRS_MAX
from p2pnet.net.multiaddr import ip_group
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import peer_position, position

ALPHA = 5  # parallel requests of a wide lookup
PATHS = 8
LOOKUP_REQUESTS_MAX = 128
# A lookup that has fewer replies than this and no peer left to query waits for overdue ones.
QUORUM = 3
GROUP_NEAREST_MAX = 2  # peers per IP group among those closest to a key
_TRIES_MAX = 2
_REFERRAL_ADDRS_MAX = 6  # per referral, so that one attacker cannot fill a peer's address list
_FAILED_REFERRALS_MAX = 6  # failed referrals that any peer is allowed
_REFERRERS_MAX = 8  # remembered per candidate


class _State(enum.Enum):
    NEW = enum.auto()
    ASKED = enum.auto()
    OVERDUE = enum.auto()  # queried and late, but not timed out
    ANSWERED = enum.auto()
    FAILED = enum.auto()


@dataclass(slots=True)
class _Candidate:
    peer_id: str
    distance: int
    addrs: tuple[str, ...]
    group: str
    path: int
    hops: int  # 0 for a contact from our routing table
    state: _State = _State.NEW
    holder: bool = False
    tries: int = 0
    hedged: bool = False
    referrers: list[_Candidate] = field(default_factory=list)  # the peers that named it
    named_failed: int = 0
    named_answered: int = 0


@dataclass(slots=True)
class _Path:
    """The candidates of one disjoint path, closest first, including those queried on others."""

    order: list[tuple[int, str]] = field(default_factory=list)
    flying: int = 0


@dataclass(eq=False)
class Lookup:
    """One iterative lookup that converges on `key`: decides whom to query and when to stop.

    Args:
        width: the lookup ends when this many of the closest peers have replied.
        holders_wanted: if positive, it also ends when this many of the closest record holders, from
            different IP groups, have replied. That suffices to read or write records.
        narrow: if positive, use one path and require only this many holders, until `widen`.
        alpha: the number of parallel requests.
        avoid: selects the peers that are queried only if no others are left.
    """

    own_peer_id: str
    key: bytes
    _: KW_ONLY
    width: int
    holders_wanted: int = 0
    narrow: int = 0
    alpha: int = ALPHA
    avoid: Callable[[str], bool] = lambda peer_id: False

    def __post_init__(self) -> None:
        self.target = position(self.key)
        self._requests_left = LOOKUP_REQUESTS_MAX
        self._candidates: dict[str, _Candidate] = {}
        self._groups: dict[str, None] = {}
        self._order: list[tuple[int, str]] = []
        self._paths = [_Path() for _ in range(PATHS)]
        self._turn = 0
        self._asked = 0  # the number of candidates in state ASKED
        self._complete = False  # whether all required holders had replied at the last `next`

    # Input

    def start(self, peers: Sequence[PeerInfo]) -> None:
        """Seeds the lookup with our own contacts, closest first, spread over the paths."""
        for index, peer in enumerate(peers):
            self._add_hint(peer, None, index % PATHS)

    def peers_named(self, by: str, peers: Sequence[PeerInfo]) -> None:
        """Adds the unverified referrals from the reply of peer `by`."""
        referrer = self._candidates[by]
        idle = [n for n, path in enumerate(self._paths) if not path.order]
        # With few seeds there are fewer paths at first; later hints fill the others.
        paths = [referrer.path, *idle]
        for index, peer in enumerate(peers):
            self._add_hint(peer, referrer, paths[index % len(paths)])

    def answered(self, peer_id: str, *, holder: bool, addr: str = "") -> None:
        """Notes a reply, on time or late. `addr` is the peer's observed address."""
        candidate = self._candidates[peer_id]
        if candidate.state is not _State.ANSWERED:
            for referrer in candidate.referrers:
                referrer.named_failed -= candidate.state in (_State.OVERDUE, _State.FAILED)
                referrer.named_answered += 1
        self._set_state(candidate, _State.ANSWERED)
        candidate.holder = holder
        candidate.group = ip_group(peer_id, addr) if addr else UNKNOWN_GROUP
        self._groups[candidate.group] = None

    def failed(self, peer_id: str) -> None:
        """Notes that a request has failed."""
        candidate = self._candidates[peer_id]
        if candidate.state is not _State.OVERDUE:
            self._blame(candidate)
        self._set_state(candidate, _State.FAILED)

    def slow(self, peer_id: str) -> None:
        """Notes that a request is slower than usual, so that it is hedged."""
        candidate = self._candidates[peer_id]
        if candidate.state is _State.ASKED:
            self._hedge(candidate)

    def overdue(self, peer_id: str) -> None:
        """Notes that a request is overdue, so that it is no longer awaited."""
        candidate = self._candidates[peer_id]
        if candidate.state is _State.ASKED:
            self._blame(candidate)
            self._set_state(candidate, _State.OVERDUE)

    def widen(self) -> None:
        """Leaves narrow mode, so that all holders that should have the key are queried."""
        self.narrow = 0

    # Output

    def next(self) -> list[PeerInfo]:
        """Returns the peers to query now, and marks them as queried."""
        self._complete = self._have_holders()
        if self._complete:
            return []
        ask: list[PeerInfo] = []
        flying = self.flying
        nobody_else = flying == 0
        while flying < (self.narrow or self.alpha) and self._requests_left > 0:
            candidate = self._pick(self.avoid)
            if candidate is not None:
                nobody_else = False
            elif nobody_else:
                candidate = self._pick(lambda peer_id: False)
            if candidate is None:
                break
            candidate.state = _State.ASKED
            self._asked += 1
            candidate.hedged = False
            candidate.tries += 1
            self._paths[candidate.path].flying += 1
            self._requests_left -= 1
            flying += 1
            ask.append(PeerInfo(candidate.peer_id, candidate.addrs))
        return ask

    @property
    def done(self) -> bool:
        """Whether further replies are unlikely to improve the result.

        Valid only after `next` has returned no peers.
        """
        if self._complete:
            return True
        if self.awaited:
            return False  # pending replies may name closer peers
        answered = waiting = 0
        for candidate in self._nearest():
            answered += candidate.state is _State.ANSWERED
            waiting += candidate.state is _State.OVERDUE
            if answered >= self.width:
                break
        return waiting == 0 or answered >= QUORUM

    def nearest(self) -> list[PeerInfo]:
        """The peers that replied, closest first, with at most a few per IP group."""
        answered = [c for c in self._nearest() if c.state is _State.ANSWERED]
        return [PeerInfo(candidate.peer_id, candidate.addrs) for candidate in answered]

    def holders(self) -> list[PeerInfo]:
        """The record holders that replied, closest first: one per IP group, then the others."""
        groups: dict[str, None] = {}
        first: list[PeerInfo] = []
        others: list[PeerInfo] = []
        for candidate in self._nearest():
            if candidate.state is _State.ANSWERED and candidate.holder:
                peer = PeerInfo(candidate.peer_id, candidate.addrs)
                (others if candidate.group in groups else first).append(peer)
                groups[candidate.group] = None
        return first + others

    def quorum(self, answers: int, among: int) -> bool:
        """Whether `answers` of the `among` closest known holders have replied.

        Unresponsive peers are skipped.
        """
        asked = heard = 0
        for candidate in self._diverse(among):
            if candidate.state is _State.ANSWERED and not candidate.holder:
                continue
            asked += 1
            heard += candidate.state is _State.ANSWERED
            if heard >= answers:
                return True
            if asked >= among:
                return False
        return False

    def __contains__(self, peer_id: str) -> bool:
        return peer_id in self._candidates

    def reachable(self, peer_id: str) -> PeerInfo | None:
        """A peer with its known addresses; None if it is unknown or did not answer."""
        candidate = self._candidates.get(peer_id)
        if candidate is None or candidate.state is _State.FAILED:
            return None
        return PeerInfo(peer_id, candidate.addrs)

    @property
    def flying(self) -> int:
        """The number of pending requests that are not hedged yet."""
        return sum([path.flying for path in self._paths])

    @property
    def awaited(self) -> bool:
        """Whether any request is pending and not overdue."""
        return self._asked > 0

    @property
    def asked_nobody(self) -> bool:
        """Whether there was no peer to query."""
        return not self._candidates

    @property
    def hops(self) -> int:
        """The number of hops from our routing table to the closest peer that replied."""
        for _, peer_id in self._order:
            if self._candidates[peer_id].state is _State.ANSWERED:
                return self._candidates[peer_id].hops + 1
        return 0

    @property
    def requests(self) -> int:
        """How many requests were sent."""
        return LOOKUP_REQUESTS_MAX - self._requests_left

    # Internals

    def _add_hint(self, peer: PeerInfo, by: _Candidate | None, path: int) -> None:
        """Adds a candidate, or new addresses for a known one.

        A peer that failed is retried once at new addresses. Otherwise the first referrer could hide
        it behind false ones.
        """
        if peer.peer_id == self.own_peer_id:
            return
        candidate = self._candidates.get(peer.peer_id)
        if candidate is None:
            candidate = _Candidate(
                peer_id=peer.peer_id,
                distance=peer_position(peer.peer_id) ^ self.target,
                addrs=peer.addrs if by is None else peer.addrs[:_REFERRAL_ADDRS_MAX],
                group=ip_group(peer.peer_id, (peer.addrs or ("",))[0]),
                path=path,
                hops=by.hops + 1 if by else 0,
            )
            self._candidates[peer.peer_id] = candidate
            if by is None:  # a referred peer's group counts only once that peer has replied
                self._groups[candidate.group] = None
            bisect.insort(self._order, (candidate.distance, peer.peer_id))
        else:
            hinted = peer.addrs[:_REFERRAL_ADDRS_MAX]
            new = tuple(addr for addr in hinted if addr not in candidate.addrs)
            if new and candidate.state is _State.FAILED and candidate.tries < _TRIES_MAX:
                candidate.state = _State.NEW
                candidate.addrs = (new + candidate.addrs)[:ADDRS_MAX]
            elif new:
                candidate.addrs = (candidate.addrs + new)[:ADDRS_MAX]
        if by is not None and len(candidate.referrers) < _REFERRERS_MAX:
            candidate.referrers.append(by)
            by.named_answered += candidate.state is _State.ANSWERED
        order = self._paths[path].order
        at = bisect.bisect_left(order, (candidate.distance, candidate.peer_id))
        if at == len(order) or order[at][1] != candidate.peer_id:
            order.insert(at, (candidate.distance, candidate.peer_id))

    def _pick(self, avoid: Callable[[str], bool]) -> _Candidate | None:
        """The next candidate to query, other than the peers that `avoid` selects."""
        for turn in range(0 if self.narrow else PATHS):
            number = (self._turn + turn) % PATHS
            path = self._paths[number]
            candidate = None if path.flying else self._step(path, avoid)
            if candidate is not None:
                candidate.path = number
                self._turn = (number + 1) % PATHS
                return candidate
        # Otherwise the closest to the key, until enough have replied or still may.
        filled, wanted = 0, self.narrow or self.holders_wanted or self.width
        for candidate in self._diverse(wanted) if self.holders_wanted else self._nearest():
            if candidate.state is _State.NEW and not avoid(candidate.peer_id):
                return candidate
            if candidate.state is _State.ANSWERED:
                filled += candidate.holder or not self.holders_wanted
            else:
                filled += candidate.state is _State.ASKED and not candidate.hedged
            if filled >= wanted:
                break
        return None

    def _step(self, path: _Path, avoid: Callable[[str], bool]) -> _Candidate | None:
        """The closest candidate on a path; None if it was already queried, which ends the path."""
        for _, peer_id in path.order:
            candidate = self._candidates[peer_id]
            if candidate.state in (_State.FAILED, _State.OVERDUE):
                continue
            if candidate.state is not _State.NEW:
                return None
            if self._credible(candidate) and not avoid(peer_id):
                return candidate
        return None

    def _nearest(self) -> Iterator[_Candidate]:
        """The eligible candidates, closest first: credible, not failed, and few per IP group."""
        limit = group_limit(self.width, max(1, len(self._groups)), GROUP_NEAREST_MAX)
        groups: dict[str, int] = {}
        for _, peer_id in self._order:
            candidate = self._candidates[peer_id]
            state = candidate.state
            if state is _State.FAILED or (state is _State.NEW and not self._credible(candidate)):
                continue
            count = groups.get(candidate.group, 0)
            if state is not _State.OVERDUE:
                count += 1
                groups[candidate.group] = count
            if count <= limit:
                yield candidate

    def _credible(self, candidate: _Candidate) -> bool:
        if candidate.hops == 0:
            return True  # from our routing table
        return any(
            r.named_failed <= _FAILED_REFERRALS_MAX or r.named_failed <= r.named_answered
            for r in candidate.referrers
        )

    def _have_holders(self) -> bool:
        """Whether the required number of closest holders, from different IP groups, has replied."""
        wanted = self.narrow or self.holders_wanted
        if not wanted:
            return False
        holders = 0
        for candidate in self._diverse(wanted):
            if candidate.state is _State.ASKED:
                return False
            if candidate.state is _State.NEW and not self.avoid(candidate.peer_id):
                return False
            holders += candidate.state is _State.ANSWERED and candidate.holder
            if holders >= wanted:
                return True
        return False

    def _diverse(self, n: int) -> Iterator[_Candidate]:
        """Like `_nearest`, but skips overdue peers and limits each IP group to its share of `n`."""
        limit = group_limit(n, max(1, len(self._groups)), 1)
        groups: dict[str, int] = {}
        for candidate in self._nearest():
            if candidate.state is not _State.OVERDUE:
                count = groups[candidate.group] = groups.get(candidate.group, 0) + 1
                if count <= limit:
                    yield candidate

    def _set_state(self, candidate: _Candidate, state: _State) -> None:
        if candidate.state is _State.ASKED:
            self._hedge(candidate)
            self._asked -= 1
        candidate.state = state

    def _hedge(self, candidate: _Candidate) -> None:
        """Stops a request from blocking its path and from counting towards alpha."""
        if not candidate.hedged:
            candidate.hedged = True
            self._paths[candidate.path].flying -= 1

    def _blame(self, candidate: _Candidate) -> None:
        for referrer in candidate.referrers:
            referrer.named_failed += 1
