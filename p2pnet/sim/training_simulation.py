"""Measurements and checks shared by the orchestration scenarios."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from p2pnet.base import keys
from p2pnet.orchestrator.controller_events import EmitEvent
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.sim.job import Job
from p2pnet.sim.scenario import Report, Simulation
from p2pnet.sim.swarm_builder import Peer
from p2pnet.sim.training_swarm import TrainingSwarm
from p2pnet.testing.environment.world import Machine, World
from p2pnet.v1 import common_pb2

_JOB_POLL_S = 0.2
_LOGGED_FIELDS = ("epoch", "slot", "step", "reason", "vnode", "host")


class TrainingSimulation(Simulation):
    """Base class of training scenarios: measures recovery times and records who commits.

    `options` are the scenario's, and `settings` go to `TrainingSwarm`. Nodes and jobs exist only
    during `play`.

    Attributes:
        relocation_s: per lost VNode, the time from its host's death to the next decided step.
        takeover_s: the time from an orchestrator's death (or from when others learn its claim)
            to a successor's claim.
        log: human-readable events.
    """

    job: Job

    def __init__(
        self,
        world: World,
        nodes: int | Sequence[Peer],
        options: Mapping[str, float],
        **settings: Any,
    ) -> None:
        shared = {key: options[key] for key in ("gossip", "compute_s", "homes") if key in options}
        self.swarm = TrainingSwarm(world, nodes, **(shared | settings))
        self.options = options
        self.world = world
        self.relocation_s: list[float] = []
        self.takeover_s: list[float] = []
        self.committed: list[tuple[float, int]] = []  # (time, machine number)
        self.log: list[tuple[float, str]] = []
        self._unhosted: dict[tuple[str, str], tuple[float, str]] = {}  # (time of loss, lost host)
        self._leaderless: dict[str, tuple[float, str]] = {}
        self._known: dict[str, None] = {}  # networks whose claim another peer has learned
        self.swarm.on_event = self._on_event
        self.swarm.on_decided = self._decided

    def say(self, what: str) -> None:
        """Adds a line to the log."""
        self.log.append((self.world.now, what))

    def lost(self, machine: Machine) -> None:
        """Starts the recovery timers. Call this just before a machine dies."""
        me, now = machine.peer_id, self.world.now
        for job in self.swarm.jobs.values():
            found = self.swarm.controllers(job)
            newest = max(found, key=lambda machine: found[machine].term, default=None)
            if newest is None or job.done:
                continue
            for vnode, host in found[newest].placement.items():
                if host == me:
                    self._unhosted.setdefault((job.network_id, vnode), (now, me))
            if newest is machine:
                self._leaderless.setdefault(job.network_id, (now, me))

    def kill(self, machine: Machine) -> None:
        """Kills a machine's process (kill -9)."""
        if machine.alive:
            self.say(f"kill {machine.number}")
            self.lost(machine)
            machine.kill()

    def end(self, job: Job) -> None:
        """Discards a finished job's pending measurements."""
        for at in [at for at in self._unhosted if at[0] == job.network_id]:
            del self._unhosted[at]
        self._leaderless.pop(job.network_id, None)

    def _decided(self, network_id: str, who: str, entry: common_pb2.Signed) -> None:
        # A claim that no other peer knows has no successor, so measure from when one learns it.
        if network_id not in self._known and keys.peer_id_of(entry.public_key) != who:
            self._known[network_id] = None
            if network_id in self._leaderless:
                self._leaderless[network_id] = self.world.now, self._leaderless[network_id][1]

    def _on_event(self, machine: Machine, network: ControllerState, emitted: EmitEvent) -> None:
        now, network_id = self.world.now, network.network_id
        job, fields = self.swarm.jobs[network_id], emitted.fields
        details = " ".join(f"{key}={fields[key]}" for key in fields if key in _LOGGED_FIELDS)
        self.say(f"    {machine.number} {emitted.event} {details}")
        if emitted.event == "claimed":
            job.claims += 1
            if network_id in self._leaderless:
                since, who = self._leaderless[network_id]
                if machine.peer_id != who:
                    del self._leaderless[network_id]
                    self.takeover_s.append(now - since)
        elif emitted.event == "relocated":
            job.relocated[str(fields["vnode"])] += 1
        elif emitted.event == "decided":
            placement = network.placement
            for at, (since, who) in list(self._unhosted.items()):
                if at[0] == network_id and placement.get(at[1]) != who:
                    del self._unhosted[at]
                    self.relocation_s.append(now - since)
        elif emitted.event == "committed":
            job.commits += 1
            if network.term:
                self.committed.append((now, machine.number))

    # The report

    def evaluate(self, report: Report) -> None:
        """Plays the scenario, checks its history and adds the common figures."""
        with report.catching(self.world), self.swarm.running():
            self.play(report)
        report.failures += self.swarm.failures()
        for job in self.swarm.jobs.values():
            report.expect(not job.gave_up, f"a feeder gave up: {job.gave_up}")
        self.add_figures(report)

    def finish(self, report: Report, limit_s: float) -> float | None:
        """Waits for all jobs. Returns the elapsed time, or None with a failure on timeout."""
        jobs = list(self.swarm.jobs.values())
        took_s = self.world.run(lambda: all(job.done for job in jobs), limit_s, every_s=_JOB_POLL_S)
        done = sum(job.done for job in jobs)
        report.expect(
            took_s is not None,
            f"{limit_s:g} s later {len(jobs) - done} of {len(jobs)} jobs are not done",
        )
        return took_s

    def add_figures(self, report: Report) -> None:
        """Adds the figures common to these scenarios."""
        jobs = self.swarm.jobs.values()
        report.figures |= {
            "virtual seconds": self.world.now,
            "events": self.world.events,
            "jobs": len(jobs),
            "steps": sum(job.steps for job in jobs),
            "claims": sum(job.claims for job in jobs),
            "commits": sum(job.commits for job in jobs),
            "relocations": sum(job.relocated.total() for job in jobs),
        }
        for name, values in (("relocation", self.relocation_s), ("takeover", self.takeover_s)):
            if values:
                report.add_quantiles(name + " {} s", values)
                report.series[f"{name} s"] = list(values)
        if self.options["log"]:
            report.figures |= {
                f"{at:9.3f} s {number}": what for number, (at, what) in enumerate(self.log)
            }
