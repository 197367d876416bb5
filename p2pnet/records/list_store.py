"""The lists of services that this node has seen. Governors' signatures do not expire. Pure.

The records that carry lists in the DHT expire when all who renew them are away; the lists do not.
Of a service the newest list counts. But whom an authority has revoked stays revoked: an older list
is kept while it names somebody whom newer ones lack, as after the authority has lost its own.

Of a charter every list is known for good, each by its digest; and lists that contradict the newest,
so that everybody sees it. Its proposals are here, too, until they lapse
(`p2pnet.records.proposals`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache

from p2pnet.base.fair_table import FairTable
from p2pnet.base.keys import parse_canonical, peer_id_of
from p2pnet.errors import RemoteError
from p2pnet.records import proposals
from p2pnet.records.keyspace import service_key
from p2pnet.records.record import PAYLOAD_BYTES_MAX as RECORD_BYTES_MAX
from p2pnet.records.record import SERVICE, OpenRecord
from p2pnet.records.service import (
    PAYLOAD_BYTES_MAX,
    REVOKED,
    Newest,
    Service,
    id_in,
    missing,
    parse_signed,
)
from p2pnet.v1 import common_pb2, records_pb2

OURS_MAX = 256  # services that this node has asked for
OTHERS_MAX = 1024  # that it has only stored for others
REVOCATIONS_MAX = 8  # lists of one authority that lack each other's entries
CLASHES_MAX = 2  # lists of a charter that contradict its newest


def merge(place: str, lists: Iterable[Service]) -> tuple[Service, ...]:
    """Those lists with one id that count, newest first; of twins the first one given."""
    ranked = sorted(lists, key=lambda it: -proposals.places(it).get(place, 0))
    newest, *older = ranked
    if missing(newest):
        return tuple(proposals.latest(ranked))
    if newest.charter is not None:
        at_least = newest.version
        clashing = [it for it in older if it.version >= at_least or it.before_id == place]
        return (newest, *clashing[:CLASHES_MAX])
    kept = [newest]
    if newest.name == REVOKED:
        for each in older:
            if len(kept) < REVOCATIONS_MAX and not {*each.owners} <= _owners(kept):
                kept.append(each)
    return tuple(kept)


def _owners(lists: Iterable[Service]) -> set[bytes]:
    return {owner for each in lists for owner in each.owners}


@lru_cache(maxsize=64)  # it is asked with each message of a closed swarm
def _peer_ids(keys: tuple[tuple[bytes, ...], ...]) -> frozenset[str]:
    return frozenset(peer_id_of(key) for each in keys for key in each)


class Lists:
    """What is known of each service."""

    def __init__(self) -> None:
        self._ours: dict[str, tuple[Service, ...]] = {}
        self._others: FairTable[str, tuple[Service, ...]] = FairTable(OTHERS_MAX)
        self._by_key: dict[bytes, str] = {}
        self.changed: dict[str, None] = {}  # services that are not on disk as they are here

    def services(self) -> list[str]:
        """The ids of all known services."""
        return list(self._by_key.values())

    def of(self, service_id: str) -> tuple[Service, ...]:
        """A service's lists that count, newest first."""
        return self._ours.get(service_id) or self._others.get(service_id) or ()

    def under(self, key: bytes) -> tuple[Service, ...]:
        """The same, by the service's key in the DHT."""
        return self.of(self._by_key.get(key, ""))

    def newest(self, service_id: str) -> Newest:
        """What is known of a service, as it looks to who follows it from its beginning."""
        newest, looked = Newest(service_id), ""
        while looked != newest.found_by:
            looked = newest.found_by
            for known in self.of(looked):
                newest.take(known)
        return newest

    def copy_of(self, known: Service) -> Service:
        """The same list or proposal, with all signatures that are known."""
        for place in (
            *proposals.places(known),
            proposals.version_id(known.payload),
        ):
            for it in self.of(place):
                if it.payload == known.payload:
                    return it
        return known

    def is_past(self, place: str) -> bool:
        """Whether it is the id of a single list of a charter, which never changes."""
        return any(proposals.version_id(it.payload) == place for it in self.of(place))

    def history(self, last: Service) -> list[Service]:
        """A charter's lists up to this one, the latest first, as far as they are known."""
        lists = [last]
        while lists[-1].charter is not None and lists[-1].charter.previous:
            found = self.of(proposals.id_of(lists[-1].charter.previous))
            if not found:
                break
            lists.append(found[0])
        return lists

    def owners(self, service_id: str) -> frozenset[str]:
        """The peer ids of all owners whom these lists name. Any thread may call it."""
        return _peer_ids(tuple(it.owners for it in self.of(service_id)))

    def add_found(self, records: Iterable[OpenRecord], source: str = "") -> None:
        """Adds the lists in checked records; `source`: see `add`."""
        for record in records:
            if isinstance(record.content, records_pb2.SignedService):
                self.add(record.content, source)

    def add_stale(self, signed: common_pb2.Signed, source: str) -> None:
        """Adds the list in an unverified record of any age, if it contains a valid one."""
        with suppress(RemoteError):
            record = parse_canonical(records_pb2.Record, signed.payload, RECORD_BYTES_MAX)
            if record.kind == SERVICE:
                self.add(proposals.open_any(parse_signed(record.body)).signed, source)

    def add(self, signed: records_pb2.SignedService, source: str = "") -> bool:
        """Adds a list; returns whether it says anything new.

        `source`: whom it is charged to, as in `FairTable`; "": this node has asked for the service,
        and never forgets it. Raises ForgedError, MalformedError as `open_service`.
        """
        said = parse_canonical(records_pb2.ServiceManifest, signed.payload, PAYLOAD_BYTES_MAX)
        there = (it for it in self.of(id_in(said)) if it.payload == signed.payload)
        known = next(there, None) or proposals.open_any(signed)
        if missing(known):
            known = self._joined(known)
        if known.charter is not None and not missing(known):
            self._keep(proposals.board_of(known), lambda it: it.payload != signed.payload)
        new = [self.add_at(place, known, source) for place in proposals.places(known)]
        return any(new)

    def add_at(self, place: str, known: Service, source: str = "") -> bool:
        """As `add`, under one of the ids that a list has."""
        before = merged = self.of(place)
        others = [it for it in before if it.payload != known.payload]
        if len(others) == len(before) or (missing(known) and known not in before):
            merged = merge(place, [*others, known])
        if place in self._ours or (not source and len(self._ours) < OURS_MAX):
            self._others.pop(place)
            self._ours[place] = merged
        elif merged != before:
            gone = self._others.put(place, merged, source)
            if gone is not None:
                self._by_key.pop(service_key(gone), None)
                self.changed[gone] = None
                if gone == place:
                    return False
        self._by_key[service_key(place)] = place
        if merged != before:
            self.changed[place] = None
        return merged != before

    def _joined(self, proposal: Service) -> Service:
        """A proposal with all signatures that are known, perhaps enough."""
        for it in self.of(proposals.board_of(proposal)):
            if it.payload == proposal.payload:
                proposal = proposals.open_any(proposals.joined(it.signed, proposal.signed))
        return proposal

    def forget_lapsed(self, now_ms: int) -> None:
        """Forgets the proposals that were not decided in time."""
        for place in self.services():
            self._keep(place, lambda it: not proposals.has_lapsed(it, now_ms))

    def _keep(self, place: str, counts: Callable[[Service], bool]) -> None:
        """Forgets the others with that id."""
        before = self.of(place)
        if len(kept := tuple(it for it in before if counts(it))) == len(before):
            return
        self.changed[place] = None
        if not kept:
            self._ours.pop(place, None)
            self._others.pop(place)
            del self._by_key[service_key(place)]
        elif place in self._ours:
            self._ours[place] = kept
        else:
            self._others.put(place, kept, "")  # charged to its source, as before
