"""The DHT's write operations: finding the peers responsible for a key, and storing a value there.

A write piggybacks the record on its lookup requests to likely holders. A copy counts once its
holder has echoed the signed bytes. If a holder refuses, the next closest peer gets the record.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable

from p2pnet.dht.dht_events import Failed, ReplyArrived, Stored
from p2pnet.dht.lookup import QUORUM
from p2pnet.dht.operations import Ask, Search, is_among
from p2pnet.dht.request_handler import REPLICAS, LocalState
from p2pnet.dht.routing_table import K
from p2pnet.dht.wire import Kind, Message
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import peer_position
from p2pnet.records.record import OpenRecord, serialise_set

# The fraction of its timeout that a write may spend on the lookup.
_LOOKUP_SHARE = 0.6


class Write(Search):
    """The base of writes: finds the peers closest to a key and stores a value on `copies` of them.

    A peer that does not accept the value is replaced by the next closest.
    """

    copies: int

    def __init__(self, local: LocalState, key: bytes, now: float, timeout_s: float) -> None:
        super().__init__(local, key, now, timeout_s)
        self._deadline = self.until
        self.until = now + _LOOKUP_SHARE * timeout_s
        self._spare: list[PeerInfo] | None = None  # None while the lookup is running
        self._waiting: dict[str, bool] = {}  # peers asked to store the value; True if overdue
        self._stored_on: dict[str, None] = {}
        self._refused = 0
        self._piggybacked: dict[str, Message] = {}  # puts piggybacked on the lookup

    def answered(self, peer_id: str, event: ReplyArrived, now: float) -> list[Ask]:
        if peer_id not in self._waiting:
            if self._spare is not None:
                return []  # a late answer to the finished lookup
            return super().answered(peer_id, event, now)
        overdue = self._waiting.pop(peer_id)
        stored = self._is_confirmed(event.message)
        self._count(peer_id, stored=stored)
        return self._store([] if stored or overdue else self._next_spare(), now)

    def failed(self, peer_id: str, now: float) -> list[Ask]:
        if peer_id not in self._waiting:
            return super().failed(peer_id, now) if self._spare is None else []
        overdue = self._waiting.pop(peer_id)
        return self._store([] if overdue else self._next_spare(), now)

    def slow(self, peer_id: str, now: float) -> list[Ask]:
        if self._spare is not None or peer_id in self._piggybacked:
            return []  # hedging would leave copies on the wrong peers
        return super().slow(peer_id, now)

    def overdue(self, peer_id: str, now: float) -> list[Ask]:
        if peer_id not in self._waiting:
            return super().overdue(peer_id, now) if self._spare is None else []
        self._waiting[peer_id] = True
        return self._store(self._next_spare(), now)

    def expired(self, now: float) -> list[Ask]:
        if self._spare is None:
            return self._converged(now)
        self._finish()
        return []

    def _converged(self, now: float) -> list[Ask]:
        self.until = self._deadline
        places = self._candidates()
        names = [peer.peer_id for peer in places]
        if self.local.server and is_among(self.local.peer_id, names, self.copies, self.key):
            self._count(self.local.peer_id, stored=self._store_here(now))
        copies = self.copies - (self.local.peer_id in self._stored_on)
        chosen = [peer for peer in places[:copies] if peer.peer_id not in self._stored_on]
        self._spare = [peer for peer in places[copies:] if peer.peer_id not in self._stored_on]
        return self._store(chosen, now)

    def _store(self, peers: list[PeerInfo], now: float) -> list[Ask]:
        """Asks `peers` to store the value; ends the operation if no reply is awaited."""
        asks = [Ask(peer, self._message(now)) for peer in peers]
        for peer in peers:
            self._waiting[peer.peer_id] = False
        in_time = sum(not overdue for overdue in self._waiting.values())
        if not self._waiting or (in_time == 0 and len(self._stored_on) >= QUORUM):
            self._finish()
        return asks

    def _count(self, peer_id: str, *, stored: bool) -> None:
        if stored:
            self._stored_on[peer_id] = None
        else:
            self._refused += 1

    def _finish(self) -> None:
        if self._stored_on:
            self._end(Stored(len(self._stored_on), self._refused))
        else:
            self._end(Failed("no peer stored it", self._refused))

    def _next_spare(self) -> list[PeerInfo]:
        return [self._spare.pop(0)] if self._spare else []

    @abstractmethod
    def _candidates(self) -> list[PeerInfo]:
        """The peers that could store the value, closest first."""

    @abstractmethod
    def _message(self, now: float) -> Message:
        """The request that stores the value."""

    @abstractmethod
    def _is_confirmed(self, message: Message | None) -> bool:
        """Whether a reply confirms that the value was stored."""

    @abstractmethod
    def _store_here(self, now: float) -> bool:
        """Stores the value on this node, which is one of the closest; returns True on success."""


class RecordWrite(Write):
    """Stores records on the holders closest to their key.

    A contact that is probably a holder gets the record in place of the lookup request, since the
    reply to a put also lists closer peers. So usually nothing is left to do when the lookup has
    converged.
    """

    # One parallel request per copy, since the first peers queried usually accept it.
    copies = holders = alpha = REPLICAS

    def __init__(
        self, local: LocalState, records: Iterable[OpenRecord], now: float, timeout_s: float
    ) -> None:
        self._records = tuple(records)
        self._radius = local.neighbourhood()
        super().__init__(local, self._records[0].key, now, timeout_s)
        self._initial_put = self._message(now)

    def _ask(self, peer: PeerInfo) -> Message:
        contact = self.local.table.get(peer.peer_id)
        if contact is None or not contact.holder:
            return self._question
        if contact.position ^ self.lookup.target > self._radius:
            return self._question
        self._piggybacked[peer.peer_id] = self._initial_put
        return self._initial_put

    def _asked(self, peer_id: str) -> Message:
        return self._piggybacked.get(peer_id, self._question)

    def _collect(self, peer_id: str, message: Message, event: ReplyArrived, now: float) -> None:
        if peer_id in self._piggybacked:
            self._count(peer_id, stored=self._is_confirmed(message))

    def _candidates(self) -> list[PeerInfo]:
        places = self.lookup.holders()
        if len(places) < self.copies:
            # In a shared DHT, peers near the key may not store records.
            target = self.lookup.target
            known = self.local.table.closest(target, len(self.local.table))
            if more := [c.info for c in known if c.holder and c.peer_id not in self.lookup]:
                places = sorted(places + more, key=lambda p: peer_position(p.peer_id) ^ target)
        # Skip peers that got the record during the lookup and did not store it.
        return [
            p for p in places if p.peer_id in self._stored_on or p.peer_id not in self._piggybacked
        ]

    def _message(self, now: float) -> Message:
        return Message(Kind.PUT_VALUE, self.key, serialise_set(self._aged(self._records, now)))

    def _is_confirmed(self, message: Message | None) -> bool:
        # The reply must contain the signed bytes, read back from the store. A confirmation of
        # anything else, by another implementation or an attacker, does not count.
        if message is None or message.kind is not Kind.PUT_VALUE or message.value is None:
            return False
        return any(record.signed.payload in message.value for record in self._records)

    def _store_here(self, now: float) -> bool:
        taken = [self.local.store.put(record, now) for record in self._aged(self._records, now)]
        return any(taken)


class ProviderWrite(Write):
    """Announces to the peers closest to a key that this node provides it."""

    copies = K

    def _candidates(self) -> list[PeerInfo]:
        return self.lookup.nearest()

    def _message(self, now: float) -> Message:
        # The shell adds our addresses, which may change until this is sent.
        own = PeerInfo(self.local.peer_id, ())
        return Message(Kind.ADD_PROVIDER, self.key, providers=(own,))

    def _is_confirmed(self, message: Message | None) -> bool:
        return True  # ADD_PROVIDER has no reply

    def _store_here(self, now: float) -> bool:
        self.local.providers.add(self.key, PeerInfo(self.local.peer_id, ()), now)
        return True
