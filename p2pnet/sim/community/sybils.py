"""An eclipse attack on every DHT key that a community uses. Sans-I/O."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable

from p2pnet.dht.routing_table import K
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import peer_position, position
from p2pnet.sim.byzantine_nodes import MisroutingPeer, id_near, nearest_of
from p2pnet.testing.environment.world import World
from p2pnet.testing.nodes.dht_node import DhtNode


class Sybils:
    """Surrounds keys with peers that acknowledge records but drop them, each in its own subnet.

    `nodes` returns the running DHT nodes of the members.
    """

    def __init__(self, world: World, nodes: Callable[[], Iterable[DhtNode]], per_key: int) -> None:
        self.keys: dict[bytes, None] = {}
        self._world, self._nodes, self._per_key = world, nodes, per_key
        self._rng = world.rng_of("sybils")

    def surround(self, key: bytes) -> bool:
        """Adds peers whose ids are nearer to a key than any member's; False if it has them."""
        if key in self.keys or not self._per_key:
            return False
        self.keys[key] = None
        target = position(key)
        near = heapq.nsmallest(K, self._nodes(), lambda node: peer_position(node.peer_id) ^ target)
        # A member may be very near by chance.
        limit = max(peer_position(near[0].peer_id) ^ target, 1 << 244)
        ids = (id_near(self._rng, target, limit) for _ in range(self._per_key))
        crowd = [self._world.machine(peer_id=peer_id) for peer_id in ids]
        names = nearest_of([PeerInfo(machine.peer_id, machine.addrs) for machine in crowd])
        for machine in crowd:
            MisroutingPeer(machine, names)
            for node in near:
                node.machine.after(0.0, node.meet, machine)
        return True
