"""Operations of the DHT: finding peers, records and providers. For writing see `placements`.

Each operation is told the results of its requests, returns the next requests to send, and finally
has a `result`. None lasts longer than until `until`.

A read asks 3 of the 8 nearest holders, and all 8, on all paths, if they have nothing. Of each
author the record with the highest epoch and sequence wins, and is sent to holders that lack it.
Reads of one key at the same time share a lookup.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest

from p2pnet.base.keys import peer_id_bytes
from p2pnet.dht.dht_events import Failed, Nodes, Providers, Records, ReplyArrived, Result
from p2pnet.dht.lookup import ALPHA, QUORUM, Lookup
from p2pnet.dht.request_handler import REPLICAS, Holder
from p2pnet.dht.routing_table import HEDGE_S_MAX, K
from p2pnet.dht.store import PROVIDERS_MAX
from p2pnet.dht.wire import ADDRS_MAX, Kind, Message
from p2pnet.errors import MalformedError
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import peer_position, position
from p2pnet.records.record import OpenRecord, merge, serialise_set


@dataclass(frozen=True, slots=True)
class Ask:
    """A request to send. Not `tracked`: the operation does not need its answer."""

    peer: PeerInfo
    message: Message
    tracked: bool = True


class Search(ABC):
    """A lookup that collects something on its way. Base of all operations.

    `result` is set as early as possible; the operation is `over` when nothing more can come of it.
    A read keeps taking pending answers after its result, to repair outdated copies.
    """

    hedge_s_max = HEDGE_S_MAX

    def __init__(
        self,
        local: Holder,
        key: bytes,
        kind: Kind,
        now: float,
        timeout_s: float,
        *,
        holders: int = 0,
        narrow: int = 0,
        alpha: int = ALPHA,
    ) -> None:
        self.local = local
        self.key = key
        self.until = now + timeout_s
        self.result: Result | None = None
        self.over = False
        self.lookup = Lookup(
            local.peer_id,
            key,
            width=K,
            group_of=local.group_of,
            holders=holders,
            narrow=narrow,
            alpha=alpha,
            shy=local.is_stalled,
        )
        self.answers = 0
        self._question = Message(kind, key)

    def start(self, now: float) -> list[Ask]:
        """The first requests."""
        self.lookup.start(self.local.seeds(self.key))
        return self._advance(now)

    def answered(self, peer_id: str, event: ReplyArrived, now: float) -> list[Ask]:
        """Handles a reply, late or not.

        Raises:
            MalformedError: no honest peer sends it; count it as a failure.
        """
        message = event.message
        if message is None or message.kind is not self._asked(peer_id).kind:
            raise MalformedError("a DHT reply is of another kind than its request")
        self._collect(peer_id, message, event, now)
        self.answers += 1
        self.lookup.answered(peer_id, holder=event.holder, addr=event.addr)
        self.lookup.peers_named(peer_id, self.local.hints(message.closer, now))
        return self._advance(now)

    def failed(self, peer_id: str, now: float) -> list[Ask]:
        """A request failed."""
        self.lookup.failed(peer_id)
        return self._advance(now)

    def slow(self, peer_id: str, now: float) -> list[Ask]:
        """A request takes longer than most."""
        self.lookup.slow(peer_id)
        return self._advance(now)

    def overdue(self, peer_id: str, now: float) -> list[Ask]:
        """A request is overdue."""
        self.lookup.overdue(peer_id)
        return self._advance(now)

    def expired(self, now: float) -> list[Ask]:
        """The time is over."""
        return self._converged(now)

    def _advance(self, now: float) -> list[Ask]:
        if self.over:
            return []
        asks = [Ask(peer, self._ask(peer)) for peer in self.lookup.next()]
        return self._converged(now) if not asks and self.lookup.done else asks

    def _ask(self, peer: PeerInfo) -> Message:
        """The request to a peer on the way."""
        return self._question

    def _asked(self, peer_id: str) -> Message:
        """The request that a peer was sent."""
        return self._question

    def _collect(  # noqa: B027 - optional
        self, peer_id: str, message: Message, event: ReplyArrived, now: float
    ) -> None:
        """Collects what a reply contains besides nearer peers."""

    @abstractmethod
    def _converged(self, now: float) -> list[Ask]:
        """The lookup has ended: sets `result`, or returns the requests that follow."""

    def _end(self, result: Result) -> None:
        self.result = self.result or result
        self.over = True

    def _nobody_answered(self) -> bool:
        # A server may be the first of its swarm; a client must know a peer.
        alone = self.lookup.asked_nobody and self.local.server
        return self.answers == 0 and not alone


class NodeSearch(Search):
    """Finds the peers nearest to a key, or a certain peer."""

    def __init__(
        self, local: Holder, key: bytes, now: float, timeout_s: float, *, peer_id: str = ""
    ) -> None:
        super().__init__(local, key, Kind.FIND_NODE, now, timeout_s)
        self._sought = peer_id

    @staticmethod
    def of_peer(local: Holder, peer_id: str, now: float, timeout_s: float) -> NodeSearch:
        """A search that ends as soon as that peer itself answers."""
        return NodeSearch(local, peer_id_bytes(peer_id), now, timeout_s, peer_id=peer_id)

    def answered(self, peer_id: str, event: ReplyArrived, now: float) -> list[Ask]:
        asks = super().answered(peer_id, event, now)
        if not self.over and peer_id == self._sought:
            return self._converged(now)
        return asks

    def _converged(self, now: float) -> list[Ask]:
        if self._nobody_answered():
            self._end(Failed("no peer answered"))
        else:
            target = self.lookup.reachable(self._sought)
            closest = tuple(self.lookup.nearest()[:K])
            self._end(Nodes(closest, target, self.lookup.hops, self.lookup.requests))
        return []


class RecordSearch(Search):
    """Reads the records under a key, merged from the holders nearest to it.

    The result is given once `quorum` of the REPLICAS nearest have answered and something was
    found; only after all have answered does it say that there is nothing. Our own copy is just one
    more answer, and suffices alone only if we know no other peer. Afterwards, holders get the
    records that they lacked.
    """

    hedge_s_max = 0.1  # a caller waits, and few peers are asked

    def __init__(
        self, local: Holder, key: bytes, now: float, timeout_s: float, *, quorum: int = QUORUM
    ) -> None:
        # The nearest contacts are usually the holders, so ask no more than must answer. Records
        # are signed; a holder can only lie by claiming to have none.
        narrow = min(quorum, REPLICAS)
        super().__init__(
            local, key, Kind.GET_VALUE, now, timeout_s, holders=REPLICAS, narrow=narrow
        )
        self.quorum = quorum
        self._records: list[OpenRecord] = []
        self._copies: dict[str, dict[str, tuple[int, int, bytes]]] = {}
        self._began = now

    def holders_of(self, record: OpenRecord) -> int:
        """How many holders that answered have that record or a newer one."""
        return sum(
            copies.get(record.author, (-1, -1, b"")) >= record.rank
            for copies in self._copies.values()
        )

    def _collect(self, peer_id: str, message: Message, event: ReplyArrived, now: float) -> None:
        records = self.local.open(self.key, message.value, event.wall_ms)
        records = self.local.store.sift(records, now)
        # An answer may have been in transit since we began, so add that to the age: ages of
        # copies may only grow.
        since = now - self._began
        aged = [replace(record, age_s=record.age_s + since) for record in records]
        self._records = merge([*self._records, *aged])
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
        # Only take pending answers.
        return [] if self.lookup.awaited else self._converged(now)

    def _converged(self, now: float) -> list[Ask]:
        if self._nobody_answered():
            self._end(Failed("no peer answered"))
            return []
        live = self._live(now)
        self._end(Records(tuple(live), len(self._copies)))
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

    def __init__(self, local: Holder, key: bytes, now: float, timeout_s: float) -> None:
        super().__init__(local, key, Kind.GET_PROVIDERS, now, timeout_s)
        # Grouped by the peer that named them, so that one peer cannot displace what others name.
        self._named: list[tuple[PeerInfo, ...]] = [tuple(local.providers.get(key, now))]

    def _collect(self, peer_id: str, message: Message, event: ReplyArrived, now: float) -> None:
        self._named.append(message.providers[:PROVIDERS_MAX])

    def _providers(self) -> tuple[PeerInfo, ...]:
        """Providers named most often first; among equals, one from each answer in turn."""
        votes = Counter(peer.peer_id for named in self._named for peer in named)
        found: dict[str, PeerInfo] = {}
        for turn in zip_longest(*self._named):
            for peer in turn:
                if peer is not None:
                    known = found.get(peer.peer_id)
                    addrs = known.addrs if known else ()
                    addrs += tuple(addr for addr in peer.addrs if addr not in addrs)
                    found[peer.peer_id] = PeerInfo(peer.peer_id, addrs[:ADDRS_MAX])
        in_order = sorted(found.values(), key=lambda peer: -votes[peer.peer_id])
        return tuple(in_order[:PROVIDERS_MAX])

    def _converged(self, now: float) -> list[Ask]:
        if self._nobody_answered():
            self._end(Failed("no peer answered"))
        else:
            self._end(Providers(self._providers()))
        return []


def is_among(peer_id: str, others: Sequence[str], n: int, key: bytes) -> bool:
    """Whether a peer is one of the `n` nearest to a key; `others` are sorted by distance."""
    if len(others) < n:
        return True
    target = position(key)
    return peer_position(peer_id) ^ target < peer_position(others[n - 1]) ^ target
