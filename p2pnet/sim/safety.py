"""Global safety properties of membership and the DHT.

The cores check their own invariants in `check()`; these span several nodes.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from functools import lru_cache

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.dht import dht_events as ev
from p2pnet.dht.lookup import QUORUM
from p2pnet.gossip.gossip_events import MemberChanged
from p2pnet.records.keyspace import name_key, peer_position, position
from p2pnet.records.manifest import network_id_of
from p2pnet.records.record import NETWORK, OpenRecord, make_record
from p2pnet.sim.swarm_builder import Peer
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.gossip_node import GossipNode
from p2pnet.v1 import common_pb2, records_pb2

# Ground truth for DHT records


@lru_cache(maxsize=4096)
def _manifest(seed: bytes, name: str) -> common_pb2.Signed:
    owner = KeyPair.from_seed(seed)
    manifest = records_pb2.Manifest(
        owner=owner.public_key, name=name, spec_digest=bytes(32), any_orchestrator=True
    )
    return owner.sign(keys.MANIFEST, manifest.SerializeToString(deterministic=True))


def network_record(
    author: Machine, name: str, *, term: int, sequence: int = 1, ttl_s: int = 60
) -> common_pb2.Signed:
    """Signs a DHT record for the network `name`, timestamped by the author's clock."""
    manifest = _manifest(author.key.seed, name)
    body = records_pb2.NetworkRecord(
        network_id=network_id_of(manifest),
        name=name,
        manifest=manifest,
        term=term,
        orchestrator=author.peer_id,
        vnodes=["fc1"],
        state_url="peers:",
    )
    return make_record(
        author.key,
        name_key(name),
        NETWORK,
        term=term,
        sequence=sequence,
        ttl_s=ttl_s,
        issued_at_ms=author.wall_ms,
        body=body.SerializeToString(deterministic=True),
    )


class Ledger:
    """Every DHT record ever signed, by key and author: the ground truth for checking reads."""

    def __init__(self) -> None:
        self._signed: dict[bytes, float] = {}  # signing time, by payload
        self._latest: dict[tuple[bytes, str], list[tuple[float, OpenRecord]]] = {}

    def signed(self, record: OpenRecord, now: float) -> None:
        """Adds a record that its author has signed."""
        self._signed[record.signed.payload] = now
        self._latest.setdefault((record.key, record.author), []).append((now, record))

    def latest(self, key: bytes, author: str, before: float) -> OpenRecord | None:
        """The newest record signed up to a certain time."""
        issued = self._latest.get((key, author), [])
        known = [record for at, record in issued if at <= before]
        return max(known, key=lambda record: record.rank, default=None)

    def issued(self, key: bytes) -> list[OpenRecord]:
        """All records signed under a key."""
        return [r for (of, _), each in self._latest.items() if of == key for _, r in each]

    def authors(self, key: bytes) -> list[str]:
        """All authors of records under a key."""
        return [author for of, author in self._latest if of == key]

    def signed_at(self, record: OpenRecord) -> float | None:
        """When a record was signed, or None if it is forged."""
        return self._signed.get(record.signed.payload)


# A record may be visible this much longer than its TTL, since clocks drift by up to 2 %.
_LIFE_FACTOR = 1.05
_LIFE_SLACK_S = 5.0


class SafetyViolation(AssertionError):
    """A safety property was violated."""


class MembershipSafety:
    """Checks that no node accepts a forged member record or regresses to an older one."""

    def __init__(self, peers: Sequence[Peer]) -> None:
        self._signed: dict[bytes, None] = {}
        self._order: dict[tuple[int, int, str], tuple[int, bool, int]] = {}
        for peer in peers:
            peer.gossip.watchers.append(self._changed)
            self.booted(peer)

    def booted(self, peer: Peer) -> None:
        """Registers the first member record of a new process."""
        self._signed[peer.gossip.own_record().signed.payload] = None

    def _changed(self, node: GossipNode, change: MemberChanged) -> None:
        member_record = change.member_record
        if change.peer_id == node.peer_id:
            self._signed[member_record.signed.payload] = None
            return
        if member_record.signed.payload not in self._signed:
            raise SafetyViolation(
                f"{node.machine} took incarnation {member_record.incarnation} of a peer that never "
                "signed it"
            )
        process = (node.machine.number, node.machine.boots, change.peer_id)
        if member_record.order < self._order.get(process, member_record.order):
            raise SafetyViolation(f"{node.machine} went back to an older member record")
        self._order[process] = member_record.order


