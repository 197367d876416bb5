"""Reads and writes at the extra holders (`extra_holders`), without a lookup. Sans-I/O.

Each runs beside the ordinary operation on the same key, and the two results are combined. Records
that only the extra holders store need no ordinary operation.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence

from p2pnet.dht.dht_events import Failed, Records, ReplyArrived, Result, Stored
from p2pnet.dht.operations import Ask, Search
from p2pnet.dht.request_handler import LocalState
from p2pnet.dht.wire import Kind, Message
from p2pnet.errors import MalformedError
from p2pnet.net.network import PeerInfo
from p2pnet.records.record import OpenRecord, merge, serialise_set


class Direct(Search):
    """Sends one request to each holder. Once one has replied, overdue ones are not awaited."""

    def __init__(
        self, local: LocalState, holders: Sequence[PeerInfo], key: bytes, now: float,
        timeout_s: float,
    ) -> None:  # fmt: skip
        super().__init__(local, key, now, timeout_s)
        self._others = [peer for peer in holders if peer.peer_id != local.peer_id]
        self._is_holder = len(self._others) < len(holders)
        self._is_late: dict[str, bool] = {}  # by holder that has not replied
        self._results: dict[bool, Result] = {}

    def join(
        self, then: Callable[[Result, float], None], is_lookup: bool, result: Result, now: float
    ) -> None:
        """Takes the result of this operation or of its lookup; calls `then` once it has both."""
        if self.suffices and is_lookup:
            return
        self._results[is_lookup] = result
        if len(self._results) == 2:
            then(self._combine(self._results[True]), now)
        elif self.suffices:
            then(result, now)

    @property
    def suffices(self) -> bool:
        """Whether it has a result to which the lookup could add nothing."""
        found = self.result.records if isinstance(self.result, Records) else ()
        return len(self.local.extra.shared(found)) < len(found)

    @abstractmethod
    def _combine(self, of_lookup: Result) -> Result:
        """The result of both operations."""

    def start(self, now: float) -> list[Ask]:
        self._is_late = {peer.peer_id: peer.peer_id in self.local.stalled for peer in self._others}
        self._advance(now)
        return [Ask(peer, self._question) for peer in self._others]

    def answered(self, peer_id: str, event: ReplyArrived, now: float) -> list[Ask]:
        if event.message is None or event.message.kind is not self.kind:
            raise MalformedError("a DHT reply has a different type than its request")
        self._collect(peer_id, event.message, event, now)
        self.answers += 1
        return self.failed(peer_id, now)

    def failed(self, peer_id: str, now: float) -> list[Ask]:
        self._is_late.pop(peer_id, None)
        return self._advance(now)

    def slow(self, peer_id: str, now: float) -> list[Ask]:
        return []

    def overdue(self, peer_id: str, now: float) -> list[Ask]:
        self._is_late[peer_id] = True
        return self._advance(now)

    def _advance(self, now: float) -> list[Ask]:
        is_done = not self._is_late or (self.answers and all(self._is_late.values()))
        return self._converged(now) if is_done else []


class DirectRead(Direct):
    """Reads the records under a key."""

    kind = Kind.GET_VALUE
    _records: Sequence[OpenRecord] = ()

    def _combine(self, of_lookup: Result) -> Result:
        if not isinstance(self.result, Records):
            return of_lookup
        if not isinstance(of_lookup, Records):
            return self.result
        records = merge([*self.result.records, *of_lookup.records])
        return Records(tuple(records), max(self.answers, of_lookup.answers))

    def _collect(self, peer_id: str, message: Message, event: ReplyArrived, now: float) -> None:
        found = self.local.store.sift(self.local.open(self.key, message.value, event.wall_ms), now)
        aged = self._aged(found, now)
        self._records = merge([*self._records, *(r for r in aged if r.expires_in_s > 0)])

    def _converged(self, now: float) -> list[Ask]:
        own = self.local.store.get(self.key, now) if self._is_holder else ()
        found = Records(tuple(merge([*self._records, *own])), self.answers)
        self._end(found if self.answers or own else Failed("no peer answered"))
        return []


class DirectWrite(Direct):
    """Stores one of our records."""

    kind = Kind.PUT_VALUE

    def __init__(
        self, local: LocalState, holders: Sequence[PeerInfo], record: OpenRecord, now: float,
        timeout_s: float,
    ) -> None:  # fmt: skip
        super().__init__(local, holders, record.key, now, timeout_s)
        self._record = record
        self._question = Message(self.kind, record.key, serialise_set([record]))
        self._stored = self._refused = 0
        if self._is_holder:
            self._count(stored=local.store.put(record, now))

    def _combine(self, of_lookup: Result) -> Result:
        if not isinstance(self.result, Stored):
            return of_lookup
        near = of_lookup.holders if isinstance(of_lookup, Stored) else 0
        return Stored(max(self._stored, near), self._refused)  # strangers' refusals mean nothing

    def _collect(self, peer_id: str, message: Message, event: ReplyArrived, now: float) -> None:
        # The body suffices: `ExtraHolders.complete` may return it in another author's record.
        self._count(stored=self._record.body in (message.value or b""))

    def _count(self, *, stored: bool) -> None:
        self._stored += stored
        self._refused += not stored

    def _converged(self, now: float) -> list[Ask]:
        failed = Failed("no peer stored it", self._refused)
        self._end(Stored(self._stored, self._refused) if self._stored else failed)
        return []
