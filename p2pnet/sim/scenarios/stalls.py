"""Training with stalled machines, wrong clocks, and duplicated, late or replayed messages.

The options select among pauses (often of the orchestrator), clocks that drift and jump, and
unreliable delivery.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.sim.scenario import Report, Scenario
from p2pnet.sim.training_simulation import TrainingSimulation
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.machine import Clock
from p2pnet.testing.environment.world import World
from p2pnet.testing.nodes.pnode import SimulatedPNode

_BEGIN_S = 3.0
_STALLS_LIMIT_S = 400.0
_STALL_POLL_S = 0.1


class _Stalls(TrainingSimulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        share = options["repeats"]
        links = Links(loss=0.01, duplication=share, reordering=share)
        world = World(seed, links)
        rng = self.rng = world.rng_of("stalls")
        offset_s, drift = options["offset_s"], options["drift"]
        super().__init__(
            world,
            nodes,
            options,
            clock=lambda number: Clock(
                rng.uniform(-offset_s, offset_s), rng.uniform(-drift, drift)
            ),
            replays=share,
        )
        self.dropped_s: list[float] = []

    def play(self, report: Report) -> None:
        """Runs several stalls, then finishes the job."""
        steps = round(self.options["steps"])
        self.job = self.swarm.submit(steps=steps, vnodes=4, cut_every=3)
        self.world.run_for(_BEGIN_S)
        for _ in range(round(self.options["times"])):
            if self.options["offset_s"]:
                self._jump()
            stalled = self._stop()
            self.world.run_for(self.options["stall_s"])
            for node in stalled:
                node.machine.resume()
            self.say(f"woken: {[node.machine.number for node in stalled]}")
            self._watch(stalled)
            self.world.run_for(self.options["stall_s"])
        self.finish(report, _STALLS_LIMIT_S)
        if self.dropped_s:
            report.figures["woken and dropped after s, at most"] = max(self.dropped_s)
            report.figures["woken that had to drop"] = len(self.dropped_s)

    def _stop(self) -> list[SimulatedPNode]:
        nodes = self.swarm.nodes
        stalled = self.rng.sample(nodes, round(len(nodes) * self.options["share"]))
        first = next(iter(self.swarm.controllers(self.job)), None)
        if stalled and first is not None and self.rng.random() < 0.7:
            stalled[0] = next(node for node in nodes if node.machine is first)
        for node in stalled:
            node.machine.pause()
        self.say(f"stopped: {[node.machine.number for node in stalled]}")
        return stalled

    def _jump(self) -> None:
        node, offset_s = self.rng.choice(self.swarm.nodes), self.options["offset_s"]
        node.machine.clock.offset_s = self.rng.uniform(-offset_s, offset_s)

    def _watch(self, woken: list[SimulatedPNode]) -> None:
        """Measures how long resumed nodes keep VNodes that the newest claim has reassigned."""
        since = self.world.now
        waiting = dict.fromkeys(node for node in woken if self._has_lost(node))

        def poll() -> None:
            for node in list(waiting):
                if not self._has_lost(node):
                    del waiting[node]
                    self.dropped_s.append(self.world.now - since)
            if waiting:
                self.world.after(_STALL_POLL_S, poll)

        poll()

    def _has_lost(self, node: SimulatedPNode) -> bool:
        newest = self.swarm.newest(self.job)
        assert newest is not None
        return any(
            newest.placement.get(row.vnode) != node.machine.peer_id or row.term < newest.term
            for row in node.host.hosted()
        )


SCENARIO = Scenario(
    "stalls",
    "stalls, clock skew, and duplicated or late messages must yield one history",
    _Stalls.run,
    nodes=10,
    nodes_min=5,
    nodes_max=200,
    options={
        "share": 0.2,  # the fraction of machines that stall
        "stall_s": 10.0,
        "times": 2.0,
        "offset_s": 0.0,  # maximum wall clock error
        "drift": 0.0,
        "repeats": 0.0,  # the fraction of messages that are duplicated, reordered or replayed
        "steps": 30.0,
        "compute_s": 0.05,
        "log": 0.0,
    },
)
