"""This peer's local DHT state, its replies to other peers' requests, and their rate limits."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from p2pnet.base.core import keep_latest
from p2pnet.dht.extra_holders import ExtraHolders
from p2pnet.dht.routing_table import UNKNOWN_GROUP, K, RoundTrips, RoutingTable
from p2pnet.dht.store import ProviderStore, RecordStore
from p2pnet.dht.wire import ADDRS_MAX, SENT_PEERS_MAX, Kind, Message
from p2pnet.errors import MalformedError
from p2pnet.net.multiaddr import ip_group
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import POSITION_BITS, peer_position, position
from p2pnet.records.record import OpenRecord, Validator, open_set, serialise_set

# Rate limits: a token bucket per IP group

# An orchestrator renews the records of all its VNodes together, and bulk puts arrive all at once.
# So bursts are legitimate, but a sustained high rate is not.
TOKENS_PER_S = 200.0
TOKENS_MAX = 2000.0
SENDERS_MAX = 4096
PUT_BYTES_PER_TOKEN = 4 << 10  # a put costs one token, plus one per this many bytes


@dataclass(eq=False, kw_only=True)
class SenderRates:
    """A token bucket per sender. Senders beyond `senders_max` share one bucket."""

    per_s: float = TOKENS_PER_S
    burst: float = TOKENS_MAX
    senders_max: int = SENDERS_MAX

    def __post_init__(self) -> None:
        self._buckets: dict[str, tuple[float, float]] = {}  # (tokens, updated at), in LRU order
        self._others = (self.burst, 0.0)

    def spend(self, sender: str, cost: float, now: float) -> bool:
        """Spends tokens for an action of this cost; False if the sender has too few."""
        held = self._buckets.pop(sender, None)
        known = held is not None or self._has_room(now)
        tokens, since = held or ((self.burst, now) if known else self._others)
        tokens = min(self.burst, tokens + self.per_s * max(0.0, now - since))
        allowed = cost <= tokens
        left = (tokens - cost if allowed else tokens, now)
        if known:
            self._buckets[sender] = left
        else:
            self._others = left
        return allowed

    def _has_room(self, now: float) -> bool:
        # Only a full bucket may be evicted. Otherwise a sender could reset its bucket by using many
        # other names.
        if len(self._buckets) < self.senders_max:
            return True
        sender = next(iter(self._buckets))
        tokens, since = self._buckets[sender]
        if tokens + self.per_s * (now - since) < self.burst:
            return False
        del self._buckets[sender]
        return True


REPLICAS = 8  # the replication factor: how many peers store a record
_SILENT_S = 30.0  # referrals to a peer that did not reply are ignored for this long
_SILENT_MAX = 1024


def with_addrs_of(known: PeerInfo, other: PeerInfo) -> PeerInfo:
    """A peer with its known addresses first, followed by new ones from `other`."""
    new = (addr for addr in other.addrs if addr not in known.addrs)
    return PeerInfo(known.peer_id, (*known.addrs, *new)[:ADDRS_MAX])


def _with_true_age(record: OpenRecord, wall_ms: int) -> OpenRecord:
    """Limits a pinned record's unsigned age, by which a peer could make it expire early."""
    if not record.pinned:
        return record
    return replace(record, age_s=min(record.age_s, max(0, wall_ms - record.issued_at_ms) / 1000))


