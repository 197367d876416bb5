"""Churn: failures must be detected in time, and lookups must find live nodes. Sans-I/O.

Session lengths are exponentially distributed, so a node's uptime does not predict how long it
stays. A session ends with a kill, a power loss or a pause. Dead nodes return later, with or without
their disk.
"""

from __future__ import annotations

import random
from collections.abc import Mapping

from p2pnet.base.keys import KeyPair, peer_id_bytes, sha256
from p2pnet.dht import dht_events as ev
from p2pnet.gossip.gossip_events import MemberChanged, State
from p2pnet.sim.safety import nearest
from p2pnet.sim.scenario import Report, Scenario, Simulation, share
from p2pnet.sim.swarm_builder import Peer, converged_swarm
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import World
from p2pnet.testing.nodes.gossip_node import GossipNode

_DETECTED_S = 30.0  # every member must detect a failure within this time
_SETTLED_S = 10.0  # a peer must be findable this long after it starts
_FIND_TIMEOUT_S = 10.0
_NEAREST = 8  # a lookup must return this many of the nearest peers
_UNUSED_IDS = 256  # the number of unused ids to look up
_OFF_S_MIN = 5.0


class _Churn(Simulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.options = options
        self.world = World(seed, Links(loss=options["loss"]), count_bytes=True)
        self.rng: random.Random = self.world.rng_of("churn")
        self.peers = converged_swarm(self.world, nodes, homes=options["homes"])
        self.by_id = {peer.peer_id: peer for peer in self.peers}
        self.up_since = dict.fromkeys(self.by_id, -_SETTLED_S)
        self.dead_since: dict[str, float] = {}
        # false positives are excused after a pause
        self.excused_until = dict.fromkeys(self.by_id, 0.0)
        self.counts = dict.fromkeys(
            ("killed", "vanished", "paused", "restarted", "missed", "false alarms"), 0
        )
        self.detection_s: list[float] = []
        self.hops: list[float] = []
        self.requests: list[float] = []
        self.took_s: list[float] = []
        self.found = self.lookups = self.right = self.searches = 0
        keys = (KeyPair.from_seed(sha256(b"nobody %d" % n)) for n in range(_UNUSED_IDS))
        self.unused_ids = [key.peer_id for key in keys]
        for peer in self.peers:
            peer.gossip.watchers.append(self._changed)
        for number in range(nodes):
            stays = number in (0, nodes // 2)  # the bootstrap peers of `converged_swarm`
            if not stays and self.rng.random() < options["churning"]:
                self._session(self.peers[number])
        self._look_up()

    # Sessions

    def _session(self, peer: Peer) -> None:
        lasts_s = self.rng.expovariate(1.0 / self.options["session_s"])
        self.world.after(lasts_s, self._end, peer)

    def _end(self, peer: Peer) -> None:
        rng, world = self.rng, self.world
        if rng.random() < self.options["pauses"]:
            off_s = rng.uniform(1.0, self.options["pause_s"])
            self.counts["paused"] += 1
            peer.machine.pause()
            self.excused_until[peer.peer_id] = world.now + off_s + _DETECTED_S
            world.after(off_s, self._resume, peer)
            return
        self.dead_since[peer.peer_id] = world.now
        if rng.random() < 0.5:
            self.counts["killed"] += 1
            peer.machine.kill()
        else:
            self.counts["vanished"] += 1
            peer.machine.vanish()
        off_s = _OFF_S_MIN + rng.expovariate(1.0 / self.options["off_s"])
        if off_s > _DETECTED_S:
            world.after(_DETECTED_S, self._check_detected, peer, world.now)
        world.after(off_s, self._restart, peer)

    def _resume(self, peer: Peer) -> None:
        peer.machine.resume()
        self.up_since[peer.peer_id] = self.world.now
        self._session(peer)

    def _restart(self, peer: Peer) -> None:
        self.counts["restarted"] += 1
        del self.dead_since[peer.peer_id]
        self.up_since[peer.peer_id] = self.world.now
        peer.machine.restart(keep_disk=self.rng.random() < 0.5)
        self._session(peer)

    # Membership

    def _changed(self, node: GossipNode, change: MemberChanged) -> None:
        if change.new is not State.FAILED or change.old is None or not change.old.live:
            return
        dead_since = self.dead_since.get(change.peer_id)
        now = self.world.now
        if dead_since is None:
            came_back = now - self.up_since[change.peer_id] < _DETECTED_S
            if not came_back and now > self.excused_until[change.peer_id]:
                self.counts["false alarms"] += 1
        elif self.up_since[node.peer_id] <= dead_since:
            self.detection_s.append(now - dead_since)

    def _check_detected(self, peer: Peer, dead_since: float) -> None:
        if self.dead_since.get(peer.peer_id) != dead_since:
            return
        for other in self.peers:
            if other.machine.running and self.up_since[other.peer_id] <= dead_since:
                member = other.gossip.core.member(peer.peer_id)
                self.counts["missed"] += member is not None and member.state.live

    # Lookups

    def _look_up(self) -> None:
        """Looks up a peer, or an unused id, for which the nearest peers must be returned."""
        world, rng = self.world, self.rng
        world.after(rng.expovariate(self.options["lookups_s"]), self._look_up)
        requester = rng.choice(self.peers)
        sought = rng.choice(self.peers) if rng.random() < 0.5 else None
        peer_id = rng.choice(self.unused_ids) if sought is None else sought.peer_id
        if requester is sought or not all(
            self._settled(p) for p in (requester, sought) if p is not None
        ):
            return
        since = world.now

        def done(result: ev.Result) -> None:
            self.took_s.append(world.now - since)
            if isinstance(result, ev.Nodes):
                self.hops.append(result.hops)
                self.requests.append(result.requests)
            if sought is None:
                self._check_nearest(requester, peer_id, since, result)
            elif self._settled(sought) and self.up_since[sought.peer_id] <= since:
                self._check_found(sought, result)

        requester.dht.start(lambda op: ev.FindNode(op, peer_id, _FIND_TIMEOUT_S), done)

    def _settled(self, peer: Peer) -> bool:
        lasts_s = self.world.now - self.up_since[peer.peer_id]
        return peer.machine.running and lasts_s >= _SETTLED_S

    def _check_found(self, sought: Peer, result: ev.Result) -> None:
        self.lookups += 1
        target = result.target if isinstance(result, ev.Nodes) else None
        self.found += target is not None and sought.machine.addrs[0] in target.addrs

    def _check_nearest(
        self, requester: Peer, peer_id: str, since: float, result: ev.Result
    ) -> None:
        """Checks that a lookup returned all of the nearest peers that were up throughout."""
        self.searches += 1
        named = [p.peer_id for p in result.closest] if isinstance(result, ev.Nodes) else []
        there = [p for p in self.peers if p is not requester and self._settled(p)]
        stayed = [p.machine for p in there if self.up_since[p.peer_id] <= since - _SETTLED_S]
        true = nearest(stayed, peer_id_bytes(peer_id), _NEAREST)
        self.right += all(peer_id in named for peer_id in true)

    # Results

    def play(self, report: Report) -> None:
        world = self.world
        world.run_for(self.options["duration_s"])
        rates = {
            name: world.wire.bytes.get(protocol, 0) / world.now / report.nodes
            for name, protocol in (
                ("membership", self.peers[0].gossip.protocol),
                ("DHT", self.peers[0].dht.protocol),
            )
        }
        found, right = share(self.found, self.lookups), share(self.right, self.searches)
        report.figures = {
            "virtual seconds": world.now,
            "events": world.events,
            **self.counts,
            "lookups of a peer": self.lookups,
            "which found it": found,
            "lookups of an id that nobody has": self.searches,
            "right against brute force": right,
            "membership bytes a node a second": rates["membership"],
            "DHT bytes a node a second": rates["DHT"],
        }
        report.add_quantiles("detection {} s", self.detection_s)
        report.add_quantiles("lookup {} s", self.took_s)
        report.add_quantiles("hops {}", self.hops)
        report.add_quantiles("requests a lookup {}", self.requests)
        report.series = {
            "detection s": self.detection_s,
            "hops": self.hops,
            "requests a lookup": self.requests,
            "lookup s": self.took_s,
            "bytes a node a second": [p.machine.sent_bytes / world.now for p in self.peers],
        }
        report.expect(not self.counts["missed"], "some members did not detect a failure in time")
        report.expect(not self.counts["false alarms"], "a live node was declared failed")
        report.expect(found >= 0.99, f"only {found:.2%} of lookups found their peer")
        report.expect(right >= 0.99, f"only {right:.2%} of lookups found the nearest peers")


SCENARIO = Scenario(
    "churn",
    "membership and DHT under churn: are failures detected and live nodes found?",
    _Churn.run,
    nodes=100,
    nodes_min=10,
    options={
        "duration_s": 120.0,
        "session_s": 600.0,  # mean
        "off_s": 60.0,  # mean downtime beyond the first 5 s
        "churning": 1.0,  # the fraction of nodes that churn
        "pauses": 0.3,  # the fraction of sessions that end in a pause
        "pause_s": 20.0,  # at most
        "lookups_s": 5.0,  # lookups per second
        "loss": 0.0,
        "homes": 0.0,  # the fraction of nodes behind NAT
    },
)
