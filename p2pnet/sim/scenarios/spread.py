"""Gossip dissemination: one member changes its record, and all others must learn it. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from p2pnet.gossip.gossip_events import Describe, Description, MemberChanged
from p2pnet.gossip.statements import Capabilities
from p2pnet.sim.scenario import Report, Scenario, quantile
from p2pnet.sim.swarm_builder import converged_swarm
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import World
from p2pnet.testing.nodes.gossip_node import GossipNode

_SETTLE_S = 3.0
_VNODES = 7


def run(report: Report, options: Mapping[str, float]) -> None:
    nodes = report.nodes
    world = World(report.seed, Links(loss=options["loss"]))
    peers = converged_swarm(world, nodes, dht=False)
    author = world.rng.choice(peers)
    knows_after_s: dict[str, float] = {}
    updated_at = 0.0

    def changed(node: GossipNode, change: MemberChanged) -> None:
        is_update = change.member_record.capabilities.vnodes == _VNODES
        if change.peer_id == author.peer_id and is_update:
            knows_after_s.setdefault(node.peer_id, world.now - updated_at)

    for peer in peers:
        peer.gossip.watchers.append(changed)
    world.run_for(_SETTLE_S)
    before = [peer.machine.sent_bytes for peer in peers]
    updated_at = world.now
    description = Description(addrs=(author.machine.addr,))
    richer = replace(description, capabilities=Capabilities(vnodes=_VNODES))
    author.gossip.feed(Describe(richer))
    world.run_for(options["watched_s"])
    spent = [
        (peer.machine.sent_bytes - sent) / options["watched_s"]
        for peer, sent in zip(peers, before, strict=True)
    ]
    report.trace = world.trace
    took_s = list(knows_after_s.values())
    report.series["seconds until it knows"] = took_s
    report.series["bytes/s a node"] = spent
    report.figures = {
        "know": len(knows_after_s),
        "p50_s": quantile(took_s, 0.5),
        "all know after_s": max(took_s, default=0.0) if len(took_s) == nodes else float("inf"),
        "bytes/s a node": sum(spent) / nodes,
        "bytes/s a node p99": quantile(spent, 0.99),
        "events": world.events,
    }
    missed = nodes - len(knows_after_s)
    report.expect(missed == 0, f"{missed} members never received the update")


SCENARIO = Scenario(
    name="spread",
    summary="membership: the time and traffic needed to disseminate one update",
    run=run,
    nodes=300,
    options={"loss": 0.05, "watched_s": 20},
)
