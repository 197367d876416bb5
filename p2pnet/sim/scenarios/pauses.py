"""Some machines stall repeatedly, which must not get healthy members evicted. Sans-I/O.

A machine that resumes has missed all replies, and without Lifeguard's local health awareness it
would declare healthy members failed. `local_health` 0 disables that; a quorum of 1 and no
refutation time disable the other protections.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pnet.gossip.gossip_events import Accused, Effect, Event, MemberChanged, State
from p2pnet.gossip.timings import GossipConfig
from p2pnet.sim.scenario import Report, Scenario
from p2pnet.sim.swarm_builder import Peer, converged_swarm
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import World
from p2pnet.testing.nodes.gossip_node import GossipNode

_BEFORE_PAUSE_S = 2.0


def run(report: Report, options: Mapping[str, float]) -> None:
    nodes = report.nodes
    world = World(report.seed, Links(loss=options["loss"]))
    config = GossipConfig(
        local_health=bool(options["local_health"]),
        quorum=int(options["quorum"]),
        refutation_s=options["refutation_s"],
    )
    peers = converged_swarm(world, nodes, dht=False, config=config)
    rng = world.rng_of("pauses")
    pausing = rng.sample(peers, max(1, round(options["pausing"] * nodes)))
    healthy = {peer.peer_id for peer in peers} - {peer.peer_id for peer in pausing}
    evicted: dict[str, None] = {}
    verdicts = pauses = accused = 0

    def changed(node: GossipNode, change: MemberChanged) -> None:
        nonlocal verdicts
        failed = change.new is State.FAILED and change.old is not State.FAILED
        if failed and change.peer_id in healthy:
            verdicts += 1
            evicted[change.peer_id] = None

    def count_accusations(node: GossipNode) -> None:
        # A single accusation does not change a member's state, so watchers would miss it.
        handle = node.core.handle

        def handled(event: Event, now: float) -> Sequence[Effect]:
            nonlocal accused
            effects = handle(event, now)
            for effect in effects:
                if isinstance(effect, Accused) and effect.failed and effect.peer_id in healthy:
                    accused += 1
            return effects

        setattr(node.core, "handle", handled)  # noqa: B010 (mypy forbids the plain assignment)

    def pause(peer: Peer) -> None:
        nonlocal pauses
        pauses += 1
        off_s = rng.uniform(0.5, options["pause_s"])
        peer.machine.pause()
        world.after(off_s, resume, peer)

    def resume(peer: Peer) -> None:
        peer.machine.resume()
        world.after(rng.uniform(0.0, options["awake_s"]), pause, peer)

    for peer in peers:
        peer.gossip.watchers.append(changed)
        count_accusations(peer.gossip)
    for peer in pausing:
        world.after(_BEFORE_PAUSE_S + rng.uniform(0.0, options["pause_s"] / 2), pause, peer)
    world.run_for(_BEFORE_PAUSE_S + options["lasts_s"])
    report.trace = world.trace
    report.figures = {
        "pausing": len(pausing),
        "pauses": pauses,
        "healthy declared failed": len(evicted),
        "wrong verdicts": verdicts,
        "wrong accusations": accused,
        "events": world.events,
    }
    report.expect(not evicted, f"{len(evicted)} healthy members were declared failed")


SCENARIO = Scenario(
    name="pauses",
    summary="membership: machines that stall repeatedly must not evict healthy members",
    run=run,
    nodes=100,
    options={
        "loss": 0.05,
        "pausing": 0.1,
        "pause_s": 20,
        "awake_s": 2,
        "lasts_s": 60,
        "local_health": 1,
        "quorum": GossipConfig().quorum,
        "refutation_s": GossipConfig().refutation_s,
    },
)
