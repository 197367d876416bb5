"""Stores the signed service lists that this node has seen. Sans-I/O.

The DHT records that carry a list expire when everyone who renews them is offline, but governors'
signatures do not expire, so every peer keeps the lists. For a service, the newest list is in force.
Revocations are permanent, however: an older revocation list is kept while it names a peer that the
newer ones lack, for example after the authority has lost its copy.

For a charter, every list is kept under its digest, as are lists that conflict with the newest, so
that everyone can see the conflict. Proposals are kept until they lapse
(`p2pnet.records.proposals`).

A community's member keeps only the community's lists, and those that it has looked up itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache

from p2pnet.base.fair_table import FairTable
from p2pnet.base.keys import parse_canonical, peer_id_of
from p2pnet.errors import RemoteError
from p2pnet.records import proposals
from p2pnet.records.credentials import revocations_id
from p2pnet.records.keyspace import service_key
from p2pnet.records.record import RECORD_PAYLOAD_BYTES_MAX as RECORD_BYTES_MAX
from p2pnet.records.record import SERVICE, OpenRecord
from p2pnet.records.service import (
    LIST_BODY_BYTES_MAX,
    REVOKED,
    Service,
    ServiceTracker,
    id_in,
    missing_signatures,
    parse_signed,
)
from p2pnet.v1 import common_pb2, records_pb2

OURS_MAX = 256  # services that this node has looked up
OTHERS_MAX = 1024  # services that it only stores for other peers
REVOCATIONS_MAX = 8  # lists of one authority that each have entries the others lack
CLASHES_MAX = 2  # lists of a charter that conflict with its newest


def merge(list_id: str, lists: Iterable[Service]) -> tuple[Service, ...]:
    """Selects the lists to keep under one id, newest first. Among equal ranks, input order wins."""
    ranked = sorted(lists, key=lambda known: -proposals.ranks_by_id(known).get(list_id, 0))
    newest, *older = ranked
    if missing_signatures(newest):
        return tuple(proposals.newest_per_governor(ranked))
    if newest.charter is not None:
        at_least = newest.version
        clashing = [
            known for known in older if known.version >= at_least or known.before_id == list_id
        ]
        return (newest, *clashing[:CLASHES_MAX])
    kept = [newest]
    if newest.name == REVOKED:
        for each in older:
            if len(kept) < REVOCATIONS_MAX and not {*each.owners} <= _owners(kept):
                kept.append(each)
    return tuple(kept)


def _owners(lists: Iterable[Service]) -> set[bytes]:
    return {owner for each in lists for owner in each.owners}


@lru_cache(maxsize=64)  # called for each message in a closed swarm
def _peer_ids(keys: tuple[tuple[bytes, ...], ...]) -> frozenset[str]:
    return frozenset(peer_id_of(key) for each in keys for key in each)


class ListStore:
    """The known lists by id, in bounded tables.

    `community_id` returns the id of the community that this node has joined, or "".
    """

    def __init__(self, community_id: Callable[[], str] = str) -> None:
        self._community_id = community_id
        self._ours: dict[str, tuple[Service, ...]] = {}
        self._others: FairTable[str, tuple[Service, ...]] = FairTable(OTHERS_MAX)
        self._by_key: dict[bytes, str] = {}
        self.changed: dict[str, None] = {}  # ids with changes that are not saved yet

    def services(self) -> list[str]:
        """The ids of all known services."""
        return list(self._by_key.values())

    def of(self, service_id: str) -> tuple[Service, ...]:
        """The lists kept under an id, newest first."""
        return self._ours.get(service_id) or self._others.get(service_id) or ()

    def under(self, key: bytes) -> tuple[Service, ...]:
        """Like `of`, by DHT key."""
        return self.of(self._by_key.get(key, ""))

    def newest(self, service_id: str) -> ServiceTracker:
        """A service's current state, found by following its changes of governors from the start."""
        newest, looked = ServiceTracker(service_id), ""
        while looked != newest.found_by:
            looked = newest.found_by
            for known in self.of(looked):
                newest.take(known)
        return newest

    def copy_of(self, known: Service) -> Service:
        """The stored copy of a list or proposal, which has all known signatures."""
        for list_id in (*proposals.ranks_by_id(known), proposals.version_id(known.payload)):
            for stored in self.of(list_id):
                if stored.payload == known.payload:
                    return stored
        return known

    def is_past(self, list_id: str) -> bool:
        """Whether the id is the content address of one list of a charter, which never changes."""
        return any(proposals.version_id(known.payload) == list_id for known in self.of(list_id))

    def history(self, last: Service) -> list[Service]:
        """The known part of a charter's hash chain that ends in `last`, newest first."""
        lists = [last]
        while lists[-1].charter is not None and lists[-1].charter.previous:
            found = self.of(proposals.id_of(lists[-1].charter.previous))
            if not found:
                break
            lists.append(found[0])
        return lists

    def owners(self, service_id: str) -> frozenset[str]:
        """The peer ids of the owners in all lists under an id. Thread-safe."""
        return _peer_ids(tuple(known.owners for known in self.of(service_id)))

    def is_of_community(self, known: Service) -> bool:
        """Whether a list is the community's: its charter, a proposal or a governor's revocations.

        Only the chain of signatures from the community's id counts, since any list can name it.
        """
        if not (community_id := self._community_id()):
            return False
        newest = self.newest(community_id)
        governors = () if newest.service is None else newest.service.governors
        if known.charter is None:
            return any(known.service_id == revocations_id(peer_id_of(key)) for key in governors)
        if missing_signatures(known):
            is_signed = any(key in governors for key in known.signers)
            return is_signed and newest.found_by == (known.before_id or known.service_id)
        return known.service_id in newest.lineage or known.before_id in newest.lineage

    def is_spam(self, known: Service) -> bool:
        """Whether it is a proposal on the community's board that no governor has signed."""
        community_id = self._community_id()
        if not community_id or known.charter is None or not missing_signatures(known):
            return False
        is_unsigned = not any(key in known.charter.before.keys for key in known.signers)
        return is_unsigned and known.before_id in self.newest(community_id).lineage

    def add_found(self, records: Iterable[OpenRecord], source: str = "") -> None:
        """Adds the lists in verified records. For `source`, see `add`."""
        for record in records:
            if isinstance(record.content, records_pb2.SignedService):
                self.add(record.content, source)

    def add_stale(self, signed: common_pb2.Signed, source: str) -> None:
        """Adds the list in an unverified record of any age, if it contains a valid one."""
        with suppress(RemoteError):
            record = parse_canonical(records_pb2.Record, signed.payload, RECORD_BYTES_MAX)
            if record.kind == SERVICE:
                self.add(proposals.open_list_or_proposal(parse_signed(record.body)).signed, source)

    def add(self, signed: records_pb2.SignedService, source: str = "") -> bool:
        """Verifies and adds a list; returns whether the store changed.

        The list is charged to `source`, as in `FairTable`. "" means that this node looked the
        service up itself, and never evicts it. Raises like `open_service`.
        """
        manifest = parse_canonical(records_pb2.ServiceManifest, signed.payload, LIST_BODY_BYTES_MAX)
        copies = (stored for stored in self.of(id_in(manifest)) if stored.payload == signed.payload)
        known = next(copies, None) or proposals.open_list_or_proposal(signed)
        if self.is_of_community(known):
            source = ""
        elif self._community_id() and (source or self.is_spam(known)):
            return False
        if missing_signatures(known):
            known = self._joined(known)
        if known.charter is not None and not missing_signatures(known):
            self._keep(proposals.board_of(known), lambda stored: stored.payload != signed.payload)
        new = [self.add_at(list_id, known, source) for list_id in proposals.ranks_by_id(known)]
        return any(new)

    def add_at(self, list_id: str, known: Service, source: str = "") -> bool:
        """Like `add`, for a verified list and one of its ids."""
        before = merged = self.of(list_id)
        others = [stored for stored in before if stored.payload != known.payload]
        if len(others) == len(before) or (missing_signatures(known) and known not in before):
            merged = merge(list_id, [*others, known])
        if list_id in self._ours or (not source and len(self._ours) < OURS_MAX):
            self._others.pop(list_id)
            self._ours[list_id] = merged
        elif merged != before:
            gone = self._others.put(list_id, merged, source)
            if gone is not None:
                self._by_key.pop(service_key(gone), None)
                self.changed[gone] = None
                if gone == list_id:
                    return False
        self._by_key[service_key(list_id)] = list_id
        if merged != before:
            self.changed[list_id] = None
        return merged != before

    def _joined(self, proposal: Service) -> Service:
        """Merges a proposal with the stored copy's signatures, which may complete it."""
        for stored in self.of(proposals.board_of(proposal)):
            if stored.payload == proposal.payload:
                merged = proposals.merge_signatures(stored.signed, proposal.signed)
                proposal = proposals.open_list_or_proposal(merged)
        return proposal

    def forget_lapsed(self, now_ms: int) -> None:
        """Removes the proposals that expired before they were decided."""
        for list_id in self.services():
            self._keep(list_id, lambda known: not proposals.has_lapsed(known, now_ms))

    def _keep(self, list_id: str, counts: Callable[[Service], bool]) -> None:
        """Keeps only the lists under an id that satisfy `counts`."""
        before = self.of(list_id)
        if len(kept := tuple(known for known in before if counts(known))) == len(before):
            return
        self.changed[list_id] = None
        if not kept:
            self._ours.pop(list_id, None)
            self._others.pop(list_id)
            del self._by_key[service_key(list_id)]
        elif list_id in self._ours:
            self._ours[list_id] = kept
        else:
            self._others.put(list_id, kept, "")  # stays charged to its first source
