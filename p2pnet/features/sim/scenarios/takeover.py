"""Leader takeover: the orchestrator crashes before or after each of its effects.

There are two runs for each effect that the controller emits in a fault-free run, one crashing
before it and one after. The crash is a kill -9 or a power loss.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from p2pnet.features.sim.environment.world import Machine, World
from p2pnet.features.sim.orchestration_checks import Drill
from p2pnet.features.sim.scenario import Report, Scenario
from p2pnet.orchestrator import controller_events as m

_LATE_S = (1.0, 6.0)  # range of the failure detection delay
_POLL_S = 0.5  # the membership model's polling interval
_TAKEOVER_S = 10.0  # the time allowed for a takeover after the lease expires
_LIMIT_S = 120.0


@dataclass
class _Run:
    drill: Drill
    points: int  # the number of crash points passed
    died: str


def _play(report: Report, options: Mapping[str, float], point: int, *, after: bool) -> _Run:
    world = World(report.seed)
    drill = Drill(world, report.nodes, late_s=_LATE_S, homes=options["homes"])
    points, died = 0, ""

    def crash(machine: Machine, effect: m.Effect, done: bool) -> Callable[[], None] | None:
        nonlocal points, died
        if done is not after:
            return None
        points += 1
        if points - 1 != point or died:
            return None
        died = f"{'after' if after else 'before'} effect {point}, {type(effect).__name__}"

        def end() -> None:
            drill.say(f"dies {died}")
            drill.lost(machine)
            (machine.vanish if point % 3 == 2 else machine.kill)()
            if options["back_s"]:
                world.after(options["back_s"], machine.restart)

        return end

    def play() -> None:
        drill.swarm.submit(steps=round(options["steps"]), cut_every=2)
        drill.finish(report, _LIMIT_S)

    drill.swarm.crash_point = crash
    before = len(report.failures)
    drill.judge(report, play)
    for took_s in drill.takeover_s:
        limit_s = _LATE_S[1] + _POLL_S + _TAKEOVER_S
        report.expect(took_s <= limit_s, f"taken over {took_s:.1f} s after the death")
    report.failures[before:] = [
        f"{died}: {failure} (--option point={point} --option after={after:d})"
        for failure in report.failures[before:]
    ]
    return _Run(drill, points, died)


def _run(report: Report, options: Mapping[str, float]) -> None:
    if options["point"] >= 0:
        one = _play(report, options, round(options["point"]), after=bool(options["after"]))
        one.drill.figures(report, log=bool(options["log"]))
        return
    quiet = _play(report, options, -1, after=False)
    took_s: list[float] = []
    runs = 0
    for point in range(quiet.points):
        for after in (False, True):
            run = _play(report, options, point, after=after)
            took_s += run.drill.takeover_s
            runs += 1
    quiet.drill.takeover_s = took_s
    quiet.drill.figures(report, log=bool(options["log"]))
    report.figures["crash points"] = quiet.points
    report.figures["runs"] = runs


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