class RecordSafety:
    """Checks that reads return no forged or long-expired record, and none older than a quorum's.

    A read merges the replies of QUORUM holders, so it must return a record once fewer than QUORUM
    of them lack it.
    """

    def __init__(self, world: World, peers: Sequence[Peer], ledger: Ledger) -> None:
        self._world = world
        self._peers = peers
        self._ledger = ledger
        self._ranks: dict[tuple[int, int, bytes, str], tuple[int, int, bytes]] = {}
        self.reads = 0
        self.binding = 0  # reads that were required to return a particular record

    def sweep(self) -> None:
        """Checks that no process has regressed to an older record of an author."""
        for peer in self._peers:
            machine, store = peer.machine, peer.dht.core.local.store
            if not machine.alive:
                continue
            held = store.keys()
            for key in held:
                for record in store.get(key, machine.now):
                    at = (machine.number, machine.boots, key, record.author)
                    if record.rank < self._ranks.get(at, record.rank):
                        raise SafetyViolation(f"{machine} went back to an older record")
                    self._ranks[at] = record.rank

    def before(self, key: bytes, reader: Peer) -> list[OpenRecord]:
        """The records that a read starting now must not miss.

        Excepted are those that the reader saw expire, as when its clock jumped while it was off.
        """
        marks = reader.dht.core.local.store.marks(reader.machine.now)
        ages_s = {(m.key, m.author, m.term, m.sequence): m.age_s for m in marks}
        held = (self._held_by_most(key, author) for author in self._ledger.authors(key))
        return [
            record
            for record in filter(None, held)
            if ages_s.get((key, record.author, record.term, record.sequence), 0.0) < record.ttl_s
        ]

    def after(
        self,
        key: bytes,
        due: Sequence[OpenRecord],
        result: ev.Records,
        *,
        whole: bool,
    ) -> None:
        """Checks a finished read. `whole` is True if no process changed state during it."""
        self.reads += 1
        for record in result.records:
            self._check_genuine(record)
        if not whole or result.answers < QUORUM:
            return
        found = {record.author: record for record in result.records}
        for wanted in due:
            if self._held_by_most(key, wanted.author) is None:
                continue  # it has expired meanwhile
            self.binding += 1
            seen = found.get(wanted.author)
            if seen is None or seen.rank < wanted.rank:
                raise SafetyViolation(
                    f"a read of {result.answers} holders missed a record that all but "
                    f"{QUORUM - 1} of them hold"
                )

    def _check_genuine(self, record: OpenRecord) -> None:
        signed_at = self._ledger.signed_at(record)
        if signed_at is None:
            raise SafetyViolation("a read returned a record that its author never signed")
        age_s = self._world.now - signed_at
        if age_s > record.ttl_s * _LIFE_FACTOR + _LIFE_SLACK_S:
            raise SafetyViolation(
                f"a read returned a record of {record.ttl_s} s after {age_s:.0f} s"
            )

    def _held_by_most(self, key: bytes, author: str) -> OpenRecord | None:
        """The newest record that fewer than QUORUM live machines lack (a newer one counts)."""
        running = [peer for peer in self._peers if peer.machine.alive]
        held = []
        for peer in running:
            records = peer.dht.core.local.store.get(key, peer.machine.now)
            held += [record for record in records if record.author == author]
        # In the sorted ranks, the one with only QUORUM - 1 below it.
        lacking = len(running) - len(held)
        if lacking >= QUORUM:
            return None
        in_order = sorted(held, key=lambda record: record.rank)
        return in_order[QUORUM - 1 - lacking] if len(in_order) > QUORUM - 1 - lacking else None


# Brute-force reference results


def nearest(machines: Iterable[Machine], key: bytes, n: int) -> list[str]:
    """The ids of the `n` machines nearest to a key, nearest first."""
    target = position(key)
    ids = (machine.peer_id for machine in machines)
    return heapq.nsmallest(n, ids, lambda peer_id: peer_position(peer_id) ^ target)
