"""Leader takeover: the orchestrator crashes before or after each of its effects.

There are two runs for each effect that the controller emits in a fault-free run, one crashing
before it and one after. The crash is a kill -9 or a power loss.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from itertools import product

from p2pnet.orchestrator import controller_events as m
from p2pnet.sim.scenario import Report, Scenario
from p2pnet.sim.training_simulation import TrainingSimulation
from p2pnet.testing.environment.world import Machine, World

_NOTICED_S = (1.0, 6.0)  # range of the failure detection delay
_POLL_S = 0.5  # the membership model's polling interval
_TAKEOVER_S = 10.0  # the time allowed for a takeover after the lease expires
_RUN_LIMIT_S = 120.0


class _Crash(TrainingSimulation):
    """One run, in which the orchestrator crashes before or after its effect number `point`."""

    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        super().__init__(World(seed), nodes, options, late_s=_NOTICED_S)
        self.point, self.after = round(options["point"]), bool(options["after"])
        self.points = 0  # the number of crash points passed
        self.died = ""
        self.swarm.crash_point = self._crash_point

    def _crash_point(
        self, machine: Machine, effect: m.Effect, done: bool
    ) -> Callable[[], None] | None:
        if done is not self.after:
            return None
        self.points += 1
        if self.points - 1 != self.point:
            return None
        self.died = f"{'after' if done else 'before'} effect {self.point}, {type(effect).__name__}"
        return partial(self._crash, machine)

    def _crash(self, machine: Machine) -> None:
        self.say(f"dies {self.died}")
        self.lost(machine)
        (machine.vanish if self.point % 3 == 2 else machine.kill)()
        if self.options["back_s"]:
            self.world.after(self.options["back_s"], machine.restart)

    def play(self, report: Report) -> None:
        self.swarm.submit(steps=round(self.options["steps"]), cut_every=2)
        self.finish(report, _RUN_LIMIT_S)
        for took_s in self.takeover_s:
            limit_s = _NOTICED_S[1] + _POLL_S + _TAKEOVER_S
            report.expect(took_s <= limit_s, f"taken over {took_s:.1f} s after the death")


def _run(report: Report, options: Mapping[str, float]) -> None:
    def crash_at(point: int, after: bool) -> _Crash:
        run = _Crash(report.nodes, report.seed, {**options, "point": point, "after": after})
        part = Report(report.name, report.nodes, report.seed)
        run.evaluate(part)
        report.trace = run.world.trace
        replay = f"--option point={point} --option after={after:d}"
        report.failures += [f"{run.died}: {failure} ({replay})" for failure in part.failures]
        return run

    if options["point"] >= 0:
        crash_at(round(options["point"]), bool(options["after"])).add_figures(report)
        return
    baseline = crash_at(-1, False)
    points = list(product(range(baseline.points), (False, True)))
    baseline.takeover_s = [took_s for point in points for took_s in crash_at(*point).takeover_s]
    baseline.add_figures(report)
    report.figures |= {"crash points": baseline.points, "runs": len(points)}


SCENARIO = Scenario(
    "takeover",
    "the orchestrator crashes at every possible point: does another take over?",
    _run,
    nodes=6,
    nodes_min=4,
    nodes_max=64,
    options={
        "steps": 4.0,
        "point": -1.0,  # the effect at which it crashes; -1: each one, in separate runs
        "after": 0.0,  # 1: crash after the effect, 0: before it
        "back_s": 0.0,  # it restarts after this time; 0: never
        "homes": 0.0,  # the fraction of nodes behind NAT
        "log": 0.0,
    },
)
