"""An eclipse attack: many Sybil identities from a few subnets surround one key. Sans-I/O.

The attacker has generated peer ids closer to the key than any honest peer's (identities are free),
but has addresses in only a few /24 subnets. The Sybils contact all honest peers nearby, refer only
to each other, and acknowledge records but drop them. A newcomer has only one honest bootstrap peer.
The scenario checks the routing tables and that the key stays readable.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import lru_cache

from p2pnet.dht import dht_events as ev
from p2pnet.dht.routing_table import GROUP_TABLE_MAX, K
from p2pnet.net.multiaddr import ip_group
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import name_key, peer_position, position
from p2pnet.records.validators import open_record
from p2pnet.sim.byzantine_nodes import MisroutingPeer, id_near, nearest_of
from p2pnet.sim.safety import nearest, network_record
from p2pnet.sim.scenario import Report, Scenario, Simulation, share
from p2pnet.sim.swarm_builder import Peer, add_peer, converged_swarm
from p2pnet.testing.environment.world import Machine, World

_NAME = "digits"
_TIMEOUT_S = 20.0
_FILL_TABLES_S = 30.0
_LIFE_S = 3600
_VISITS = 40  # honest peers near the key that each Sybil contacts


class _Eclipse(Simulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.options = options
        self.world = World(seed)
        self.rng = self.world.rng_of("eclipse")
        self.key = name_key(_NAME)
        self.peers = converged_swarm(self.world, nodes, gossip=False)
        self.near = nearest([p.machine for p in self.peers], self.key, _VISITS)
        self.by_id = {peer.peer_id: peer for peer in self.peers}
        self.author = self.rng.choice(self.peers)
        self.sequence = 0
        self.sybils: list[Machine] = []

    # The attacker

    def _attack(self) -> None:
        self.sybils = [self._sybil(number) for number in range(int(self.options["sybils"]))]
        crowd = [PeerInfo(machine.peer_id, (machine.addr,)) for machine in self.sybils]
        names = lru_cache(maxsize=4096)(nearest_of(crowd))
        for sybil in self.sybils:
            MisroutingPeer(sybil, names)
            for peer_id in self.near:
                self.by_id[peer_id].dht.meet(sybil)

    def _sybil(self, number: int) -> Machine:
        """A machine whose id is nearer to the key than any honest peer's."""
        target = position(self.key)
        peer_id = id_near(self.rng, target, peer_position(self.near[0]) ^ target)
        group = number % int(self.options["groups"])
        place = 1 + number // int(self.options["groups"])
        return self.world.machine(addr=f"/ip4/9.9.{group}.{place}/tcp/4001", peer_id=peer_id)

    # The honest peers

    def _put(self) -> None:
        self.sequence += 1
        machine = self.author.machine
        signed = network_record(machine, _NAME, term=1, sequence=self.sequence, ttl_s=_LIFE_S)
        record = open_record(signed, self.key, machine.wall_ms)
        self.author.dht.ask(lambda op: ev.Put(op, record, _TIMEOUT_S))

    def _join(self) -> Peer:
        newcomer = add_peer(self.world, gossip=False)
        others = [peer.machine for peer in self.peers]
        newcomer.bootstrap = [*self.sybils[:2], self.rng.choice(others)]
        newcomer.join()
        return newcomer

    # Results

    def _readable(self, requester: Peer) -> bool:
        result = requester.dht.ask(lambda op: ev.Get(op, self.key, _TIMEOUT_S))
        if not isinstance(result, ev.Records):
            return False
        return any(record.sequence == self.sequence for record in result.records)

    def play(self, report: Report) -> None:
        self._put()
        self._attack()
        self.world.run_for(_FILL_TABLES_S)
        newcomer = self._join()
        self.world.run_for(_FILL_TABLES_S)
        self._put()  # under attack
        sybil_ids = {sybil.peer_id: None for sybil in self.sybils}
        group_sizes: list[int] = []
        shares: list[float] = []
        for peer in (*(self.by_id[peer_id] for peer_id in self.near), newcomer):
            table = peer.dht.core.local.table
            where = ((c.peer_id, self.world.by_id[c.peer_id].addr) for c in table)
            groups = Counter(ip_group(peer_id, addr) for peer_id, addr in where)
            group_sizes.append(max(groups.values()))
            neighbours = table.closest(position(self.key), K)
            shares.append(
                share(sum(c.peer_id not in sybil_ids for c in neighbours), len(neighbours))
            )
        askers = self.rng.sample(self.peers, int(self.options["reads"]))
        read = [self._readable(peer) for peer in (*askers, newcomer)]
        readable = share(sum(read), len(read))
        report.figures = {
            "sybils": len(self.sybils),
            "IP groups": int(self.options["groups"]),
            "of one group in a table": max(group_sizes),
            "honest neighbours, least": min(shares),
            "honest neighbours of the newcomer": shares[-1],
            "reads": len(read),
            "readable": readable,
            "readable by the newcomer": int(read[-1]),
        }
        report.series = {"honest neighbours": shares}
        report.expect(
            max(group_sizes) <= GROUP_TABLE_MAX,
            "one IP group has too many entries in a routing table",
        )
        report.expect(min(shares) >= 0.5, f"a table near the key is {min(shares):.0%} honest")
        report.expect(readable >= 0.99, f"only {readable:.1%} could read the key")


SCENARIO = Scenario(
    "eclipse",
    "DHT: Sybils from a few subnets try to eclipse one key",
    _Eclipse.run,
    nodes=1000,
    nodes_min=60,
    nodes_max=2000,
    options={"sybils": 256, "groups": 4, "reads": 100},
)
