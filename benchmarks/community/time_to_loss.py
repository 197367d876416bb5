"""Compares a community of real nodes with one machine, by their time to a held-out loss.

`timed_jobs` describes the community. The job runs with every update verified, and again with
registered machines.

One machine is a bare training loop on a whole core, whose CPU time is divided by a node's share.
A decaying schedule reaches its loss only at its end. So that machine trains jobs of several
lengths, between which its time to the community's loss is interpolated.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.community.plot import SEED
from benchmarks.community.simulated import COMMUNITY, ONE
from benchmarks.community.timed_jobs import (
    EARLIER,
    REGISTERED,
    TIMED,
    VERIFIED,
    Words,
    share_of,
    timed_job,
)
from benchmarks.processes import Failed
from benchmarks.runtime.results import Goal, Line, Results, summarize

Curve = list[tuple[float, float]]  # the seconds and final loss of each job, the shortest first


@dataclass(frozen=True)
class Commands:
    """What a founder types.

    Attributes:
        imports: the arguments of each `import`.
        train: returns the arguments of `train` that train the network of a name.
        batch, steps: of such a job.
    """

    imports: Sequence[Words]
    train: Callable[[str], Words]
    held_out: str
    batch: int
    steps: int


@dataclass(frozen=True)
class Outcome:
    """A community's job, and sentences on where its time went."""

    seconds: float
    loss: float
    remarks: list[str]


@dataclass(frozen=True)
class Comparison:
    """The results for one seed: each kind of community, and one machine in CPU seconds.

    Attributes:
        alone: with its own best settings.
        same_job: its time and loss with the community's settings, if they were measured.
    """

    communities: dict[str, Outcome]
    alone: Curve
    same_job: tuple[float, float] | None = None


def in_communities(directory: Path, nodes: int, commands: Commands) -> dict[str, Outcome]:
    """Runs a job in each kind of community. Raises `processes.Failed` and `Skipped`."""
    return {
        kind: in_community(directory / kind, nodes, commands, kind)
        for kind in (VERIFIED, REGISTERED)
    }


def in_community(directory: Path, nodes: int, commands: Commands, kind: str) -> Outcome:
    """Founds a community in a new directory, and runs the job."""
    imports = [("import", *words) for words in commands.imports]
    timed = *commands.train(TIMED), "--batch-size", commands.batch, "--validate", commands.held_out
    with timed_job(directory, nodes, kind, imports, commands.train(EARLIER), timed) as job:
        if job.steps != commands.steps:
            raise Failed(f"the job had {job.steps} steps instead of {commands.steps}")
        losses = [line["loss"] for line in job.printed if line.get("event") == "validated"]
        return Outcome(job.seconds, losses[-1], job.remarks)


def results_of(seeds: Sequence[Comparison], nodes: int, goals: dict[str, float]) -> Results:
    """The speed-ups, and the curves for a plot.

    Args:
        goals: the least speed-ups, by kind: of the same job if it was measured, or else to a loss.
    """
    lines, remarks, curves, share = [], [], dict[str, Curve](), share_of(nodes)
    for seed, found in enumerate(seeds):
        alone = [(cpu_s / share, loss) for cpu_s, loss in found.alone]
        curves[f"{ONE}, tuned{SEED}{seed}"] = alone
        if found.same_job:
            curves[f"{ONE}, same job{SEED}{seed}"] = [
                (found.same_job[0] / share, found.same_job[1])
            ]
        for kind, job in found.communities.items():
            name = f"{nodes} nodes, {kind}{SEED}{seed}"
            curves[name] = [(job.seconds, job.loss)]
            remarks += [f"{name}: {remark}" for remark in job.remarks]
            goal: Goal | None = Goal(ratio_min=goals[kind])
            if found.same_job:
                lines.append(
                    _speedup(f"{name}: the same job", job, found.same_job[0] / share, goal)
                )
                goal = None
            name += f": time to a held-out loss of {job.loss:.3f}"
            if not alone[-1][1] <= job.loss <= alone[0][1]:
                name += " (extrapolated)"
            lines.append(_speedup(name, job, seconds_to(job.loss, alone), goal))
    return Results(lines, remarks, {"curves": curves})


def _speedup(name: str, job: Outcome, alone_s: float, goal: Goal | None) -> Line:
    times = {COMMUNITY: summarize([job.seconds]), ONE: summarize([alone_s])}
    return Line(name, "s", times, ours=ONE, rival=COMMUNITY, goal=goal)


def seconds_to(loss: float, ends: Curve) -> float:
    """One machine's time to a loss.

    Between two jobs, and beyond the outer ones, the loss is taken as a power of the time.
    """
    pairs = list(pairwise(ends))
    (short_s, high), (long_s, low) = next((p for p in pairs if p[1][1] <= loss), pairs[-1])
    return float(short_s * (long_s / short_s) ** (math.log(loss / high) / math.log(low / high)))
