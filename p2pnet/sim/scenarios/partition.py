"""A training swarm is partitioned, and then heals.

`kind` 0: two halves; 1: the orchestrator against all others; 2: a ring, in which each machine
reaches only its two neighbors; 3: an asymmetric partition, in which one half cannot receive from
the other; 4: two hosts of the network cannot reach each other, but all others reach both.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise

from p2pnet.sim.scenario import Report, Scenario
from p2pnet.sim.training_simulation import TrainingSimulation
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import Machine, World

_BEGIN_S = 3.0
_ONE_LEADER_S = 30.0
_PARTITION_LIMIT_S = 300.0
_HALVES, _ALONE, _RING, _ASYMMETRIC, _PAIR = range(5)


class _Partition(TrainingSimulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        super().__init__(World(seed, Links(loss=0.01)), nodes, options)
        self.rng = self.world.rng_of("partition")

    def play(self, report: Report) -> None:
        """Partitions the swarm, heals it and finishes the job."""
        steps, kind = round(self.options["steps"]), round(self.options["kind"])
        self.job = self.swarm.submit(steps=steps, vnodes=4, cut_every=3)
        self.world.run_for(_BEGIN_S)
        if kind == _PAIR:  # wait until the network has hosts
            self.world.run(self._has_one_leader, _ONE_LEADER_S, every_s=0.2)
        sides = self._partition(kind)
        began_s = self.world.now
        self.world.run_for(self.options["apart_s"])
        writers = {who for at, who in self.committed if at > began_s + 1.0}
        if kind == _PAIR:
            report.expect(bool(writers), "a cut between two hosts stops all commits")
        wrote = [side for side in sides if any(machine.number in writers for machine in side)]
        report.expect(len(wrote) <= 1, "both sides of a partition have committed")
        self.world.links.heal()
        self.say("healed")
        took_s = self.world.run(self._has_one_leader, _ONE_LEADER_S, every_s=0.2)
        report.expect(took_s is not None, f"{_ONE_LEADER_S:g} s after healing, no single leader")
        report.figures["one view after s"] = took_s if took_s is not None else -1.0
        done_s = self.finish(report, _PARTITION_LIMIT_S)
        report.figures["done after s"] = done_s if done_s is not None else -1.0

    def _has_one_leader(self) -> bool:
        """Whether the job is done, or has exactly one orchestrator that is ready."""
        found = list(self.swarm.controllers(self.job).values())
        return self.job.done or (len(found) == 1 and found[0].ready)

    def _partition(self, kind: int) -> list[Sequence[Machine]]:
        links, machines = self.world.links, [node.machine for node in self.swarm.nodes]
        if kind == _PAIR:
            return self._cut_one_pair()
        feeder = self.job.feeder.machine
        shuffled = [*self.rng.sample(machines, len(machines)), feeder]
        if kind == _ALONE:
            one = list(self.swarm.controllers(self.job))[:1]
            other = [machine for machine in [*machines, feeder] if machine not in one]
        elif kind in (_HALVES, _ASYMMETRIC):
            one, other = shuffled[: len(machines) // 2], shuffled[len(machines) // 2 :]
        else:
            for number, machine in enumerate(shuffled):
                near = (shuffled[number - 1], machine, shuffled[(number + 1) % len(shuffled)])
                for far in shuffled:
                    if far not in near:
                        links.cut(machine, far)
            self.say("a ring")
            return []
        if kind == _ASYMMETRIC:
            for receiver in one:
                for sender in other:
                    links.cut(sender, receiver)
        else:
            links.split(one, other)
        self.say(f"partition: {[m.number for m in one]} | the others")
        return [one, other]

    def _cut_one_pair(self) -> list[Sequence[Machine]]:
        placement = next(iter(self.swarm.controllers(self.job).values())).placement
        hosts = [self.world.by_id[placement[vnode]] for vnode in self.job.graph.vnodes()]
        pairs = [(a, b) for a, b in pairwise(hosts) if a is not b]
        if pairs:
            one, other = self.rng.choice(pairs)
            self.world.links.cut(one, other, both_ways=True)
            self.say(f"{one.number} and {other.number} do not reach each other")
        return []


SCENARIO = Scenario(
    "partition",
    "a network partition during training: at most one side may commit",
    _Partition.run,
    nodes=32,
    nodes_min=6,
    nodes_max=200,
    options={
        "kind": 0.0,  # 0: halves, 1: orchestrator alone, 2: ring, 3: asymmetric, 4: one pair
        "apart_s": 60.0,
        "steps": 60.0,
        "compute_s": 0.05,
        "gossip": 0.0,
        "log": 0.0,
    },
)
