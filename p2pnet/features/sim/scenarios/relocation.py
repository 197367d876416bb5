"""A third of a swarm dies in the middle of training, and later another (RELIABILITY, R4).

A majority of each log's keepers survives, and at least one holder of each committed state: without
them nothing could be decided or continued.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.features.sim.environment.links import Links
from p2pnet.features.sim.environment.machine import Machine
from p2pnet.features.sim.environment.world import World
from p2pnet.features.sim.orchestration_checks import Drill
from p2pnet.features.sim.scenario import Report, Scenario

_BEGIN_S = 5.0
_APART_S = 30.0


class _Relocation:
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        self.options = options
        self.world = World(seed, Links(loss=options["loss"]))
        self.rng = self.world.rng_of("relocation")
        self.drill = Drill(
            self.world, nodes, gossip=bool(options["gossip"]), compute_s=options["compute_s"]
        )
        self.swarm = self.drill.swarm

    def play(self, report: Report) -> None:
        """Kills nodes, kills more, and lets some return."""
        nodes, options = len(self.swarm.nodes), self.options
        for number in range(round(options["jobs"])):
            self.swarm.submit(
                name=f"job{number}",
                steps=round(options["steps"]),
                vnodes=round(options["vnodes"]),
                cut_every=5,
                replicas=round(options["copies"]),
                shards=round(options["copies"]),
                orchestrators=(number % nodes,),
            )
        kills = round(nodes * options["kills"])
        self.world.run_for(_BEGIN_S)
        first = self._kill(kills)
        self.world.run_for(_APART_S)
        self._kill(kills)
        for machine in first:
            self.drill.say(f"restart {machine.number}")
            machine.restart()
        self.drill.finish(report, self.options["limit_s"])

    def _kill(self, count: int) -> list[Machine]:
        up = [node.machine for node in self.swarm.nodes if node.machine.alive]
        killed: list[Machine] = []
        for machine in self.rng.sample(up, len(up)):
            if len(killed) < count and self._can_spare(machine):
                killed.append(machine)
                self.drill.kill(machine)
        return killed

    def _can_spare(self, machine: Machine) -> bool:
        """Whether every log keeps a majority without it, and every committed state a holder."""
        others = {node.machine.peer_id for node in self.swarm.nodes if node.machine.alive}
        others.discard(machine.peer_id)
        for job in self.swarm.jobs.values():
            newest = self.swarm.newest(job)
            if newest is None:
                continue
            left = [log_replica for log_replica in newest.log_replicas if log_replica in others]
            if 2 * len(left) <= len(newest.log_replicas):
                return False
            states = newest.commit.states.values() if newest.commit is not None else ()
            if any(others.isdisjoint(state.holders) for state in states):
                return False
        return True


def _run(report: Report, options: Mapping[str, float]) -> None:
    relocation = _Relocation(report.nodes, report.seed, options)
    relocation.drill.play(report, relocation.play, options)
    report.figures["VNodes that lost their host"] = len(relocation.drill.relocation_s)


SCENARIO = Scenario(
    "relocation",
    "a third of a swarm dies while it trains, then another: are all jobs done?",
    _run,
    nodes=32,
    nodes_min=8,
    nodes_max=1000,
    options={
        "jobs": 2.0,
        "steps": 60.0,
        "vnodes": 6.0,
        "compute_s": 0.03,  # of each piece of a step
        "copies": 1.0,  # of each network, which compute together
        "kills": 0.3125,  # the share of nodes that dies, twice
        "loss": 0.01,
        "gossip": 0.0,  # 1: the shipped membership
        "limit_s": 600.0,
        "log": 0.0,
    },
)
