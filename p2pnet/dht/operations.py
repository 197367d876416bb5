"""The DHT's read operations: finding peers, records and providers. For writes, see `writes`.

An operation is fed the outcomes of its requests, returns the next requests to send, and finally
sets `result`. It ends at its deadline `until` at the latest.

A quorum read queries 3 of the 8 closest holders; if they have nothing, it queries all 8, on all
paths. For each author, the record with the highest term and sequence wins, and is sent to the
holders that lack it (read repair). Concurrent reads of a key share one lookup.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain, zip_longest

from p2pnet.dht.dht_events import Failed, Nodes, Providers, Records, ReplyArrived, Result
from p2pnet.dht.lookup import ALPHA, QUORUM, Lookup
from p2pnet.dht.request_handler import REPLICAS, LocalState, with_addrs_of
from p2pnet.dht.routing_table import HEDGE_S_MAX, K
from p2pnet.dht.store import PROVIDERS_MAX
from p2pnet.dht.wire import Kind, Message
from p2pnet.errors import MalformedError
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import peer_position, position
from p2pnet.records.record import OpenRecord, merge, serialise_set


@dataclass(frozen=True, slots=True)
class Ask:
    """A request to send. If not `tracked`, the operation ignores the reply."""

    peer: PeerInfo
    message: Message
    tracked: bool = True


class Search(ABC):
    """The base of all operations: a lookup that collects data from the replies.

    `result` is set as early as possible, and `over` once the operation has nothing left to do. A
    read keeps accepting pending replies after it has a result, for read repair.
    """

    kind = Kind.FIND_NODE  # of the lookup's requests
    holders = 0  # see `Lookup.holders_wanted`
    alpha = ALPHA
    hedge_s_max = HEDGE_S_MAX
    is_urgent = False  # a caller's read, which starts before writes and upkeep

    def __init__(self, local: LocalState, key: bytes, now: float, timeout_s: float) -> None:
        self.local = local
        self.key = key
        self.until = now + timeout_s
        self.result: Result | None = None
        self.over = False
        self.lookup = Lookup(
            local.peer_id,
            key,
            width=K,
            holders_wanted=self.holders,
            alpha=self.alpha,
            avoid=lambda peer_id: peer_id in local.stalled,
        )
        self.answers = 0
        self._question = Message(self.kind, key)
        self._started_at = now

    @property
    def hedges_early(self) -> bool:
        """Whether the next requests are hedged after `RoundTrips.early_hedge_s`."""
        return False

    def start(self, now: float) -> list[Ask]:
        """Starts the lookup; returns the first requests."""
        self.lookup.start(self.local.seeds(self.key))
        return self._advance(now)

    def answered(self, peer_id: str, event: ReplyArrived, now: float) -> list[Ask]:
        """Handles a reply, on time or late.

        Raises:
            MalformedError: no honest peer sends this reply; the caller treats it as a failure.
        """
        message = event.message
        if message is None or message.kind is not self._asked(peer_id).kind:
            raise MalformedError("a DHT reply has a different type than its request")
        self._collect(peer_id, message, event, now)
        self.answers += 1
        self.lookup.answered(peer_id, holder=event.holder, addr=event.addr)
        self.lookup.peers_named(peer_id, self.local.hints(message.closer, now))
        return self._advance(now)

    def failed(self, peer_id: str, now: float) -> list[Ask]:
        """Handles a failed request."""
        self.lookup.failed(peer_id)
        return self._advance(now)

    def slow(self, peer_id: str, now: float) -> list[Ask]:
        """Handles a request that is slower than usual."""
        self.lookup.slow(peer_id)
        return self._advance(now)

    def overdue(self, peer_id: str, now: float) -> list[Ask]:
        """Handles an overdue request."""
        self.lookup.overdue(peer_id)
        return self._advance(now)

    def expired(self, now: float) -> list[Ask]:
        """Handles the operation's deadline."""
        return self._converged(now)

    def _advance(self, now: float) -> list[Ask]:
        if self.over:
            return []
        asks = [Ask(peer, self._ask(peer)) for peer in self.lookup.next()]
        return self._converged(now) if not asks and self.lookup.done else asks

    def _ask(self, peer: PeerInfo) -> Message:
        """The request to send to a peer during the lookup."""
        return self._question

    def _asked(self, peer_id: str) -> Message:
        """The request that was sent to a peer."""
        return self._question

    def _collect(  # noqa: B027 - optional
        self, peer_id: str, message: Message, event: ReplyArrived, now: float
    ) -> None:
        """Collects a reply's data other than the closer peers."""

    @abstractmethod
    def _converged(self, now: float) -> list[Ask]:
        """Called when the lookup ends. Sets `result`, or returns follow-up requests."""

    def _aged(self, records: Iterable[OpenRecord], now: float) -> list[OpenRecord]:
        """Adds the time since the start to records' ages: a reply may have taken that long."""
        since = now - self._started_at
        return [replace(record, age_s=record.age_s + since) for record in records]

    def _end(self, result: Result) -> None:
        self.result = self.result or result
        self.over = True

    def _end_read(self, result: Result) -> bool:
        """Ends a read with `result`, or with a failure if no peer answered; True on success."""
        # A server may be the first of its swarm; a client must know a peer.
        succeeded = self.answers > 0 or (self.lookup.asked_nobody and self.local.server)
        self._end(result if succeeded else Failed("no peer answered"))
        return succeeded


