"""Measurements and checks shared by the orchestration scenarios."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from p2pnet.base import keys
from p2pnet.features.sim.environment.machine import Machine
from p2pnet.features.sim.environment.world import World
from p2pnet.features.sim.scenario import Report, quantile
from p2pnet.features.sim.swarm_builder import Peer
from p2pnet.v1 import common_pb2

if TYPE_CHECKING:
    from p2pnet.features.sim.job import Job
    from p2pnet.orchestrator.controller_state import ControllerState

_LOOK_S = 0.2
_NOTED = ("epoch", "slot", "step", "reason", "vnode", "host")


class Drill:
    """A swarm, watched: measures recovery times, and records who wrote what.

    `options`: those of `Orchestra`. Nodes and jobs are there while `judge` plays.

    Attributes:
        relocation_s: from a host's death to the next step decided without it, once for each of
            its VNodes; `takeover_s`: from an orchestrator's death (or from when others know its
            claim) to another's claim; `log`: events, for people.
    """

    def __init__(self, world: World, nodes: int | Sequence[Peer], **options: Any) -> None:
        # Here, because shells load gRPC, and other scenarios should not wait for that.
        from p2pnet.features.sim.training_swarm import Orchestra

        self.swarm = Orchestra(world, nodes, **options)
        self.world = world
        self.relocation_s: list[float] = []
        self.takeover_s: list[float] = []
        self.committed: list[tuple[float, int, int]] = []  # (when, machine, step)
        self.log: list[tuple[float, str]] = []
        self._homeless: dict[tuple[str, str], tuple[float, str]] = {}  # since when, of whom
        self._headless: dict[str, tuple[float, str]] = {}
        self._known: dict[str, None] = {}  # networks whose claim anybody else knows
        self.swarm.note_watchers.append(self._noted)
        self.swarm.decided_watchers.append(self._decided)

    def say(self, what: str) -> None:
        """Adds a line to the log."""
        self.log.append((self.world.now, what))

    def lost(self, machine: Machine) -> None:
        """Called just before a machine dies."""
        me, now = machine.peer_id, self.world.now
        for job in self.swarm.jobs.values():
            found = self.swarm.conductors(job)
            newest = max(found, key=lambda machine: found[machine].term, default=None)
            if newest is None or job.done:
                continue
            for vnode, host in found[newest].placement.items():
                if host == me:
                    self._homeless.setdefault((job.network_id, vnode), (now, me))
            if newest is machine:
                self._headless.setdefault(job.network_id, (now, me))

    def kill(self, machine: Machine) -> None:
        """Kills its process (kill -9)."""
        if machine.alive:
            self.say(f"kill {machine.number}")
            self.lost(machine)
            machine.kill()

    def end(self, job: Job) -> None:
        """Ends a job; pending measurements do not count."""
        for at in [at for at in self._homeless if at[0] == job.network_id]:
            del self._homeless[at]
        self._headless.pop(job.network_id, None)

    def _decided(self, network_id: str, who: str, entry: common_pb2.Signed) -> None:
        # A claim that nobody else knows has no successor, so measure from when others know it.
        if network_id not in self._known and keys.peer_id_of(entry.public_key) != who:
            self._known[network_id] = None
            if network_id in self._headless:
                self._headless[network_id] = self.world.now, self._headless[network_id][1]

    def _noted(
        self,
        machine: Machine,
        network: ControllerState,
        event: str,
        fields: Mapping[str, object],
    ) -> None:
        now, network_id = self.world.now, network.network_id
        said = " ".join(f"{key}={fields[key]}" for key in fields if key in _NOTED)
        self.say(f"    {machine.number} {event} {said}")
        if event == "claimed" and network_id in self._headless:
            since, who = self._headless[network_id]
            if machine.peer_id != who:
                del self._headless[network_id]
                self.takeover_s.append(now - since)
        elif event == "decided":
            placement = network.placement
            for at, (since, who) in list(self._homeless.items()):
                if at[0] == network_id and placement.get(at[1]) != who:
                    del self._homeless[at]
                    self.relocation_s.append(now - since)
        elif event == "committed" and network.term:
            self.committed.append((now, machine.number, int(str(fields["step"]))))

    # The report

    def play(
        self, report: Report, play: Callable[[Report], None], options: Mapping[str, float]
    ) -> None:
        """Plays a scenario, judges it, and adds its figures."""
        self.judge(report, lambda: play(report))
        self.figures(report, log=bool(options["log"]))

    def judge(self, report: Report, play: Callable[[], None]) -> None:
        """Plays the scenario and notes all failures. Any exception of a core counts as one."""
        try:
            with self.swarm.running():
                play()
        except Exception as error:
            where = traceback.extract_tb(error.__traceback__)[-1]
            report.failures.append(
                f"at {self.world.now:.3f} s: {type(error).__name__}: {error} "
                f"({where.filename.rpartition('p2pnet/')[2]}:{where.lineno})"
            )
        report.failures += self.swarm.uncaught()
        report.failures += [str(violation) for violation in self.swarm.violations()]
        for job in self.swarm.jobs.values():
            report.expect(not job.gave_up, f"a feeder gave up: {job.gave_up}")
        report.trace = self.world.trace

    def finish(self, report: Report, limit_s: float) -> float | None:
        """Waits for all jobs; returns how long that took, or None and a failure if too long."""
        jobs = list(self.swarm.jobs.values())
        took_s = self.world.run(lambda: all(job.done for job in jobs), limit_s, every_s=_LOOK_S)
        done = sum(job.done for job in jobs)
        report.expect(
            took_s is not None,
            f"{limit_s:g} s later {len(jobs) - done} of {len(jobs)} jobs are not done",
        )
        return took_s

    def figures(self, report: Report, *, log: bool) -> None:
        """Adds the figures common to these scenarios."""
        jobs = self.swarm.jobs.values()
        report.figures |= {
            "virtual seconds": self.world.now,
            "events": self.world.events,
            "jobs": len(jobs),
            "steps": sum(job.steps for job in jobs),
            "claims": sum(job.claims for job in jobs),
            "commits": sum(job.commits for job in jobs),
            "relocations": sum(sum(job.relocated.values()) for job in jobs),
        }
        for name, values in (("relocation", self.relocation_s), ("takeover", self.takeover_s)):
            if values:
                report.figures |= {
                    f"{name} p50 s": quantile(values, 0.5),
                    f"{name} p99 s": quantile(values, 0.99),
                }
                report.series[f"{name} s"] = list(values)
        if log:
            report.figures |= {
                f"{at:9.3f} s {number}": what for number, (at, what) in enumerate(self.log)
            }
