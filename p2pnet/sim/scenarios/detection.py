"""Failure detection: some machines die, and all survivors must notice. Sans-I/O.

Half of the victims vanish silently; the others are killed, which resets their connections.
Detection time is measured per (survivor, victim) pair, from the moment of death.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from p2pnet.gossip.gossip_events import MemberChanged, State
from p2pnet.sim.scenario import Report, Scenario
from p2pnet.sim.swarm_builder import converged_swarm
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import World
from p2pnet.testing.nodes.gossip_node import GossipNode

_SETTLE_S = 3.0
_QUIET_RUN_S = 4.0


def run(report: Report, options: Mapping[str, float]) -> None:
    nodes = report.nodes
    world = World(report.seed, Links(loss=options["loss"]))
    peers = converged_swarm(world, nodes, dht=False, homes=options["homes"])
    dead_since: dict[str, float] = {}
    vanished = world.rng.sample(peers, 2 * max(1, int(options["dead"]) // 2))
    killed = [vanished.pop() for _ in range(len(vanished) // 2)]
    took_s: dict[str, list[float]] = {peer.peer_id: [] for peer in (*vanished, *killed)}
    wrong: dict[str, None] = {}

    def changed(node: GossipNode, change: MemberChanged) -> None:
        if change.new is not State.FAILED or change.old is State.FAILED:
            return
        since = dead_since.get(change.peer_id)
        if since is None:
            wrong[change.peer_id] = None
        else:
            took_s[change.peer_id].append(world.now - since)

    for peer in peers:
        peer.gossip.watchers.append(changed)
    world.run_for(_SETTLE_S)
    before = sum(world.wire.bytes.values())
    world.run_for(_QUIET_RUN_S)
    idle = (sum(world.wire.bytes.values()) - before) / _QUIET_RUN_S / nodes
    before, start = sum(world.wire.bytes.values()), world.now
    for peer in vanished:
        dead_since[peer.peer_id] = world.now
        peer.machine.vanish()
    for peer in killed:
        dead_since[peer.peer_id] = world.now
        peer.machine.kill()
    survivors = nodes - len(dead_since)
    world.run(
        lambda: all(len(found) >= survivors for found in took_s.values()),
        options["limit_s"],
        every_s=0.25,
    )
    spent = (sum(world.wire.bytes.values()) - before) / (world.now - start) / nodes
    report.trace = world.trace
    missed = 0
    for name, dead in (("vanished", vanished), ("killed", killed)):
        found = [s for peer in dead for s in took_s[peer.peer_id]]
        lacking = survivors * len(dead) - len(found)
        missed += lacking
        report.series[f"{name}: seconds to detection"] = found
        report.add_quantiles(name + " {}_s", found + [math.inf] * lacking)
    report.figures |= {
        "dead": len(dead_since),
        "missed": missed,
        "wrongly failed": len(wrong),
        "idle bytes/s a node": idle,
        "bytes/s a node until all know": spent,
        "events": world.events,
    }
    report.expect(missed == 0, f"{missed} detections are missing")
    report.expect(not wrong, f"{len(wrong)} live members were declared failed")


SCENARIO = Scenario(
    name="detection",
    summary="membership: how long does it take to detect crashed machines?",
    run=run,
    nodes=32,
    options={"loss": 0.01, "dead": 4, "limit_s": 45, "homes": 0.0},
)
