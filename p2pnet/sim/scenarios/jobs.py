"""A stream of training jobs under churn.

Sessions of churning nodes are exponentially distributed, and end with a kill or a power loss. The
owner cancels each finished network. The first job runs before the churn starts, and gives the
baseline duration.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnet.sim.job import Job
from p2pnet.sim.scenario import Report, Scenario, share
from p2pnet.sim.training_simulation import TrainingSimulation
from p2pnet.testing.environment.links import Links
from p2pnet.testing.environment.world import Machine, World

_BASELINE_LIMIT_S = 600.0
_LATER = 3.0  # wait this many baseline durations for the last jobs
_IN_TIME = 2.0
_IN_TIME_SHARE = 0.99
_CANCEL_AFTER_S = 5.0
_MINUTE_S = 60.0


class _Jobs(TrainingSimulation):
    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        super().__init__(World(seed, Links(loss=options["loss"])), nodes, options)
        self.rng = self.world.rng_of("jobs")
        self.ended = 0  # sessions

    def play(self, report: Report) -> None:
        """Runs one job without churn, then many with it."""
        first = self._submit()
        baseline_s = self.world.run(lambda: first.done, _BASELINE_LIMIT_S, every_s=0.2)
        report.expect(baseline_s is not None, "an undisturbed job is not done")
        baseline_s = baseline_s or _BASELINE_LIMIT_S
        for node in self.swarm.nodes:
            if self.rng.random() < self.options["churning"]:
                self._session(node.machine)
        began_s, every_s = self.world.now, self.options["every_s"]
        while self.world.now < began_s + self.options["duration_s"]:
            self._submit()
            self.world.run_for(self.rng.expovariate(1.0 / every_s))
        churn_s = self.world.now - began_s
        jobs = list(self.swarm.jobs.values())
        self.world.run(lambda: all(job.done for job in jobs), _LATER * baseline_s, every_s=1.0)
        took_s = [
            (job.finished_s if job.finished_s is not None else self.world.now) - job.began_s
            for job in jobs
        ]
        done = sum(job.done for job in jobs)
        report.expect(done == len(jobs), f"{len(jobs) - done} of {len(jobs)} jobs are not done")
        in_time = share(sum(seconds <= _IN_TIME * baseline_s for seconds in took_s), len(took_s))
        report.expect(in_time >= _IN_TIME_SHARE, f"only {in_time:.1%} of jobs finished in time")
        moved = sum(job.relocated.total() for job in jobs)
        report.add_quantiles("a job took s, {}", took_s)
        report.figures |= {
            "sessions that ended": self.ended,
            "a job takes s, undisturbed": baseline_s,
            "in twice its time": in_time,
            "relocations an hour": moved * 3600.0 / max(_MINUTE_S, churn_s),
        }

    def _submit(self) -> Job:
        up = [number for number, n in enumerate(self.swarm.nodes) if n.machine.running]
        job = self.swarm.submit(
            name=f"job{len(self.swarm.jobs)}",
            steps=round(self.options["steps"]),
            vnodes=round(self.options["vnodes"]),
            cut_every=5,
            orchestrators=(self.rng.choice(up),),
        )
        self.world.after(_CANCEL_AFTER_S, self._cancel, job)
        return job

    def _cancel(self, job: Job) -> None:
        if job.done:
            self.end(job)
            self.swarm.cancel(job)
            if not self.swarm.controllers(job):
                return
        self.world.after(_CANCEL_AFTER_S, self._cancel, job)

    # Sessions

    def _session(self, machine: Machine) -> None:
        lasts_s = self.rng.expovariate(1.0 / self.options["session_s"])
        self.world.after(lasts_s, self._end, machine)

    def _end(self, machine: Machine) -> None:
        self.ended += 1
        self.lost(machine)
        if self.rng.random() < 0.5:
            machine.kill()
        else:
            machine.vanish()
        off_s = self.rng.expovariate(1.0 / self.options["off_s"])
        self.world.after(off_s, self._restart, machine)

    def _restart(self, machine: Machine) -> None:
        machine.restart()
        self._session(machine)


SCENARIO = Scenario(
    "jobs",
    "many jobs under churn: do they finish, and how often are VNodes relocated?",
    _Jobs.run,
    nodes=40,
    nodes_min=8,
    nodes_max=1000,
    options={
        "duration_s": 600.0,
        "every_s": 60.0,  # mean time between submissions
        "steps": 60.0,
        "vnodes": 4.0,
        "compute_s": 0.1,
        "churning": 0.2,  # the fraction of nodes that churn
        "session_s": 600.0,
        "off_s": 60.0,
        "loss": 0.01,
        "gossip": 0.0,
        "log": 0.0,
    },
)
