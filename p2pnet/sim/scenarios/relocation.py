"""A third of the swarm dies during training, and later another third.

A majority of each log's replicas and one holder of each committed state always survive, since no
progress is possible without them.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.sim.scenario import Report, Scenario
from p2pnet.sim.training_simulation import TrainingSimulation
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import Machine, World

_BEFORE_MOVE_S = 5.0
_BETWEEN_KILLS_S = 30.0


class _Relocation(TrainingSimulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        super().__init__(World(seed, Links(loss=options["loss"])), nodes, options)
        self.rng = self.world.rng_of("relocation")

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
        self.world.run_for(_BEFORE_MOVE_S)
        first = self._kill(kills)
        self.world.run_for(_BETWEEN_KILLS_S)
        self._kill(kills)
        for machine in first:
            self.say(f"restart {machine.number}")
            machine.restart()
        self.finish(report, self.options["limit_s"])
        report.figures["VNodes that lost their host"] = len(self.relocation_s)

    def _kill(self, count: int) -> list[Machine]:
        up = [node.machine for node in self.swarm.nodes if node.machine.alive]
        killed: list[Machine] = []
        for machine in self.rng.sample(up, len(up)):
            if len(killed) < count and self._can_spare(machine):
                killed.append(machine)
                self.kill(machine)
        return killed

    def _can_spare(self, machine: Machine) -> bool:
        """Whether every log would keep its quorum, and every committed state a holder."""
        others = {node.machine.peer_id for node in self.swarm.nodes if node.machine.alive}
        others.discard(machine.peer_id)
        for job in self.swarm.jobs.values():
            newest = self.swarm.newest(job)
            if newest is None:
                continue
            left = [replica for replica in newest.log_replicas if replica in others]
            if 2 * len(left) <= len(newest.log_replicas):
                return False
            states = newest.commit.states.values() if newest.commit is not None else ()
            if any(others.isdisjoint(state.holders) for state in states):
                return False
        return True


SCENARIO = Scenario(
    "relocation",
    "a third of the swarm dies during training, twice: do all jobs finish?",
    _Relocation.run,
    nodes=32,
    nodes_min=8,
    nodes_max=1000,
    options={
        "jobs": 2.0,
        "steps": 60.0,
        "vnodes": 6.0,
        "compute_s": 0.03,  # per computation within a step
        "copies": 1.0,  # data-parallel replicas of each network
        "kills": 0.3125,  # the fraction of nodes that die, twice
        "loss": 0.01,
        "gossip": 0.0,  # 1: use the real membership core
        "limit_s": 600.0,
        "log": 0.0,
    },
)
