"""The Kademlia core (Maymounkov and Mazieres 2002): events in, effects out. Sans-I/O.

It tracks pending requests and passes their results to the `operations` that sent them.
`request_handler` answers other peers' requests, and `maintenance` schedules periodic work.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial

from p2pnet.base.core import Tick, keep_latest
from p2pnet.base.keys import peer_id_bytes
from p2pnet.dht import dht_events as ev
from p2pnet.dht.direct import Direct, DirectRead, DirectWrite
from p2pnet.dht.lookup import QUORUM
from p2pnet.dht.maintenance import REFRESH_BITS_MAX, REFRESH_S, Handover, MaintenanceSchedule
from p2pnet.dht.operations import Ask, NodeSearch, ProviderSearch, RecordSearch, Search
from p2pnet.dht.request_handler import REPLICAS, LocalState
from p2pnet.dht.requests import Probe, Request, Requests
from p2pnet.dht.routing_table import TIMEOUT_S_MIN, UNKNOWN_GROUP, Contact
from p2pnet.dht.snapshot import StoreSnapshot
from p2pnet.dht.wire import Kind, Message
from p2pnet.dht.writes import ProviderWrite, RecordWrite
from p2pnet.errors import MalformedError
from p2pnet.net.multiaddr import ip_group
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import peer_position
from p2pnet.records.record import OpenRecord, Validator

_UPKEEP_TIMEOUT_S = 20.0
_FRESH_S = 60.0  # a contact seen within this time is not probed
_RUNNING_MAX = 64
_RESERVED = 16  # of those, for callers' reads, which must not wait behind hundreds of renewals
_QUEUED_MAX = 4096
_PROBES_MAX = 64
_REJECTED_S = 60.0
_PROBE_RETRY_S = 10.0  # a peer that failed its probe is not probed again for this long
_REJECTED_MAX = 1024
_CHECK_ALL_EVERY = 32

_Callback = Callable[[ev.Result, float], None]


class Kademlia:
    """One peer's Kademlia state machine.

    Args:
        validate: verifies the records that peers send.
        server: whether this peer answers requests and stores records for others.
    """

    def __init__(
        self, peer_id: str, rng: random.Random, validate: Validator, *, server: bool = True
    ) -> None:
        self.local = LocalState(peer_id, validate, server=server)
        self._upkeep = MaintenanceSchedule(rng)
        self._handover = Handover(self.local)
        self.requests = Requests(self.local)
        # Operations with their callbacks: several callers may share one search.
        self._running: dict[Search, list[_Callback]] = {}
        self._queued: dict[Search, list[_Callback]] = {}
        self._gets: dict[tuple[bytes, int], RecordSearch] = {}
        self._rejected_until: dict[str, float] = {}  # rejected peers -> when to consider them again
        self._now = 0.0  # the time of the last event
        self._republishing = 0
        self._checks = 0
        self._effects: list[ev.Effect] = []

    def handle(self, event: ev.Event, now: float) -> Sequence[ev.Effect]:
        self._now = now
        match event:
            case Tick():
                self._tick(now)
            case ev.ReplyArrived():
                self._on_reply(event, now)
            case ev.RequestFailed(rpc_id):
                if (request := self.requests.get(rpc_id)) is not None:
                    self._failed(request, now)
            case ev.RequestArrived():
                self._on_request(event, now)
            case ev.PeerSeen():
                self._peer_seen(event, now)
            case ev.PeerMoved(peer_id, addrs, hidden):
                self.local.alive(peer_id)
                if hidden is not None:
                    self.local.table.hide(peer_id, hidden)
                self.local.table.moved(peer_id, addrs)
            case ev.PeerGone(peer_id):
                self.local.table.remove(peer_id)
            case ev.Keep(record, op_id):
                self._upkeep.keep(record, now)
                published = partial(self._on_published, record, op_id)
                self._write(record, _UPKEEP_TIMEOUT_S, published, now)
            case ev.Unkeep(key):
                self._upkeep.stop_renewing(key)
            case _:
                self._operate(event, now)
        self._start_queued(now)
        if self.local.store or self.local.providers:
            self._upkeep.holding(now)
        effects, self._effects = self._effects, []
        return effects

    def deadline(self) -> float | None:
        """When the next Tick is due, at the latest."""
        times = [request.next_at for request in self.requests.under_way()]
        times += [search.until for search in (*self._running, *self._queued)]
        times += [at for at in (self._upkeep.deadline(), self._handover.next_at) if at is not None]
        return min(times, default=None)

    def check(self, *, full: bool = False) -> None:
        """Raises AssertionError if an invariant does not hold.

        The routing table and the stores are slow to check, so they are checked only on some calls,
        or if `full`.
        """
        self._checks += 1
        if full or self._checks % _CHECK_ALL_EVERY == 0:
            self.local.table.check()
            self.local.store.check()
            self.local.providers.check()
        assert not self._effects
        assert len(self._running) <= _RUNNING_MAX
        assert len(self._queued) <= _QUEUED_MAX
        self.requests.check()
        asked = {id(request.operation) for request in self.requests.under_way()}
        for search, waiting in self._running.items():
            assert not search.over
            assert not waiting or search.result is None
            assert id(search) in asked, "a running operation has no pending request"
        self._handover.check()

    def wants(self, peer_id: str) -> bool:
        """Whether the routing table would admit a peer, provided that it is a responsive server.

        False for a while after the peer was rejected. Otherwise two peers that have no room for
        each other would probe each other endlessly.
        """
        table = self.local.table
        return (
            peer_id != self.local.peer_id
            and self._rejected_until.get(peer_id, self._now) <= self._now
            and peer_id not in self.requests.probed
            and table.get(peer_id) is None
            and table.has_room(peer_id)
        )

    def is_holder(self, peer_id: str) -> bool:
        """Whether a peer is in the routing table and stores records."""
        contact = self.local.table.get(peer_id)
        return contact is not None and contact.holder

    def stats(self) -> dict[str, int | float | None]:
        """Statistics for display."""
        local = self.local
        return {
            "peers": len(local.table),
            "buckets": local.table.buckets,
            "ip_groups": local.table.groups,
            "holders": sum(contact.holder for contact in local.table),
            "records": len(local.store),
            "record_keys": len(local.store.keys()),
            "record_bytes": local.store.size_bytes,
            "records_kept": self._upkeep.kept_count,
            "records_refused": local.records_refused,
            "provider_keys": len(local.providers),
            "operations": len(self._running),
            "requests": len(self.requests),
            "round_trip_s": local.round_trips.smoothed_s,
        }

    # Operations

    def _operate(self, event: ev.Operation, now: float) -> None:
        local = self.local
        callback: _Callback = partial(self._done, event.op_id)
        search: Search
        match event:
            case ev.FindNode(_, peer_id, timeout_s):
                search = NodeSearch(local, peer_id_bytes(peer_id), now, timeout_s, peer_id=peer_id)
            case ev.Get(_, key, timeout_s, quorum):
                search = RecordSearch(local, key, now, timeout_s, quorum=quorum)
                if holders := local.extra.peers():
                    direct = DirectRead(local, holders, key, now, timeout_s)
                    direct.is_urgent = True
                    callback = self._beside(direct, partial(self._read, search, callback), now)
                if self._join_read(self._gets.get((key, quorum)), callback):
                    return
                self._gets[key, quorum] = search
            case ev.FindProviders(_, key, timeout_s):
                search = ProviderSearch(local, key, now, timeout_s)
            case ev.Put(_, record, timeout_s):
                return self._write(record, timeout_s, callback, now)
            case ev.Provide(_, key, timeout_s):
                self._upkeep.provide(key, now)
                search = ProviderWrite(local, key, now, timeout_s)
        search.is_urgent = not isinstance(event, ev.Provide)
        self._start(search, callback, now)

    def _read(self, lookup: Search, then: _Callback, result: ev.Result, now: float) -> None:
        """Delivers the result of a read, and ends its lookup if nobody else waits for that."""
        if len(self._queued.get(lookup, ())) == 1:
            self._deliver(lookup, self._queued.pop(lookup), result, now)
        elif len(self._running.get(lookup, ())) == 1:
            lookup.until = now
        then(result, now)

    def _write(self, record: OpenRecord, timeout_s: float, then: _Callback, now: float) -> None:
        """Stores one of our records on the closest holders, and on the extra ones."""
        local = self.local
        record = local.extra.marked(record)
        if holders := local.extra.peers():
            direct = DirectWrite(local, holders, record, now, timeout_s)
            if not local.extra.shared([record]):
                self._start(direct, then, now)
                return
            then = self._beside(direct, then, now)
        self._start(RecordWrite(local, [record], now, timeout_s), then, now)

    def _beside(self, direct: Direct, then: _Callback, now: float) -> _Callback:
        """Starts `direct`, and returns the callback for its lookup. `then` gets both results."""
        self._start(direct, partial(direct.join, then, False), now)
        return partial(direct.join, then, True)

    def _join_read(self, search: RecordSearch | None, callback: _Callback) -> bool:
        """Shares a concurrent read of the same key, if possible; returns whether it did."""
        for waiting in (self._running, self._queued):
            # Join only before the first reply: later, the result could predate a recent put.
            if search in waiting and search.answers == 0 and search.result is None:
                waiting[search].append(callback)
                return True
        return False

    def _start(self, search: Search, callback: _Callback, now: float) -> None:
        """Queues an operation; it starts when fewer than _RUNNING_MAX are running."""
        if len(self._queued) < _QUEUED_MAX:
            self._queued[search] = [callback]
        else:
            self._deliver(search, [callback], ev.Failed("too many lookups at once"), now)

    def _start_queued(self, now: float) -> None:
        # A loop, since many operations may end as soon as they begin.
        while self._queued and len(self._running) < _RUNNING_MAX:
            search = next((each for each in self._queued if each.is_urgent), None)
            if search is None and len(self._running) >= _RUNNING_MAX - _RESERVED:
                return
            search = search or next(iter(self._queued))
            self._running[search] = self._queued.pop(search)
            self._advance(search, search.start(now), now)
            self.local.table.touch(search.lookup.target, now)

    def _advance(self, search: Search, asks: list[Ask], now: float) -> None:
        for ask in asks:
            self._send(ask.peer, ask.message, search if ask.tracked else None, now)
        if search.result is not None:
            callbacks, self._running[search] = self._running[search], []
            self._deliver(search, callbacks, search.result, now)
        if search.over:
            del self._running[search]

    def _deliver(
        self, search: Search, callbacks: list[_Callback], result: ev.Result, now: float
    ) -> None:
        if isinstance(search, RecordSearch):
            name = (search.key, search.quorum)
            if self._gets.get(name) is search:
                del self._gets[name]
        for callback in callbacks:
            callback(result, now)

    def _done(self, op_id: int, result: ev.Result, now: float) -> None:
        self._effects.append(ev.OperationDone(op_id, result))

    def _on_published(self, record: OpenRecord, op_id: int, result: ev.Result, now: float) -> None:
        assert isinstance(result, ev.Stored | ev.Failed)
        if result.refused > (result.holders if isinstance(result, ev.Stored) else 0):
            self._effects.append(ev.Outdated(record))
            self._upkeep.refused(record.key, now)
        elif isinstance(result, ev.Failed):
            self._upkeep.keep_failed(record.key, now)
        else:
            self._upkeep.accepted(record.key)
            if self.local.extra.shared([self.local.extra.marked(record)]):
                self._upkeep.placed(record.key, now)
        if op_id:
            self._done(op_id, result, now)

    def _read_back(self, record: OpenRecord, now: float) -> None:
        """Checks that enough holders return a record that we put, and puts it again otherwise."""
        search = RecordSearch(self.local, record.key, now, _UPKEEP_TIMEOUT_S, quorum=REPLICAS)

        def read(result: ev.Result, now: float) -> None:
            if not isinstance(result, ev.Records) or result.answers == 0:
                return  # no other holders, for instance in a swarm of one
            if search.holders_of(record) >= min(QUORUM, result.answers):
                self._upkeep.read_back(record.key)
            elif self._upkeep.misplaced(record.key):
                again = RecordWrite(self.local, [record], now, _UPKEEP_TIMEOUT_S)
                self._start(again, partial(self._on_published, record, 0), now)

        self._start(search, read, now)

    def _on_republished(self, result: ev.Result, now: float) -> None:
        self._republishing -= 1

    def _refresh_buckets(self, result: ev.Result, now: float) -> None:
        """After a self-lookup, refreshes the k-buckets that no lookup has touched recently."""
        own = peer_position(self.local.peer_id)
        for bits in self.local.table.stale(now - REFRESH_S / 2):
            if bits <= REFRESH_BITS_MAX:
                key = self._upkeep.key_in_bucket(own, bits)
                self._start(NodeSearch(self.local, key, now, _UPKEEP_TIMEOUT_S), _ignore, now)

    # Outgoing requests

    def _send(
        self,
        peer: PeerInfo,
        message: Message,
        search: Search | None,
        now: float,
        probe: Probe = None,
    ) -> None:
        request = self.requests.open(peer, message.kind, search, now, probe)
        self._effects.append(ev.SendRequest(request.rpc_id, peer, message, request.timeout_s))

    def _on_reply(self, event: ev.ReplyArrived, now: float) -> None:
        request = self.requests.get(event.rpc_id)
        if request is None:
            return  # the request has already timed out
        peer_id, search = request.peer.peer_id, request.operation
        asks: list[Ask] = []
        try:
            if search is not None and not search.over:
                asks = search.answered(peer_id, event, now)
            elif event.message is not None and event.message.kind is not request.kind:
                raise MalformedError("a DHT reply has a different type than its request")
        except MalformedError:
            self._failed(request, now)
            return
        self.requests.close(request)
        is_busy = len(self.requests) > REPLICAS
        self.local.round_trips.sample(peer_id, now - request.sent_at, is_busy=is_busy)
        self.local.alive(peer_id)
        # ADD_PROVIDER has no answer, so it proves nothing.
        if event.message is not None:
            known = self.local.table.get(peer_id)
            # Addresses that other peers report may be false; keep only one that worked.
            proved = tuple(addr for addr in request.peer.addrs if addr == event.addr)
            addrs = known.addrs if known and known.addrs else event.addrs or proved
            self._seen(self._contact(peer_id, addrs, event.holder, event.addr, now), now)
            if request.probe == "admission" and self.local.table.get(peer_id) is None:
                keep_latest(self._rejected_until, peer_id, now + _REJECTED_S, _REJECTED_MAX)
        if search is not None and search in self._running:
            self._advance(search, asks, now)

    def _failed(self, request: Request, now: float) -> None:
        self.requests.close(request)
        self._on_no_reply(request, now)
        search = request.operation
        if search is not None and not search.over:
            self._advance(search, search.failed(request.peer.peer_id, now), now)

    def _on_no_reply(self, request: Request, now: float) -> None:
        """Removes a peer that did not reply, unless it may only have been busy."""
        peer_id = request.peer.peer_id
        contact = self.local.table.get(peer_id)
        if contact is not None and contact.seen_at > request.sent_at:
            return  # it has answered another request since
        if contact is not None and request.probe != "last chance":
            refused = now - request.sent_at < TIMEOUT_S_MIN / 2
            if not refused and contact.seen_at > now - _FRESH_S:
                if not self.requests.is_last(peer_id):
                    self._probe(contact.info, now, "last chance")
                return
        if request.probe == "admission":
            keep_latest(self._rejected_until, peer_id, now + _PROBE_RETRY_S, _REJECTED_MAX)
        self.local.silent(request.peer, now)

    # Admission to the routing table

    def _peer_seen(self, event: ev.PeerSeen, now: float) -> None:
        """Handles a peer's announcement. A server is admitted once it has answered a lookup."""
        peer_id = event.peer_id
        self.local.alive(peer_id)
        if not event.server:
            self.local.table.remove(peer_id)
        elif self.local.table.get(peer_id) is not None:
            contact = self._contact(peer_id, event.addrs, event.holder, event.addr, now)
            self._seen(contact, now)
        elif self.wants(peer_id) and len(self.requests.probed) < _PROBES_MAX:
            self._probe(PeerInfo(peer_id, event.addrs), now, "admission")

    def _probe(self, peer: PeerInfo, now: float, probe: Probe = None) -> None:
        # kad-dht has deprecated PING, and a lookup is what the peer must be able to answer.
        message = Message(Kind.FIND_NODE, peer_id_bytes(self.local.peer_id))
        self._send(peer, message, None, now, probe)

    def _contact(
        self, peer_id: str, addrs: tuple[str, ...], holder: bool, addr: str, now: float
    ) -> Contact:
        # The IP group comes from the observed address, never from claimed ones.
        known = self.local.table.get(peer_id)
        unknown = known.group if known is not None else UNKNOWN_GROUP
        group = ip_group(peer_id, addr) if addr else unknown
        return Contact(peer_id, addrs, holder, now, group)

    def _seen(self, contact: Contact, now: float) -> None:
        table = self.local.table
        first, known = not len(table), table.get(contact.peer_id)
        least_recent = table.seen(contact)
        if first and len(table):
            self._upkeep.joined(now)
        if known is None and contact.holder and table.get(contact.peer_id) is not None:
            self._handover.newcomer(contact, now)
        if least_recent is not None and least_recent.seen_at < now - _FRESH_S:
            asked = (r.peer.peer_id for r in self.requests.under_way() if r.operation is None)
            if least_recent.peer_id not in asked:
                self._probe(least_recent.info, now)

    # Incoming requests

    def _on_request(self, event: ev.RequestArrived, now: float) -> None:
        message, peer_id = event.message, event.peer_id
        self.local.alive(peer_id)
        for peer in message.closer[:1]:
            if peer.peer_id == peer_id:
                self.local.table.moved(peer_id, peer.addrs)
        try:
            reply = self.local.answer(peer_id, message, now, event.wall_ms, event.addr)
        except MalformedError as error:
            self._effects.append(ev.SendReply(event.request_id, error))
            return
        self._effects.append(ev.SendReply(event.request_id, reply))
        if message.kind is Kind.PUT_VALUE and reply is not None and reply.value is not None:
            held = self.local.store.get(message.key, now)
            if held:
                self._upkeep.held(message.key, min(record.ttl_s for record in held), now)

    # Persistence

    def held(self, now: float) -> StoreSnapshot:
        """A copy of the data stored for other peers, to be written to disk."""
        local = self.local
        return StoreSnapshot(
            local.store.held(now), local.store.marks(now), local.providers.held(now)
        )

    def restore(self, held: StoreSnapshot, now: float) -> None:
        """Restores the data that an earlier run stored, and schedules its republication."""
        local = self.local
        for mark in held.marks:
            local.store.remember(mark, now)
        for record, source in held.records:
            if local.store.put(local.extra.marked(record), now, source):
                self._upkeep.held(record.key, record.expires_in_s, now)
        for hint in held.hints:
            local.providers.add(hint.key, hint.provider, now, hint.source, age_s=hint.age_s)
        if local.store or local.providers:
            self._upkeep.holding(now)

    # Timers

    def _tick(self, now: float) -> None:
        for request in self.requests.under_way():
            search = request.operation
            if request.slow_at is not None and request.slow_at <= now:
                request.slow_at = None
                if search is not None and not search.over:
                    self._advance(search, search.slow(request.peer.peer_id, now), now)
            if request.given_up_at <= now:
                self._failed(request, now)
            elif request.overdue_at is not None and request.overdue_at <= now:
                self.requests.overdue(request)
                if search is not None and not search.over:
                    self._advance(search, search.overdue(request.peer.peer_id, now), now)
        for search in [search for search in self._queued if search.until <= now]:
            failed = ev.Failed("not started in time: too many lookups")
            self._deliver(search, self._queued.pop(search), failed, now)
        for search in list(self._running):
            if search.until <= now and not search.over:
                self._advance(search, search.expired(now), now)
        self._do_upkeep(now)

    def _do_upkeep(self, now: float) -> None:
        local, upkeep = self.local, self._upkeep
        if upkeep.expire_due(now):
            local.store.expire(now)
            local.providers.expire(now)
        for key in upkeep.renewals_due(now):
            self._effects.append(ev.Renew(key))
        for key in upkeep.announcements_due(now):
            self._start(ProviderWrite(local, key, now, _UPKEEP_TIMEOUT_S), _ignore, now)
        for key in upkeep.republish_due(now, self._republishing):
            records = local.extra.shared(local.store.get(key, now))
            if records:
                self._republishing += 1
                upkeep.held(key, min(record.ttl_s for record in records), now)
                republish = RecordWrite(local, records, now, _UPKEEP_TIMEOUT_S)
                self._start(republish, self._on_republished, now)
        for record in upkeep.read_backs_due(now):
            self._read_back(record, now)
        for peer, message in self._handover.due(now):
            self._send(peer, message, None, now)
        if upkeep.refresh_due(now, len(local.table)):
            search = NodeSearch(local, peer_id_bytes(local.peer_id), now, _UPKEEP_TIMEOUT_S)
            self._start(search, self._refresh_buckets, now)


def _ignore(result: ev.Result, now: float) -> None:
    """The callback of operations that nobody waits for."""