class NodeSearch(Search):
    """Finds the peers closest to a key. With `peer_id`, ends as soon as that peer replies."""

    def __init__(
        self, local: LocalState, key: bytes, now: float, timeout_s: float, *, peer_id: str = ""
    ) -> None:
        super().__init__(local, key, now, timeout_s)
        self._target_id = peer_id

    def answered(self, peer_id: str, event: ReplyArrived, now: float) -> list[Ask]:
        asks = super().answered(peer_id, event, now)
        if not self.over and peer_id == self._target_id:
            return self._converged(now)
        return asks

    def _converged(self, now: float) -> list[Ask]:
        target = self.lookup.reachable(self._target_id)
        closest = tuple(self.lookup.nearest()[:K])
        self._end_read(Nodes(closest, target, self.lookup.hops, self.lookup.requests))
        return []


class RecordSearch(Search):
    """A quorum read: merges the records under a key from the holders closest to it.

    The result is set once `quorum` of the REPLICAS closest have replied and a record was found; an
    empty result requires all of them. The local copy counts as just one more reply, and suffices
    only if no other peer is known. Afterwards, read repair sends holders the records that they
    lacked.
    """

    kind = Kind.GET_VALUE
    holders = REPLICAS
    hedge_s_max = 0.1  # a caller is waiting, and few peers are queried

    def __init__(
        self, local: LocalState, key: bytes, now: float, timeout_s: float, *, quorum: int = QUORUM
    ) -> None:
        super().__init__(local, key, now, timeout_s)
        # The closest contacts are usually the holders, so query only as many as must reply. Records
        # are signed, so a malicious holder can only withhold them.
        self.lookup.narrow = min(quorum, REPLICAS)
        self.quorum = quorum
        self._records: list[OpenRecord] = []
        self._copies: dict[str, dict[str, tuple[int, int, bytes]]] = {}

    @property
    def hedges_early(self) -> bool:
        """Only until REPLICAS peers were queried, so that reads do not flood a busy swarm."""
        return self.lookup.requests < REPLICAS

    def holders_of(self, record: OpenRecord) -> int:
        """How many of the holders that replied have this record or a newer one."""
        return sum(
            copies.get(record.author, (-1, -1, b"")) >= record.rank
            for copies in self._copies.values()
        )

    def _collect(self, peer_id: str, message: Message, event: ReplyArrived, now: float) -> None:
        records = self.local.open(self.key, message.value, event.wall_ms)
        records = self.local.store.sift(records, now)
        self._records = merge([*self._records, *self._aged(records, now)])
        if event.holder:
            self._copies[peer_id] = {record.author: record.rank for record in records}

    def _advance(self, now: float) -> list[Ask]:
        if self.over:
            return []
        if self.result is None and self._records and self.lookup.quorum(self.quorum, REPLICAS):
            self.result = Records(tuple(self._live(now)), len(self._copies))
        if self.result is None:
            if not self._records and len(self._copies) >= self.quorum:
                self.lookup.widen()
            return super()._advance(now)
        # Send no more queries; only wait for pending replies.
        return [] if self.lookup.awaited else self._converged(now)

    def _converged(self, now: float) -> list[Ask]:
        live = self._live(now)
        if not self._end_read(Records(tuple(live), len(self._copies))):
            return []
        live = self.local.extra.shared(live)
        near = self.lookup.holders()[:REPLICAS]
        names = [peer.peer_id for peer in near]
        if self.local.server and is_among(self.local.peer_id, names, REPLICAS, self.key):
            for record in live:
                self.local.store.put(record, now)
        repairs: list[Ask] = []
        for peer in near:
            copies = self._copies[peer.peer_id]
            lacking = [r for r in live if copies.get(r.author, (-1, -1, b"")) < r.rank]
            if lacking:
                message = Message(Kind.PUT_VALUE, self.key, serialise_set(lacking))
                repairs.append(Ask(peer, message, tracked=False))
        return repairs

    def _live(self, now: float) -> list[OpenRecord]:
        merged = merge([*self._records, *self.local.store.get(self.key, now)])
        return [record for record in merged if record.expires_in_s > 0]


class ProviderSearch(Search):
    """Finds the peers that provide a key."""

    kind = Kind.GET_PROVIDERS

    def __init__(self, local: LocalState, key: bytes, now: float, timeout_s: float) -> None:
        super().__init__(local, key, now, timeout_s)
        # Grouped by the reporting peer, so that one peer cannot displace what others report.
        self._named: list[tuple[PeerInfo, ...]] = [tuple(local.providers.get(key, now))]

    def _collect(self, peer_id: str, message: Message, event: ReplyArrived, now: float) -> None:
        self._named.append(message.providers[:PROVIDERS_MAX])

    def _converged(self, now: float) -> list[Ask]:
        # The most often reported providers come first; ties are taken round-robin from the replies.
        votes = Counter(peer.peer_id for named in self._named for peer in named)
        found: dict[str, PeerInfo] = {}
        for peer in filter(None, chain.from_iterable(zip_longest(*self._named))):
            found[peer.peer_id] = with_addrs_of(found.get(peer.peer_id, peer), peer)
        in_order = sorted(found.values(), key=lambda peer: -votes[peer.peer_id])
        self._end_read(Providers(tuple(in_order[:PROVIDERS_MAX])))
        return []


def is_among(peer_id: str, others: Sequence[str], n: int, key: bytes) -> bool:
    """Whether a peer is among the `n` closest to a key. `others` must be sorted by distance."""
    if len(others) < n:
        return True
    target = position(key)
    return peer_position(peer_id) ^ target < peer_position(others[n - 1]) ^ target
