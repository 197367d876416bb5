"""Colluding members accuse, resurrect and impersonate others, but must evict nobody.

The colluders are omniscient: they accuse each new incarnation of a victim as soon as it exists.
Their identities directly follow their victims on the ring, and come from several IP groups. They
also replay old member records of dead members, and forge records in others' names.
"""

from __future__ import annotations

import random
from collections.abc import Mapping

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.gossip.gossip_events import MemberChanged, State
from p2pnet.gossip.member_ring import position
from p2pnet.gossip.statements import build_member_record, raw_of
from p2pnet.gossip.timings import GossipConfig
from p2pnet.sim.byzantine_nodes import FalseAccuser
from p2pnet.sim.scenario import Report, Scenario, Simulation
from p2pnet.sim.swarm_builder import Peer, converged_swarm, share_roster
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import Machine, World
from p2pnet.testing.nodes.gossip_node import GossipNode
from p2pnet.v1 import common_pb2, gossip_pb2

_BEFORE_ATTACK_S = 1.0
_DEAD = 2
_TARGETS = 8  # honest members that a colluder contacts in each round
_AHEAD = 1000  # added to the incarnation in forged member records
_KEYS_TRIED_MAX = 1_000_000


class _Collusion(Simulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.options = options
        self.world = World(seed, Links(loss=options["loss"]))
        self.rng: random.Random = self.world.rng_of("plot")
        config = GossipConfig(observers=int(options["observers"]), quorum=int(options["quorum"]))
        self.honest = converged_swarm(self.world, nodes, dht=False, config=config)
        self.victims = self.rng.sample(self.honest, int(options["victims"]))
        others = [peer for peer in self.honest if peer not in self.victims]
        self.dead = self.rng.sample(others, _DEAD)
        self.old_member_records = [peer.gossip.own_record() for peer in self.dead]
        self.evicted: dict[tuple[str, str], None] = {}  # (subject, observer)
        self.accusations = 0
        self.colluders = [self._colluder(number) for number in range(int(options["colluders"]))]
        records = [colluder.member_record for colluder in self.colluders]
        share_roster([peer.gossip for peer in self.honest], records)
        for peer in self.honest:
            peer.gossip.watchers.append(self._changed)

    def _colluder(self, number: int) -> FalseAccuser:
        victim = self.victims[number % len(self.victims)]
        group = number // len(self.victims) % int(self.options["groups"])
        addr = f"/ip4/9.9.{group}.{1 + number}/tcp/4001"
        machine = self.world.machine(addr=addr, key=self._grind_key(victim))
        member_record = build_member_record(
            machine.key, incarnation=machine.wall_ms, sequence=0, addrs=(machine.addr,)
        )
        return FalseAccuser(machine, member_record)

    def _grind_key(self, victim: Peer) -> KeyPair:
        """Grinds a key that lies on the ring between the victim and the next honest member."""
        here = position(victim.peer_id)
        places = sorted(position(peer.peer_id) for peer in self.honest)
        behind = places[(places.index(here) + 1) % len(places)]
        for _ in range(_KEYS_TRIED_MAX):
            key = KeyPair.from_seed(self.rng.randbytes(32))
            there = position(key.peer_id)
            if here < there < behind or (behind < here and (there > here or there < behind)):
                return key
        raise AssertionError("no such key: the ring is too full")

    def _changed(self, node: GossipNode, change: MemberChanged) -> None:
        machine = self.world.by_id[change.peer_id]
        if change.new is State.FAILED and machine.alive and node.machine.alive:
            self.evicted[change.peer_id, node.peer_id] = None

    # The attack

    def begin(self) -> None:
        """Kills two honest members and starts the attack."""
        for peer in self.dead:
            peer.machine.kill()
        for colluder in self.colluders:
            self.world.after(self.rng.uniform(0.0, 0.5), self._attack, colluder, 0)

    def _attack(self, colluder: FalseAccuser, turn: int) -> None:
        targets = [peer.machine for peer in self.rng.sample(self.honest, _TARGETS)]
        for victim in self.victims:
            self.accusations += 1
            colluder.accuse(victim.peer_id, victim.gossip.own_record().incarnation, targets)
        attacks = (self._resurrect, self._impersonate)
        attacks[turn % len(attacks)](colluder, targets)
        self.world.after(self.options["every_s"], self._attack, colluder, turn + 1)

    def _resurrect(self, colluder: FalseAccuser, targets: list[Machine]) -> None:
        colluder.tell(targets, member_records=[record.raw for record in self.old_member_records])

    def _impersonate(self, colluder: FalseAccuser, targets: list[Machine]) -> None:
        victim = self.rng.choice(self.victims).gossip.own_record()
        payload = gossip_pb2.MemberRecord.FromString(victim.signed.payload)
        payload.incarnation += _AHEAD
        ours = colluder.machine.key.sign(
            keys.MEMBER_RECORD, payload.SerializeToString(deterministic=True)
        )
        theirs = common_pb2.Signed(
            payload=ours.payload, public_key=victim.signed.public_key, signature=ours.signature
        )
        for signed in (ours, theirs):  # signed with the wrong key, and with an invalid signature
            colluder.tell(targets, member_records=[raw_of(signed)])

    # Results

    def unsigned(self) -> int:
        """Counts the member records held with an incarnation that their subject never had."""
        own = {peer.peer_id: peer.gossip.own_record().incarnation for peer in self.honest}
        return sum(
            member.member_record.incarnation > own[member.peer_id]
            for peer in self.honest
            if peer.machine.alive
            for member in peer.gossip.members()
            if member.peer_id in own
        )

    def resurrected(self) -> int:
        """Counts the (observer, dead member) pairs in which the dead member appears alive."""
        return sum(
            member.state is State.ALIVE
            for peer in self.honest
            if peer.machine.alive
            for member in (peer.gossip.core.member(dead.peer_id) for dead in self.dead)
            if member is not None
        )

    def play(self, report: Report) -> None:
        world, options = self.world, self.options
        world.run_for(_BEFORE_ATTACK_S)
        before = sum(peer.machine.sent_bytes for peer in self.honest)
        self.begin()
        world.run_for(options["lasts_s"])
        spent = sum(peer.machine.sent_bytes for peer in self.honest) - before
        subjects = {subject: None for subject, _ in self.evicted}
        report.figures = {
            "colluders": len(self.colluders),
            "groups": int(options["groups"]),
            "accusations made": self.accusations,
            "live members evicted": len(subjects),
            "by how many": len(self.evicted),
            "unsigned incarnations held": self.unsigned(),
            "dead held alive": self.resurrected(),
            "refutations": sum(_refuted(peer) for peer in self.victims),
            "bytes/s a node": spent / options["lasts_s"] / report.nodes,
            "events": world.events,
        }
        report.expect(not subjects, f"{len(subjects)} live members were evicted")
        report.expect(self.unsigned() == 0, "a member accepted an incarnation that nobody signed")
        report.expect(self.resurrected() == 0, "a dead member is considered alive")


def _refuted(peer: Peer) -> int:
    return peer.gossip.own_record().incarnation - peer.machine.clock.wall_ms(0.0)


SCENARIO = Scenario(
    name="accusers",
    summary="membership: false accusations and forged records must not evict live members",
    run=_Collusion.run,
    nodes=100,
    nodes_min=20,
    options={
        "loss": 0.01,
        "colluders": 30,
        "groups": 5,
        "victims": 3,
        "observers": 6,
        "quorum": 3,
        "every_s": 0.5,
        "lasts_s": 30,
    },
)
