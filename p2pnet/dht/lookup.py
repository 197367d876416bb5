"""An iterative lookup that resists lying peers: whom to ask next, and when it ends. Pure.

It follows Maymounkov and Mazieres 2002, section 2.3: ask the nearest known peers, learn of nearer
ones, until the nearest have answered. In addition:

- *Disjoint paths* (Baumgart and Mies, "S/Kademlia", ICPADS 2007): peers named by a peer are
  followed on its own path, and no peer is asked on two. A liar captures only its path.
- *Credit*: a liar can also name peers that do not exist. A peer that named more than a few that
  fail, and more that fail than answer, is no longer believed.
- *IP groups*: only a few of the nearest peers may be of one group, so a flood of identities from a
  few addresses cannot take all places; more are allowed only if few groups are known.
- *Hedging* (Dean and Barroso, "The Tail at Scale", CACM 2013): a peer that is slower than usual no
  longer counts as one of the alpha, so another is asked as well. Overdue answers are not waited
  for: all silent peers together cost one patience (`routing.RoundTrips`), not a timeout each.
"""

from __future__ import annotations

import bisect
import enum
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from p2pnet.dht.routing_table import UNKNOWN_GROUP, group_limit
from p2pnet.dht.wire import ADDRS_MAX
from p2pnet.net.multiaddr import GroupOf
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import peer_position, position

ALPHA = 5  # parallel requests of a wide lookup
PATHS = 8
REQUESTS_MAX = 128
# With fewer answers than this, and no peer left to ask, a lookup waits for overdue ones.
QUORUM = 3
GROUP_NEAREST_MAX = 2  # of one IP group among those nearest to a key
_TRIES_MAX = 2
_ADDRS_A_HINT = 6  # so that one liar cannot fill a peer's address list
_CREDIT = 6  # so many peers that it named may always fail
_REFERRERS_MAX = 8  # remembered per candidate


class _State(enum.Enum):
    HEARD = enum.auto()
    ASKED = enum.auto()
    OVERDUE = enum.auto()  # asked, late, not given up
    ANSWERED = enum.auto()
    FAILED = enum.auto()


@dataclass(slots=True)
class _Candidate:
    peer_id: str
    distance: int
    addrs: tuple[str, ...]
    group: str
    path: int
    hops: int  # 0: from our own table
    state: _State = _State.HEARD
    holder: bool = False
    tries: int = 0
    hedged: bool = False
    referrers: list[_Candidate] = field(default_factory=list)  # the peers that named it
    named_failed: int = 0
    named_answered: int = 0


@dataclass(slots=True)
class _Path:
    """The candidates of a path, nearest first, including those asked on other paths."""

    order: list[tuple[int, str]] = field(default_factory=list)
    flying: int = 0


