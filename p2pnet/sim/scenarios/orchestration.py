"""A small swarm trains under all kinds of random faults.

First the seed injects faults while a job runs, which is sometimes submitted to two nodes at once.
Then all faults end, and the job must finish in time. Afterwards `checker.py` checks that there is
one history, that nothing acknowledged was lost, and that every state results from applying each
earlier step exactly once.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import itemgetter

from p2pnet.sim.byzantine_orchestrator import ByzantineOrchestrator
from p2pnet.sim.faults import Faults, random_clock, random_world
from p2pnet.sim.scenario import Report, Scenario
from p2pnet.sim.training_simulation import TrainingSimulation

_SWARM_MIN = 5
_FAULT_EVERY_S = 0.7  # between two faults, on average


class _Storm(TrainingSimulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        world, rng = random_world(seed, "orchestration")
        self.rng = rng
        wrong = rng.random() < 0.5
        super().__init__(
            world,
            min(rng.randint(_SWARM_MIN, nodes) for _ in range(2)),
            options,
            clock=lambda number: random_clock(rng, wrong=wrong),
            gossip=rng.random() < options["gossip"],
            wrong=rng.choice((0.0, 0.0, 0.01)),
            replays=rng.choice((0.0, 0.1, 0.5)),
        )
        # Losing the disk would lose the key too, which makes the machine a different peer.
        self.faults = Faults(world, keep_disks=True)

    def _submit(self) -> None:
        rng = self.rng
        orchestrators = (0, 1) if rng.random() < 0.3 else (0,)
        replicas, shards = rng.choice(((1, 1), (1, 1), (2, 1), (3, 4)))
        self.job = self.swarm.submit(
            steps=rng.randint(3, round(self.options["steps"])),
            vnodes=rng.randint(2, 4),
            cut_every=rng.randint(1, 3),
            orchestrators=orchestrators,
            replicas=replicas,
            shards=shards,
        )

    def play(self, report: Report) -> None:
        """Injects faults, then stops them and waits for the job to finish."""
        self._submit()
        byzantine = None
        if self.rng.random() < self.options["villains"]:
            byzantine = ByzantineOrchestrator(self.rng.choice(self.swarm.nodes), self.job)
        end = self.world.now + self.options["storm_s"]
        while self.world.now < end:
            self.world.run_for(self.rng.expovariate(1.0 / _FAULT_EVERY_S))
            if self.rng.random() < self.options["faults"]:
                self.faults.inject()
            elif self.rng.random() < self.options["drains"]:
                node = self.rng.choice(self.swarm.nodes)
                self.say(f"{node.machine.number} drains")
                node.leave()  # and restarts
            elif byzantine is not None and byzantine.machine.running:
                self.say(f"Byzantine orchestrator: {byzantine.inject()}")
        self.faults.stop_all(restart=True)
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
    nodes_min=_SWARM_MIN,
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
