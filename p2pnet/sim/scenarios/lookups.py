"""Kademlia lookups among Byzantine peers, compared with brute force. Sans-I/O.

Some machines never reply, refer only to accomplices, or refer to nonexistent peers, always in
well-formed replies. They are in all routing tables, since they used to be honest. A lookup is
correct if it returns every honest peer that should hold a record for its key.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Mapping

from p2pnet.base.keys import peer_id_bytes, peer_id_from_bytes, sha256
from p2pnet.dht import dht_events as ev
from p2pnet.dht.request_handler import REPLICAS
from p2pnet.dht.wire import SENT_PEERS_MAX
from p2pnet.net.network import PeerInfo
from p2pnet.records.keyspace import POSITION_BITS, position
from p2pnet.sim.byzantine_nodes import (
    MisroutingPeer,
    SilentPeer,
    nearest_of,
    random_raw_id,
)
from p2pnet.sim.safety import nearest
from p2pnet.sim.scenario import Report, Scenario, Simulation, quantile, share
from p2pnet.sim.swarm_builder import Peer, converged_swarm
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import World

_TIMEOUT_S = 20.0
_LOOKUP_EVERY_S = 0.05
_INVENTED = 200_000
_INVENTED_NEAR = 400  # each reply samples from this many invented ids nearest to the key


class _Inventor:
    """Returns nonexistent peers that are closer to the key than any real one.

    Each reply has different ones, sampled from a large precomputed pool.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        ids = (random_raw_id(rng) for _ in range(_INVENTED))
        self._pool = sorted((int.from_bytes(sha256(raw), "big"), raw) for raw in ids)

    def __call__(self, key: bytes) -> list[PeerInfo]:
        target = position(key)
        for bits in range(POSITION_BITS):  # find the smallest id range that contains enough of them
            size = 1 << bits
            first = bisect_left(self._pool, (target // size * size,))
            last = bisect_left(self._pool, ((target // size + 1) * size,))
            if last - first >= _INVENTED_NEAR:
                break
        chosen = self._rng.sample(self._pool[first:last], SENT_PEERS_MAX)
        addr = f"/ip4/9.{self._rng.randrange(256)}.{self._rng.randrange(256)}.1/tcp/4001"
        return [PeerInfo(peer_id_from_bytes(raw), (addr,)) for _, raw in chosen]


class _Lookups(Simulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.options = options
        self.world = World(seed, Links(loss=options["loss"]))
        self.rng = self.world.rng_of("lookups")
        self.peers = converged_swarm(self.world, nodes, gossip=False, homes=options["homes"])
        shares = [options[kind] for kind in ("silent", "accomplices", "inventors")]
        byzantine = self.rng.sample(self.peers, round(sum(shares) * nodes))
        self.honest = [peer for peer in self.peers if peer not in byzantine]
        self._corrupt(byzantine, [round(part * nodes) for part in shares])
        self.right = self.lookups = 0
        self.hops: list[float] = []
        self.requests: list[float] = []
        self.took_s: list[float] = []
        for number in range(int(options["lookups"])):
            self.world.after(number * _LOOKUP_EVERY_S, self._look_up)

    def _corrupt(self, byzantine: list[Peer], counts: list[int]) -> None:
        silent, friends, _ = counts
        among_themselves = nearest_of(
            [PeerInfo(p.peer_id, p.machine.addrs) for p in byzantine[silent : silent + friends]]
        )
        invented = _Inventor(self.world.rng_of("invented"))
        for number, peer in enumerate(byzantine):
            if number < silent:
                SilentPeer(peer.machine)
            elif number < silent + friends:
                MisroutingPeer(peer.machine, among_themselves)
            else:
                MisroutingPeer(peer.machine, invented)

    def _look_up(self) -> None:
        requester = self.rng.choice(self.honest)
        unused_id = peer_id_from_bytes(random_raw_id(self.rng))
        since = self.world.now

        def done(result: ev.Result) -> None:
            self.took_s.append(self.world.now - since)
            self._check(requester, unused_id, result)

        requester.dht.start(lambda op: ev.FindNode(op, unused_id, _TIMEOUT_S), done)

    def _check(self, requester: Peer, unused_id: str, result: ev.Result) -> None:
        self.lookups += 1
        if not isinstance(result, ev.Nodes):
            return
        others = [peer.machine for peer in self.honest if peer is not requester]
        true = nearest(others, peer_id_bytes(unused_id), REPLICAS)
        named = [peer.peer_id for peer in result.closest]
        self.right += all(peer_id in named for peer_id in true)
        self.hops.append(result.hops)
        self.requests.append(result.requests)

    def play(self, report: Report) -> None:
        wanted = int(self.options["lookups"])
        self.world.run(lambda: self.lookups == wanted, wanted * _LOOKUP_EVERY_S + _TIMEOUT_S + 5.0)
        right = share(self.right, wanted)
        hops, requests = quantile(self.hops, 0.99), quantile(self.requests, 0.99)
        report.figures = {
            "liars": report.nodes - len(self.honest),
            "lookups": wanted,
            "right against brute force": right,
        }
        report.add_quantiles("hops {}", self.hops)
        report.add_quantiles("requests {}", self.requests)
        report.add_quantiles("seconds {}", self.took_s)
        report.series = {"hops": self.hops, "requests": self.requests, "seconds": self.took_s}
        clean = len(self.honest) == report.nodes
        goal = 0.999 if clean else 0.99
        report.expect(right >= goal, f"{right:.2%} of lookups were right, not {goal:.1%}")
        if clean:
            report.expect(hops <= 5, "a lookup takes more than 5 hops")
            report.expect(requests <= 40, "a lookup takes over 40 messages")


SCENARIO = Scenario(
    "lookups",
    "DHT: lookups among unresponsive and Byzantine peers, against brute force",
    _Lookups.run,
    nodes=1000,
    nodes_min=40,
    options={
        "lookups": 300,
        "silent": 0.07,  # fractions of all machines
        "accomplices": 0.07,
        "inventors": 0.06,
        "loss": 0.0,
        "homes": 0.0,  # the fraction of nodes behind NAT
    },
)