class Lookup:
    """Converges on `key` from the peers that it is given.

    It ends when the `width` nearest have answered. With `holders` > 0 it also ends when that many
    of the nearest that store records have, each of another IP group: reading and writing records
    needs no more. `narrow` > 0: until `widen` is called, use one path and want only that many
    holders. `alpha`: the number of parallel requests. `shy`: peers to ask only if no others are
    left.
    """

    def __init__(
        self,
        own_peer_id: str,
        key: bytes,
        *,
        width: int,
        group_of: GroupOf,
        holders: int = 0,
        narrow: int = 0,
        alpha: int = ALPHA,
        shy: Callable[[str], bool] = lambda peer_id: False,
    ) -> None:
        self.key = key
        self.target = position(key)
        self._own_peer_id = own_peer_id
        self._width = width
        self._holders = holders
        self._narrow = narrow
        self._alpha = alpha
        self._group_of = group_of
        self._shy = shy
        self._requests_left = REQUESTS_MAX
        self._candidates: dict[str, _Candidate] = {}
        self._groups: dict[str, None] = {}
        self._order: list[tuple[int, str]] = []
        self._paths = [_Path() for _ in range(PATHS)]
        self._turn = 0
        self._asked = 0  # candidates that are ASKED
        self._complete = False  # whether all wanted holders had answered at the last `next`

    # Input

    def start(self, peers: Sequence[PeerInfo]) -> None:
        """Starts from our own contacts, nearest first, distributed over the paths."""
        for index, peer in enumerate(peers):
            self._add_hint(peer, None, index % PATHS)

    def peers_named(self, by: str, peers: Sequence[PeerInfo]) -> None:
        """An answer names these peers: hints."""
        referrer = self._candidates[by]
        idle = [n for n, path in enumerate(self._paths) if not path.order]
        # With few seeds there are fewer paths at first; later hints fill the others.
        paths = [referrer.path, *idle]
        for index, peer in enumerate(peers):
            self._add_hint(peer, referrer, paths[index % len(paths)])

    def answered(self, peer_id: str, *, holder: bool, addr: str = "") -> None:
        """A peer from `next` has answered, late or not; `addr`: its observed address."""
        candidate = self._candidates[peer_id]
        if candidate.state is not _State.ANSWERED:
            for referrer in candidate.referrers:
                referrer.named_failed -= candidate.state in (_State.OVERDUE, _State.FAILED)
                referrer.named_answered += 1
        self._become(candidate, _State.ANSWERED)
        candidate.holder = holder
        candidate.group = self._group_of(peer_id, addr) if addr else UNKNOWN_GROUP
        self._groups[candidate.group] = None

    def failed(self, peer_id: str) -> None:
        """A peer from `next` will not answer."""
        candidate = self._candidates[peer_id]
        if candidate.state is not _State.OVERDUE:
            self._blame(candidate)
        self._become(candidate, _State.FAILED)

    def slow(self, peer_id: str) -> None:
        """A peer from `next` takes longer than most."""
        candidate = self._candidates[peer_id]
        if candidate.state is _State.ASKED:
            self._hedge(candidate)

    def overdue(self, peer_id: str) -> None:
        """A peer from `next` is overdue."""
        candidate = self._candidates[peer_id]
        if candidate.state is _State.ASKED:
            self._blame(candidate)
            self._become(candidate, _State.OVERDUE)

    def widen(self) -> None:
        """Leaves the narrow mode, and asks all holders that should know the key."""
        self._narrow = 0

    # Output

    def next(self) -> list[PeerInfo]:
        """The peers to ask now."""
        self._complete = self._have_holders()
        if self._complete:
            return []
        ask: list[PeerInfo] = []
        flying = self.flying
        nobody_else = flying == 0
        while flying < (self._narrow or self._alpha) and self._requests_left > 0:
            candidate = self._pick(shy=False)
            if candidate is not None:
                nobody_else = False
            elif nobody_else:
                candidate = self._pick(shy=True)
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
        """Whether further answers could hardly improve the result.

        Call it when `next` returns nobody.
        """
        if self._complete:
            return True
        if self.awaited:
            return False  # pending answers may name nearer peers
        answered = waiting = 0
        for candidate in self._nearest():
            answered += candidate.state is _State.ANSWERED
            waiting += candidate.state is _State.OVERDUE
            if answered >= self._width:
                break
        return waiting == 0 or answered >= QUORUM

    def nearest(self) -> list[PeerInfo]:
        """The peers that answered, nearest first, at most a few of each IP group."""
        answered = [c for c in self._nearest() if c.state is _State.ANSWERED]
        return [PeerInfo(candidate.peer_id, candidate.addrs) for candidate in answered]

    def holders(self) -> list[PeerInfo]:
        """The peers that answered and store records, nearest first: one of each IP group, and
        then the others."""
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
        """Whether `answers` of the `among` nearest known holders have answered.

        Silent ones are skipped.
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
        """How many requests are pending and not slow."""
        return sum([path.flying for path in self._paths])

    @property
    def awaited(self) -> bool:
        """Whether a request is pending and not overdue."""
        return self._asked > 0

    @property
    def asked_nobody(self) -> bool:
        """Whether there was no peer to ask."""
        return not self._candidates

    @property
    def hops(self) -> int:
        """The number of hops from our own table to the nearest peer that answered."""
        for _, peer_id in self._order:
            if self._candidates[peer_id].state is _State.ANSWERED:
                return self._candidates[peer_id].hops + 1
        return 0

    @property
    def requests(self) -> int:
        """How many requests were sent."""
        return REQUESTS_MAX - self._requests_left

    # Internals

    def _add_hint(self, peer: PeerInfo, by: _Candidate | None, path: int) -> None:
        """Adds one hint.

        A peer that failed is tried once more at new addresses: otherwise the first peer to answer
        could hide it behind false ones.
        """
        if peer.peer_id == self._own_peer_id:
            return
        candidate = self._candidates.get(peer.peer_id)
        if candidate is None:
            candidate = _Candidate(
                peer_id=peer.peer_id,
                distance=peer_position(peer.peer_id) ^ self.target,
                addrs=peer.addrs if by is None else peer.addrs[:_ADDRS_A_HINT],
                group=self._group_of(peer.peer_id, (peer.addrs or ("",))[0]),
                path=path,
                hops=by.hops + 1 if by else 0,
            )
            self._candidates[peer.peer_id] = candidate
            if by is None:  # otherwise a group only counts once a peer of it has answered
                self._groups[candidate.group] = None
            bisect.insort(self._order, (candidate.distance, peer.peer_id))
        else:
            hinted = peer.addrs[:_ADDRS_A_HINT]
            new = tuple(addr for addr in hinted if addr not in candidate.addrs)
            if new and candidate.state is _State.FAILED and candidate.tries < _TRIES_MAX:
                candidate.state = _State.HEARD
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

    def _pick(self, *, shy: bool) -> _Candidate | None:
        """The next candidate to ask; those in `_shy` only if `shy`."""
        for turn in range(0 if self._narrow else PATHS):
            number = (self._turn + turn) % PATHS
            path = self._paths[number]
            candidate = None if path.flying else self._step(path, shy)
            if candidate is not None:
                candidate.path = number
                self._turn = (number + 1) % PATHS
                return candidate
        # Then the nearest to the key, until as many as wanted have answered or still may.
        places, wanted = 0, self._narrow or self._holders or self._width
        for candidate in self._diverse(wanted) if self._holders else self._nearest():
            if candidate.state is _State.HEARD and (shy or not self._shy(candidate.peer_id)):
                return candidate
            if candidate.state is _State.ANSWERED:
                places += candidate.holder or not self._holders
            else:
                places += candidate.state is _State.ASKED and not candidate.hedged
            if places >= wanted:
                break
        return None

    def _step(self, path: _Path, shy: bool) -> _Candidate | None:
        """The nearest candidate on a path; None if it was already asked, which ends the path."""
        for _, peer_id in path.order:
            candidate = self._candidates[peer_id]
            if candidate.state in (_State.FAILED, _State.OVERDUE):
                continue
            if candidate.state is not _State.HEARD:
                return None
            if not self._credible(candidate):
                continue
            if shy or not self._shy(peer_id):
                return candidate
        return None

    def _nearest(self) -> Iterator[_Candidate]:
        """Candidates that count, nearest first: credible, not failed, few of each IP group."""
        limit = group_limit(self._width, max(1, len(self._groups)), GROUP_NEAREST_MAX)
        groups: dict[str, int] = {}
        for _, peer_id in self._order:
            candidate = self._candidates[peer_id]
            state = candidate.state
            if state is _State.FAILED:
                continue
            if state is _State.HEARD and not self._credible(candidate):
                continue
            count = groups.get(candidate.group, 0)
            if state is not _State.OVERDUE:
                count += 1
                groups[candidate.group] = count
            if count <= limit:
                yield candidate

    def _credible(self, candidate: _Candidate) -> bool:
        if candidate.hops == 0:
            return True  # from our own table
        return any(
            r.named_failed <= _CREDIT or r.named_failed <= r.named_answered
            for r in candidate.referrers
        )

    def _have_holders(self) -> bool:
        """Whether the nearest wanted holders, of different IP groups, have answered."""
        wanted = self._narrow or self._holders
        if not wanted:
            return False
        holders = 0
        for candidate in self._diverse(wanted):
            if candidate.state is _State.ASKED:
                return False
            if candidate.state is _State.HEARD and not self._shy(candidate.peer_id):
                return False
            holders += candidate.state is _State.ANSWERED and candidate.holder
            if holders >= wanted:
                return True
        return False

    def _diverse(self, n: int) -> Iterator[_Candidate]:
        """As `_nearest`, without overdue ones, and with fewer per IP group: their share of `n`."""
        limit = group_limit(n, max(1, len(self._groups)), 1)
        groups: dict[str, int] = {}
        for candidate in self._nearest():
            if candidate.state is not _State.OVERDUE:
                count = groups[candidate.group] = groups.get(candidate.group, 0) + 1
                if count <= limit:
                    yield candidate

    def _become(self, candidate: _Candidate, state: _State) -> None:
        if candidate.state is _State.ASKED:
            self._hedge(candidate)
            self._asked -= 1
        candidate.state = state

    def _hedge(self, candidate: _Candidate) -> None:
        """A request no longer blocks its path or counts as one of the alpha."""
        if not candidate.hedged:
            candidate.hedged = True
            self._paths[candidate.path].flying -= 1

    def _blame(self, candidate: _Candidate) -> None:
        for referrer in candidate.referrers:
            referrer.named_failed += 1
