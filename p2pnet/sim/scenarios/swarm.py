"""Membership and the DHT of a small swarm under all kinds of random faults. Sans-I/O.

First the seed injects faults while nodes put, get and look up; the properties in `safety.py` must
hold throughout. Then all faults end. Within a time limit, all nodes must agree on the membership,
find the newest record of every live author, and find the same peers as brute force.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from p2pnet.base.keys import KeyPair, peer_id_bytes, sha256
from p2pnet.dht import dht_events as ev
from p2pnet.dht.lookup import QUORUM
from p2pnet.gossip.gossip_events import State
from p2pnet.records.keyspace import name_key
from p2pnet.records.record import OpenRecord
from p2pnet.records.validators import open_record
from p2pnet.sim.byzantine_nodes import ForgingHolder, ForgingMember
from p2pnet.sim.faults import Faults, random_clock, random_world
from p2pnet.sim.safety import (
    Ledger,
    MembershipSafety,
    RecordSafety,
    SafetyViolation,
    nearest,
    network_record,
)
from p2pnet.sim.scenario import Report, Scenario, Simulation
from p2pnet.sim.swarm_builder import Peer, add_peer
from p2pnet.testing.environment.machine import Phase

_NODES_MIN = 4
_NODES_USUAL = 6  # the minimum, unless fewer are requested
_BOOTSTRAP = 2
_NAMES = ("ant", "bee", "cat")  # names of networks; several authors put records under each
_SAVE_S = 2.0
_KEPT_TTL_S = 30
_OP_TIMEOUT_S = 6.0
_HUNG_S = _OP_TIMEOUT_S + 3.0  # an operation that takes longer is considered hung
_EVENT_EVERY_S = 0.2  # mean time between faults or operations
_ROUND_S = 0.5  # interval between recovery checks
_SPREADING_S = 3.0  # a record this recent may still be propagating


class _Swarm(Simulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.options = options
        self.world, self.rng = world, rng = random_world(seed, "swarm")
        wrong = rng.random() < 0.5
        # Prefer small swarms, since the cost of a run is quadratic in their size.
        self.peers = [
            add_peer(world, clock=random_clock(rng, wrong=wrong), save_s=_SAVE_S)
            for _ in range(min(rng.randint(min(_NODES_USUAL, nodes), nodes) for _ in range(3)))
        ]
        if rng.random() < 0.5:
            host = world.machine()
            self.peers.append(Peer(host, ForgingHolder(host, save_s=_SAVE_S), ForgingMember(host)))
        self.ledger = Ledger()
        self.membership = MembershipSafety(self.peers)
        self.records = RecordSafety(world, self.peers, self.ledger)
        self.faults = Faults(world)
        self.kept: dict[tuple[int, str], None] = {}  # renewed records, by (machine, name)
        self.operations = 0
        self.open: dict[int, tuple[Peer, int, float, str]] = {}  # pending operations
        for peer in self.peers:
            peer.bootstrap = world.machines[:_BOOTSTRAP]
            peer.machine.on_boot.insert(0, partial(self.membership.booted, peer))
            peer.machine.on_boot.append(partial(self._keep_again, peer))
            peer.machine.after(rng.uniform(0.0, 1.0), peer.join)

    # The storm

    def storm(self) -> None:
        """Runs a random sequence of faults and operations."""
        end = self.world.now + self.options["storm_s"]
        work = [self._put, self._keep, self._replay, self._get, self._get, self._find]
        while self.world.now < end:
            self.world.run_for(self.rng.expovariate(1.0 / _EVENT_EVERY_S))
            if self.rng.random() < self.options["faults"]:
                self.faults.inject()
            elif running := self._running():
                self.rng.choice(work)(self.rng.choice(running))
            self._check()

    def calm(self) -> None:
        """Ends all faults. Each dead peer either restarts or stays down permanently."""
        self.faults.stop_all()
        for peer in self.peers:
            first = peer.machine.number < _BOOTSTRAP
            if not peer.machine.alive and (first or self.rng.random() < 0.5):
                peer.machine.restart(keep_disk=self.rng.random() < 0.5)

    def recovery(self) -> dict[str, float]:
        """Returns the seconds that each part took to recover. Raises SafetyViolation on timeout."""
        limit_s = self.options["recover_s"]
        took_s: dict[str, float] = {}
        start = self.world.now
        goals: list[tuple[str, Callable[[], str]]] = [
            ("membership", self._membership_problem),
            ("lookups", self._lookup_problem),
            ("records", self._record_problem),
        ]
        for name, problem in goals:
            while why := problem():
                if self.world.now - start > limit_s:
                    raise SafetyViolation(f"{limit_s:g} s after the last fault: {why}")
                self.world.run_for(_ROUND_S if name != "membership" else 0.25)
            took_s[name] = self.world.now - start
        self._check()
        return took_s

    # Operations

    def _put(self, peer: Peer) -> None:
        record = self._sign(peer, self.rng.choice(_NAMES), self.rng.randint(20, 3600))
        self._start(peer, lambda op: ev.Put(op, record, _OP_TIMEOUT_S), "put")

    def _replay(self, peer: Peer) -> None:
        """Puts an old record again, from any peer."""
        issued = self.ledger.issued(name_key(self.rng.choice(_NAMES)))
        if issued:
            record = self.rng.choice(issued)
            self._start(peer, lambda op: ev.Put(op, record, _OP_TIMEOUT_S), "replay")

    def _keep(self, peer: Peer) -> None:
        self._keep_one(peer, self.rng.choice(_NAMES))

    def _keep_again(self, peer: Peer) -> None:
        for number, name in list(self.kept):
            if number == peer.machine.number:
                self._keep_one(peer, name)

    def _keep_one(self, peer: Peer, name: str) -> None:
        self.kept[peer.machine.number, name] = None
        peer.dht.keep(name_key(name), lambda: self._sign(peer, name, _KEPT_TTL_S))

    def _sign(self, peer: Peer, name: str, ttl_s: int) -> OpenRecord:
        """Signs an author's next record, which supersedes its earlier ones."""
        last = self.ledger.latest(name_key(name), peer.peer_id, self.world.now)
        term = last.term + 1 if last is not None else 1
        signed = network_record(peer.machine, name, term=term, ttl_s=ttl_s)
        record = open_record(signed, name_key(name), peer.machine.wall_ms)
        self.ledger.signed(record, self.world.now)
        return record

    def _get(self, peer: Peer) -> None:
        key = name_key(self.rng.choice(_NAMES))
        due = self.records.before(key, peer)
        boots = [(other.machine.boots, other.machine.phase) for other in self.peers]

        def check(result: ev.Result) -> None:
            if isinstance(result, ev.Records):
                after = [(other.machine.boots, other.machine.phase) for other in self.peers]
                self.records.after(key, due, result, whole=boots == after)

        self._start(peer, lambda op: ev.Get(op, key, _OP_TIMEOUT_S), "get", check)

    def _find(self, peer: Peer) -> None:
        other = self.rng.choice(self.peers)
        self._start(peer, lambda op: ev.FindNode(op, other.peer_id, _OP_TIMEOUT_S), "lookup")

    def _start(
        self,
        peer: Peer,
        make: Callable[[int], ev.Event],
        what: str,
        check: Callable[[ev.Result], None] = lambda result: None,
    ) -> None:
        self.operations += 1
        number = self.operations

        def then(result: ev.Result) -> None:
            self.open.pop(number, None)
            check(result)

        self.open[number] = (peer, peer.machine.boots, peer.machine.now, what)
        peer.dht.start(make, then)

    def _check(self) -> None:
        self.records.sweep()
        for number, (peer, boots, since, what) in list(self.open.items()):
            machine = peer.machine
            if machine.boots != boots or not machine.alive:
                del self.open[number]
            elif machine.phase is Phase.UP and machine.now - since > _HUNG_S:
                late_s = machine.now - since
                raise SafetyViolation(f"a {what} of {machine} has not ended after {late_s:.1f} s")

    # Checks of the recovery

    def _running(self) -> list[Peer]:
        return [peer for peer in self.peers if peer.machine.running]

    def _membership_problem(self) -> str:
        running = self._running()
        here = sorted(peer.peer_id for peer in running)
        for peer in running:
            live = [m.peer_id for m in peer.gossip.members() if m.state is State.ALIVE]
            if live != here:
                missing = len([p for p in here if p not in live])
                extra = len([p for p in live if p not in here])
                return f"{peer.machine} lacks {missing} members and has {extra} that are gone"
        return ""

    def _lookup_problem(self) -> str:
        target = KeyPair.from_seed(sha256(b"nobody %d" % self.rng.randrange(64))).peer_id
        for peer in self._running():
            others = [p.machine for p in self._running() if p is not peer]
            result = peer.dht.ask(
                lambda op: ev.FindNode(op, target, _OP_TIMEOUT_S), limit_s=_HUNG_S
            )
            named = [p.peer_id for p in result.closest] if isinstance(result, ev.Nodes) else []
            true = nearest(others, peer_id_bytes(target), len(others))
            if [p for p in named if p != peer.peer_id] != true:
                return f"a lookup of {peer.machine} named {len(named)} of {len(true)} peers"
        return ""

    def _record_problem(self) -> str:
        requester = self.rng.choice(self._running())
        for name in _NAMES:
            key, since = name_key(name), self.world.now - _SPREADING_S
            due = self.records.before(key, requester)
            result = requester.dht.ask(
                partial(ev.Get, key=key, timeout_s=_OP_TIMEOUT_S), limit_s=_HUNG_S
            )
            if not isinstance(result, ev.Records):
                return f"{requester.machine} can read nothing"
            self.records.after(key, due, result, whole=True)
            found, others = result.records, len(self._running()) - 1
            if found and result.answers < min(QUORUM, others):
                return f"a read of {requester.machine} reached {result.answers} of {others} holders"
            newest = {record.author: record.rank for record in found}
            for peer in self._running():
                if (peer.machine.number, name) not in self.kept:
                    continue
                wanted = self.ledger.latest(key, peer.peer_id, since)
                if wanted is not None and newest.get(peer.peer_id, (-1, -1, b"")) < wanted.rank:
                    return f"{requester.machine} does not find the newest record of {peer.machine}"
        return ""

    def play(self, report: Report) -> None:
        took_s: dict[str, float] = {}
        with report.catching(self.world):
            self.storm()
            self.calm()
            took_s = self.recovery()
        report.figures = {
            "machines": len(self.peers),
            "virtual seconds": self.world.now,
            "events": self.world.events,
            "faults": len(self.faults.log),
            "operations": self.operations,
            "reads judged": self.records.reads,
            "reads bound by a quorum": self.records.binding,
            **{f"{name} well after s": seconds for name, seconds in took_s.items()},
        }
        if self.options["log"]:
            report.figures |= {f"{at:9.3f} s": what for at, what in self.faults.log}


SCENARIO = Scenario(
    "swarm",
    "membership and DHT under all kinds of random faults: safety and recovery",
    _Swarm.run,
    nodes=12,
    nodes_min=_NODES_MIN,
    nodes_max=64,
    options={
        "storm_s": 4.0,
        "faults": 0.5,  # the fraction of the storm's events that are faults
        "recover_s": 90.0,
        "log": 0.0,  # 1: list the faults
    },
)
