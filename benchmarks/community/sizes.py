"""Adapters' jobs of random sizes in the simulator, each against its limit. Times are virtual.

At the limit, transfers take no time and nobody waits: as many machines train as verification leaves
free, and they divide each batch evenly. Each of them still pays a step's fixed cost.

The machines are equal, have home links and the base model, and have earned their standing. The
model has few layers, but its adapter has the 2.4 million values of SmolLM2-135M's.
"""

from __future__ import annotations

import random
import statistics
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from benchmarks.community.costs import Costs, adapter_of
from benchmarks.community.simulated import COMMUNITY, Span, time_job
from benchmarks.community.swarm import Computer, Setup
from benchmarks.community.workload import llama
from benchmarks.runtime.results import Line, Results, Run, summarize
from p2pnet.rounds.community.orchestrator.trust import REGISTERED_RATE
from p2pnet.rounds.planning.trainer_slots import average_trainers

_MODEL, _RANK = llama(576, 1536, 2, 9), 110
_PARAMETER_S, _BYTE_S = 15e-9, 2e-9  # see `Costs`


@dataclass(frozen=True)
class Job:
    """A job and its machines, of which one is trusted.

    Attributes:
        sample_s, step_s: see `Costs`.
    """

    machines: int
    is_registered: bool
    batch: int
    steps: int
    sample_s: float
    step_s: float

    @classmethod
    def drawn(cls, seed: int) -> Job:
        """A step's fixed cost is that of a quarter of a sample to two samples."""
        rng = random.Random(seed)
        sample_s = rng.choice((1.0, 2.0, 4.0))
        return cls(
            machines=rng.randint(3, 20),
            is_registered=seed % 2 == 0,
            batch=rng.choice((4, 8, 16, 32, 64)),
            steps=rng.choice((20, 50, 100, 200)),
            sample_s=sample_s,
            step_s=sample_s * rng.choice((0.25, 1.0, 2.0)),
        )

    @property
    def alone_s(self) -> float:
        """The time of a bare training loop on one machine."""
        return self.steps * (self.step_s + self.batch * self.sample_s)

    @property
    def limit_s(self) -> float:
        """The least time on all machines."""
        replays = REGISTERED_RATE if self.is_registered else 1.0
        trainers = min(self.batch, average_trainers(1, self.machines - 1, replays))
        return self.steps * (self.step_s + self.batch * self.sample_s / trainers)

    def simulate(self) -> Span:
        """Raises `processes.Failed`."""
        setup = Setup(
            adapter_of(_MODEL, "bfloat16", _RANK),
            [Computer()] * self.machines,
            self.batch,
            Costs(self.step_s, self.sample_s, defaultdict(lambda: _PARAMETER_S), _BYTE_S),
            cores=1,
            scale=256,
            has_standing=True,
            is_registered=self.is_registered,
        )
        return time_job(setup, self.steps)

    def __str__(self) -> str:
        return (
            f"{self.machines} {'registered' if self.is_registered else 'verified'} machines, "
            f"{self.steps} steps of {self.step_s:g} s + {self.batch} x {self.sample_s:g} s"
        )


def measure(directory: Path, run: Run) -> Results:
    """The share of their limit that jobs reach, with the worst first. Raises `processes.Failed`."""
    drawn = [Job.drawn(seed) for seed in range(6 if run.quick else 20)]
    jobs = run.size(drawn, [Job(3, True, 4, 10, 1.0, 1.0)])
    spans = {job: job.simulate() for job in jobs}
    shares = {job: job.limit_s / span.seconds for job, span in spans.items()}
    ranked = sorted(shares, key=shares.__getitem__)
    worst = statistics.fmean(shares[job] for job in ranked[: max(1, len(ranked) // 10)])
    figures = {"all jobs": list(shares.values()), "the worst tenth": [worst]}
    lines = [
        Line(f"simulated, {name}", "of the limit", {COMMUNITY: summarize(values)}, ours=COMMUNITY)
        for name, values in figures.items()
    ]
    remarks = [
        f"{shares[job]:.2f}, or {job.alone_s / spans[job].seconds:.1f} times one machine: {job}; "
        f"{spans[job].remarks[0]}"
        for job in ranked
    ]
    return Results(lines, remarks)
