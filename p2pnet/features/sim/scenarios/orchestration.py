"""A small swarm trains under all kinds of random faults.

First the seed injects faults while a job runs, which is sometimes submitted to two nodes at once.
Then all faults end, and the job must finish in time. Afterwards `checker.py` checks that there is
one history, that nothing acknowledged was lost, and that every state results from applying each
earlier step exactly once.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import itemgetter
from typing import TYPE_CHECKING

from p2pnet.features.sim.faults import Faults, random_clock, random_world
from p2pnet.features.sim.scenario import Report, Scenario
from p2pnet.features.sim.training_simulation import TrainingSimulation
from p2pnet.testing.checker import Decided
from p2pnet.v1 import common_pb2

if TYPE_CHECKING:
    from p2pnet.features.sim.byzantine_orchestrator import ByzantineOrchestrator
    from p2pnet.features.sim.job import Job
    from p2pnet.testing.nodes.pnode import SimulatedPNode

_NODES_MIN = 5
_PAUSE_S = 0.7  # between two faults, on average


class _Storm(TrainingSimulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        world, rng = random_world(seed, "orchestration")
        self.rng = rng
        wrong = rng.random() < 0.5
        super().__init__(
            world,
            min(rng.randint(_NODES_MIN, nodes) for _ in range(2)),
            options,
            clock=lambda number: random_clock(rng, wrong=wrong),
            gossip=rng.random() < options["gossip"],
            wrong=rng.choice((0.0, 0.0, 0.01)),
            replays=rng.choice((0.0, 0.1, 0.5)),
        )
        # Losing the disk would lose the key too, which makes the machine a different peer.
        machines = list(world.machines)
        self.faults = Faults(world, machines, world.rng_of("faults"), keep_disks=True)
        self.byzantine: ByzantineOrchestrator | None = None

    def _corrupt(self, node: SimulatedPNode) -> ByzantineOrchestrator:
        from p2pnet.features.sim.byzantine_orchestrator import ByzantineOrchestrator

        job, who = self.job, node.machine.peer_id

        def saw(entry: common_pb2.Signed) -> None:
            self.swarm.saw(job.network_id, Decided(who, entry))

        return ByzantineOrchestrator(
            node, job.manifest, job.graph, self.world.rng_of("villain"), saw
        )

    def _submit(self) -> Job:
        rng = self.rng
        orchestrators = (0, 1) if rng.random() < 0.3 else (0,)
        replicas, shards = rng.choice(((1, 1), (1, 1), (2, 1), (3, 4)))
        return self.swarm.submit(
            steps=rng.randint(3, round(self.options["steps"])),
            vnodes=rng.randint(2, 4),
            cut_every=rng.randint(1, 3),
            orchestrators=orchestrators,
            replicas=replicas,
            shards=shards,
        )

    def _drain(self, node: SimulatedPNode) -> None:
        """Drains a node, which then restarts."""
        self.say(f"{node.machine.number} drains")
        node.leave()

    def play(self, report: Report) -> None:
        """Injects faults, then stops them and waits for the job to finish."""
        self.job = self._submit()
        if self.rng.random() < self.options["villains"]:
            self.byzantine = self._corrupt(self.rng.choice(self.swarm.nodes))
        end = self.world.now + self.options["storm_s"]
        while self.world.now < end:
            self.world.run_for(self.rng.expovariate(1.0 / _PAUSE_S))
            if self.rng.random() < self.options["faults"]:
                self.faults.inject()
            elif self.rng.random() < self.options["drains"]:
                self._drain(self.rng.choice(self.swarm.nodes))
            elif self.byzantine is not None and self.byzantine.able:
                self.say(f"Byzantine orchestrator: {self.byzantine.inject()}")
        self.faults.stop_all()
        for node in self.swarm.nodes:
            if not node.machine.alive:
                node.machine.restart()
        took_s = self.finish(report, self.options["recover_s"])
        report.figures["done after s"] = -1.0 if took_s is None else took_s

    def add_figures(self, report: Report) -> None:
        report.figures |= {"machines": len(self.swarm.nodes), "faults": len(self.faults.log)}
        self.log = sorted(self.log + self.faults.log, key=itemgetter(0))
        super().add_figures(report)


SCENARIO = Scenario(
    "orchestration",
    "training under all kinds of random faults: one history, and do jobs finish?",
    _Storm.run,
    nodes=8,
    nodes_min=_NODES_MIN,
    nodes_max=64,
    options={
        "storm_s": 12.0,
        "steps": 8.0,
        "faults": 0.7,  # the fraction of disruptions that are faults
        "drains": 0.1,  # the fraction of the remaining disruptions that are drains
        "villains": 0.5,  # the fraction of seeds with a Byzantine orchestrator
        "gossip": 0.0,  # the fraction of seeds that use the real membership core
        "recover_s": 200.0,
        "log": 0.0,  # 1: list the faults and the orchestrators' events
    },
)
