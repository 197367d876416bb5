"""Two orchestrators race for one network, and the log must pick one.

Either the network is submitted to both at once, or its orchestrator dies and two nodes that
consider each other dead both attempt the takeover.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.sim.faults import random_clock, random_world
from p2pnet.sim.scenario import Report, Scenario
from p2pnet.sim.training_simulation import TrainingSimulation

_LEASES_S = 20.0  # two leases: one must have won by then
_SUSPECTED_S = (5.0, 10.0)  # must end: a node that sees too few hosts cannot place the network
_RUN_LIMIT_S = 120.0
_MOVES_MAX = 2  # per VNode


class _Race(TrainingSimulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        world, rng = random_world(seed, "race")
        self.rng = rng
        wrong = rng.random() < 0.5
        super().__init__(
            world,
            nodes,
            options,
            clock=lambda number: random_clock(rng, wrong=wrong),
            late_s=(0.2, 3.0),
            submit_timeout_s=2.0,
        )
        self.submitted_twice = rng.random() < 0.5

    def play(self, report: Report) -> None:
        """Runs the race and finishes the job."""
        rng, machines = self.rng, [node.machine for node in self.swarm.nodes]
        steps, racers = round(self.options["steps"]), (0, 1) if self.submitted_twice else (0,)
        self.job = self.swarm.submit(steps=steps, cut_every=2, orchestrators=racers)
        if rng.random() < 0.5:  # cut the link between the two, in one or both directions
            one, other = machines[:2]
            self.world.links.cut(one, other, both_ways=rng.random() < 0.5)
            self.world.after(rng.uniform(0.5, 6.0), self.world.links.repair, one, other)
        if not self.submitted_twice:
            self.world.run_for(rng.uniform(0.5, 4.0))
            assert self.swarm.oracle is not None
            for machine in machines:  # most nodes suspect most others, so many attempt a takeover
                for other in machines:
                    if other is not machine and rng.random() < 0.6:
                        self.swarm.oracle.suspect(machine, other, rng.uniform(*_SUSPECTED_S))
            if rng.random() < 0.7:
                self.kill(machines[0])
        began_s = self.world.now
        self.world.run(
            lambda: self.job.done or self.world.now > began_s + _LEASES_S, _RUN_LIMIT_S, every_s=0.2
        )
        busy = [state.term for state in self.swarm.controllers(self.job).values() if state.ready]
        winners = busy.count(max(busy, default=0))
        has_winner = winners <= 1 and (self.job.done or bool(busy))
        report.expect(has_winner, f"{_LEASES_S:g} s later nobody has won")
        self.finish(report, _RUN_LIMIT_S)
        moves_max = _MOVES_MAX + (not self.submitted_twice)  # one more if a host has died
        for vnode, times in self.job.relocated.items():
            report.expect(times <= moves_max, f"{vnode} was moved {times} times")


SCENARIO = Scenario(
    "race",
    "two orchestrators race for one network: exactly one must win",
    _Race.run,
    nodes=5,
    nodes_min=4,
    nodes_max=64,
    options={"steps": 4.0, "log": 0.0},
)