class LocalState:
    """The state that all operations share: routing table, stores, RTTs and unresponsive peers."""

    def __init__(self, peer_id: str, validate: Validator, *, server: bool) -> None:
        self.peer_id = peer_id
        self.server = server
        self.table = RoutingTable(peer_id)
        self.store = RecordStore(peer_position(peer_id))
        self.providers = ProviderStore()
        self._validate = validate
        # Called with the records that a peer has just stored here, and with that peer's IP group.
        self.on_stored: Callable[[Sequence[OpenRecord], str], None] = lambda records, source: None
        self.extra = ExtraHolders()
        self.rates = SenderRates()
        self.round_trips = RoundTrips()
        self.records_refused = 0
        self.records_newer = 0  # those refused because a newer p2pnet wrote them
        self._silent: dict[str, tuple[float, tuple[str, ...]]] = {}
        self.stalled: Counter[str] = Counter()  # overdue requests by peer; these are queried last

    def seeds(self, key: bytes) -> list[PeerInfo]:
        """The contacts with which a lookup of `key` begins."""
        return [contact.info for contact in self.table.closest(position(key), K)]

    def hints(self, peers: Iterable[PeerInfo], now: float) -> list[PeerInfo]:
        """Drops a reply's referrals to recently unresponsive peers, and puts known addresses first.

        An unresponsive peer is retried at other addresses. Otherwise an attacker could hide a peer
        by reporting false addresses for it.
        """
        out: list[PeerInfo] = []
        for peer in peers:
            until, tried = self._silent.get(peer.peer_id, (now, ()))
            if until > now and all(addr in tried for addr in peer.addrs):
                continue
            known = self.table.get(peer.peer_id)
            if known is not None and known.addrs != peer.addrs:
                peer = with_addrs_of(known.info, peer)
            out.append(peer)
        return out

    def silent(self, peer: PeerInfo, now: float) -> None:
        """Notes that a peer did not reply in time at these addresses, and removes its contact."""
        self.table.remove(peer.peer_id)
        keep_latest(self._silent, peer.peer_id, (now + _SILENT_S, peer.addrs), _SILENT_MAX)

    def neighbourhood(self) -> int:
        """Estimates how far a key's holders are from the key, from our own neighbours' distance."""
        own = peer_position(self.peer_id)
        if len(self.table) < K:
            return (1 << POSITION_BITS) - 1  # with so few peers, all are neighbours
        return self.table.closest(own, REPLICAS)[-1].position ^ own

    def alive(self, peer_id: str) -> None:
        """Notes that a peer is responsive."""
        self._silent.pop(peer_id, None)

    def open(self, key: bytes, value: bytes | None, wall_ms: int) -> list[OpenRecord]:
        """Returns the valid records in a reply or a request, and counts the invalid ones.

        Raises:
            MalformedError: the value is not a record set.
        """
        if value is None:
            return []
        records, refused = open_set(value, key, wall_ms, self._validate, self._count_newer)
        self.records_refused += refused
        self.extra.on_received(records)
        return [_with_true_age(self.extra.marked(record), wall_ms) for record in records]

    def _count_newer(self) -> None:
        self.records_newer += 1

    def answer(
        self, peer_id: str, message: Message, now: float, wall_ms: int, addr: str = ""
    ) -> Message | None:
        """Handles a peer's request; returns the reply, or None if the request has none.

        `addr` is the peer's observed address. Data that the peer stores is charged to its IP group.

        Raises:
            MalformedError: no honest peer sends this request, or this node is not a server.
        """
        if not self.server:
            raise MalformedError("this peer does not serve DHT requests")
        key, kind = message.key, message.kind
        if kind is Kind.PING:
            return Message(kind)
        if not key:
            raise MalformedError("a DHT request has no key")
        source = ip_group(peer_id, addr) if addr else UNKNOWN_GROUP
        if kind is Kind.PUT_VALUE:
            cost = 1 + len(message.value or b"") // PUT_BYTES_PER_TOKEN
            if not self.rates.spend(source, cost, now):
                return Message(kind, key, None, self._closer(peer_id, key, REPLICAS))
            records = self.open(key, message.value, wall_ms)
            taken = [record.rank for record in records if self.store.put(record, now, source)]
            # Confirm only what was stored, read back from the store.
            kept = [record for record in self.store.get(key, now) if record.rank in taken]
            self.on_stored(kept, source)
            kept = self.extra.complete(key, kept)
            echo = serialise_set(kept) if kept else None
            return Message(kind, key, echo, self._closer(peer_id, key, REPLICAS))
        if kind is Kind.ADD_PROVIDER:
            for provider in message.providers:
                # A peer can only announce itself.
                if provider.peer_id == peer_id and self.rates.spend(source, 1, now):
                    self.providers.add(key, provider, now, source)
            return None
        value: bytes | None = None
        providers: tuple[PeerInfo, ...] = ()
        if kind is Kind.GET_VALUE:
            held = self.extra.complete(key, self.store.get(key, now))
            value = serialise_set(held) if held else None
        elif kind is Kind.GET_PROVIDERS:
            providers = tuple(self.providers.get(key, now)[:SENT_PEERS_MAX])
        # A peer that has found the record only needs the other holders.
        count = REPLICAS if value is not None else SENT_PEERS_MAX
        return Message(kind, key, value, self._closer(peer_id, key, count), providers)

    def _closer(self, peer_id: str, key: bytes, count: int) -> tuple[PeerInfo, ...]:
        """The contacts closest to a key, excluding the requesting peer."""
        closest = self.table.closest(position(key), count + 1)
        named = [c.info for c in closest if c.peer_id != peer_id and c.addrs]
        return tuple(named[:count])
