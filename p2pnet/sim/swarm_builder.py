"""Builds simulated swarms, by real joins or directly in a converged state. Sans-I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from p2pnet.base.backoff import RetrySchedule
from p2pnet.dht.routing_table import Contact, K
from p2pnet.gossip.gossip_events import MemberChanged
from p2pnet.gossip.member_ring import Roster
from p2pnet.gossip.snapshot import KnownMember, choose
from p2pnet.gossip.statements import MemberRecord
from p2pnet.gossip.timings import GossipConfig
from p2pnet.net.multiaddr import ip_group
from p2pnet.records.keyspace import POSITION_BITS, peer_position
from p2pnet.testing.environment.machine import BaseMachine, Clock
from p2pnet.testing.environment.nat import connect_to_relays, put_behind_nat
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.dht_node import DhtNode
from p2pnet.testing.nodes.gossip_node import GossipNode, fresh_membership

# The same values as in a real node.
_DIAL_POLL_S = 0.05  # minimum interval between checks for due dials
_ENOUGH_MET = 4
_DIAL_TIMEOUT_S = 5.0
_REFRESH_S = 5.0
_REFRESH_PEERS = 20
_KNOWN_MAX = 8  # peers saved on disk for the next start
_FILE = "peers"
_MET = 4  # peers met per bucket slot during the life of a long-running swarm


@dataclass(eq=False)
class Peer:
    """A machine with the DHT and membership cores, wired together as in a real node.

    At each start it dials the peers in `bootstrap` until each has responded.
    """

    machine: Machine
    maybe_dht: DhtNode | None
    maybe_gossip: GossipNode | None
    bootstrap: list[Machine] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.machine.on_boot.append(self.join)
        if self.maybe_dht is not None and self.maybe_gossip is not None:
            self.maybe_gossip.watchers.append(self._changed)
            self.machine.on_boot.append(self._schedule_refresh)
            self._schedule_refresh()

    @property
    def dht(self) -> DhtNode:
        assert self.maybe_dht is not None, "a peer without a DHT"
        return self.maybe_dht

    @property
    def gossip(self) -> GossipNode:
        """Its membership driver."""
        assert self.maybe_gossip is not None, "a peer without membership"
        return self.maybe_gossip

    @property
    def peer_id(self) -> str:
        return self.machine.peer_id

    def where(self, peer_id: str) -> Sequence[str]:
        """The addresses that it knows for a live member."""
        member = self.gossip.core.member(peer_id)
        return () if member is None or not member.state.live else member.member_record.addrs

    def join(self) -> None:
        """Dials the bootstrap peers and the members saved by its last run, like a real node."""
        known: Sequence[KnownMember] = self.machine.disk.get(_FILE, ())
        first = {other.peer_id: other.addrs for other in self.bootstrap}
        before = {peer.member_record.peer_id: peer.member_record.addrs for peer in known}
        self._try(self._tries("first", first), first, self._reached)
        self._try(self._tries("before", before), before, self._needless)

    def _tries(self, which: str, peers: Mapping[str, Sequence[str]]) -> RetrySchedule:
        machine = self.machine
        rng = machine.world.rng_of("joining", which, machine.number, machine.boots)
        return RetrySchedule([peer for peer in peers if peer != self.peer_id], rng, machine.now)

    def _try(
        self,
        tries: RetrySchedule,
        addrs: Mapping[str, Sequence[str]],
        needless: Callable[[str], bool],
    ) -> None:
        machine = self.machine

        def ended(peer_id: str, _: None, who: BaseMachine | None) -> None:
            if who is not None:
                if self.maybe_gossip is not None:
                    self.maybe_gossip.join(who)
                if self.maybe_dht is not None:
                    self.maybe_dht.meet(who)
            alone = not any(map(self._reached, machine.connections))
            tries.ended(peer_id, machine.now, reached=who is not None, alone=alone)

        for peer_id in tries.due(machine.now, needless):
            machine.world.wire.connect(
                machine,
                peer_id,
                addrs[peer_id],
                timeout_s=_DIAL_TIMEOUT_S,
                done=partial(ended, peer_id),
            )
        if addrs:
            due = tries.deadline()
            wait_s = _DIAL_POLL_S if due is None else max(_DIAL_POLL_S, due - machine.now)
            machine.after(wait_s, self._try, tries, addrs, needless)

    def _reached(self, peer_id: str) -> bool:
        if self.maybe_gossip is not None:
            return peer_id in self.maybe_gossip.synced
        return self.dht.core.local.table.get(peer_id) is not None

    def _needless(self, peer_id: str) -> bool:
        return (
            self._reached(peer_id)
            or sum(map(self._reached, self.machine.connections)) >= _ENOUGH_MET
        )

    def _changed(self, node: GossipNode, change: MemberChanged) -> None:
        # Wait until the core has finished the event that caused the change.
        if change.peer_id != self.peer_id:
            self.machine.after(0.0, self._update_dht, change)

    def _update_dht(self, change: MemberChanged) -> None:
        if change.new.live:
            self._see(change.member_record)
        else:
            self.dht.gone(change.peer_id)

    def _see(self, member_record: MemberRecord) -> None:
        hidden = bool(member_record.capabilities.relays)
        self.dht.seen(member_record.peer_id, member_record.addrs, hidden=hidden)

    def _schedule_refresh(self) -> None:
        self.machine.after(_REFRESH_S, self._refresh)

    def _refresh(self) -> None:
        alive = [member for member in self.gossip.members() if member.state.live]
        rng = self.machine.world.rng
        for member in rng.sample(alive, min(len(alive), _REFRESH_PEERS)):
            if member.peer_id != self.peer_id:
                self._see(member.member_record)
        self.remember()
        self._schedule_refresh()

    def remember(self) -> None:
        """Saves the members to dial at its next start, like a real node."""
        now, wall_ms = self.machine.now, self.machine.wall_ms
        if known := choose(self.gossip.members(), self.peer_id, now, wall_ms):
            self.machine.disk[_FILE] = known[:_KNOWN_MAX]


def add_peer(
    world: World,
    *,
    dht: bool = True,
    gossip: bool = True,
    config: GossipConfig | None = None,
    clock: Clock | None = None,
    save_s: float | None = None,
) -> Peer:
    """Adds a running peer that knows no others. For `save_s`, see `DhtNode`."""
    machine = world.machine(clock=clock)
    return Peer(
        machine,
        DhtNode(machine, save_s=save_s) if dht else None,
        GossipNode(machine, config=config) if gossip else None,
    )


def converged_swarm(world: World, n: int, *, homes: float = 0.0, **options: Any) -> list[Peer]:
    """Adds `n` peers that already know each other, as in a long-running swarm.

    Their DHT does no maintenance until it meets a new peer. `homes` is the fraction behind NAT; see
    `put_behind_nat`. `options` are for `add_peer`.
    """
    peers = [add_peer(world, **options) for _ in range(n)]
    for peer in peers:
        peer.bootstrap = [peers[0].machine, peers[n // 2].machine]
    put_behind_nat([peer.machine for peer in peers], homes, stay=(0, n // 2))
    if peers[0].maybe_dht is not None:
        fill_routing_tables([peer.dht for peer in peers])
    if peers[0].maybe_gossip is not None:
        share_roster([peer.gossip for peer in peers])
    connect_to_relays(world)
    return peers


def fill_routing_tables(nodes: Sequence[DhtNode]) -> None:
    """Fills routing tables as in a long-running swarm.

    Each k-bucket gets up to K random peers from its range. All tables share one object per contact,
    since 10,000 tables have two million entries.
    """
    world = nodes[0].machine.world
    rng = world.rng_of("acquaintances")
    contacts = sorted((_contact(node) for node in nodes), key=lambda c: peer_position(c.peer_id))
    places = [peer_position(contact.peer_id) for contact in contacts]
    hidden = {node.peer_id for node in nodes if node.machine.nat is not None}
    many = _MET * K if hidden else K  # publicly reachable peers displace the others
    for node in nodes:
        own, table = peer_position(node.peer_id), node.core.local.table
        first, last = 0, len(places)
        bits = 0
        # Descend the id tree: at each level, the half that excludes this node is one bucket.
        while last - first > 1 and bits < POSITION_BITS:
            half = 1 << (POSITION_BITS - 1 - bits)
            middle = bisect_left(
                places, (own >> (POSITION_BITS - bits) << 1 | 1) * half, first, last
            )
            upper = bool(own & half)
            others = range(first, middle) if upper else range(middle, last)
            for index in rng.sample(others, many) if len(others) > many else others:
                if contacts[index].peer_id in hidden:
                    table.hide(contacts[index].peer_id, True)
                table.seen(contacts[index])
            first, last = (middle, last) if upper else (first, middle)
            bits += 1


def _contact(node: DhtNode) -> Contact:
    machine = node.machine
    group = ip_group(node.peer_id, machine.addrs[0])
    return Contact(node.peer_id, machine.addrs, True, machine.now, group)


def share_roster(nodes: Sequence[GossipNode], others: Sequence[MemberRecord] = ()) -> None:
    """Starts all nodes from one shared roster of their member records and `others`."""
    for node in nodes:
        if node.machine.nat is not None:
            node.core = fresh_membership(node)  # so that it announces its relays' addresses
    records = [node.own_record() for node in nodes]
    roster = Roster.shared([*records, *others], nodes[0].machine.now)
    for node in nodes:
        node.core = fresh_membership(node, roster)
        node.booted()
