"""Compares a community of real nodes with one machine, by their time to a held-out loss.

The nodes have equal shares of a core, home links, and the default flags. The time runs from typing
`train` to the last commit. Before that, another job has brought the base model to all volunteers.
The job runs with every update verified, and again with registered machines.

One machine is a bare training loop on a whole core, whose CPU time is divided by a node's share.
A decaying schedule reaches its loss only at its end. So that machine trains jobs of several
lengths, between which its time to the community's loss is interpolated.
"""

from __future__ import annotations

import math
import os
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.community.cpu_shares import CpuShares
from benchmarks.community.machines import (
    JOB_S,
    Event,
    EventLog,
    Machine,
    found_community,
    read_until,
)
from benchmarks.community.plot import SEED
from benchmarks.community.simulated import COMMUNITY, ONE
from benchmarks.processes import Failed, Processes
from benchmarks.runtime.home_links import HomeLinks, Speed
from benchmarks.runtime.results import Goal, Line, Results, summarize
from benchmarks.runtime.rounds_at_home import FAST
from p2pnet.client.inspection.job_timeline import timeline_lines

EARLIER, TIMED = "earlier", "timed"  # the networks of the two jobs
VERIFIED, REGISTERED = "verified", "registered"
_LOAD = 0.95  # of the cores, for all nodes

Words = tuple[object, ...]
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


def share_of(nodes: int) -> float:
    """The cores that each of so many nodes gets."""
    return min(1.0, _LOAD * len(os.sched_getaffinity(0)) / nodes)


def in_communities(directory: Path, nodes: int, commands: Commands) -> dict[str, Outcome]:
    """Runs a job in each kind of community. Raises `processes.Failed` and `Skipped`."""
    return {
        kind: in_community(directory / kind, nodes, commands, is_registered=kind == REGISTERED)
        for kind in (VERIFIED, REGISTERED)
    }


def in_community(
    directory: Path, nodes: int, commands: Commands, *, is_registered: bool
) -> Outcome:
    """Founds a community in a new directory, and runs the job."""
    directory.mkdir()
    share = share_of(nodes)
    with (
        CpuShares() as shares,
        Processes(directory) as processes,
        HomeLinks(processes, directory) as internet,
    ):

        def join(name: str, *link: str) -> Machine:
            return Machine(processes, internet, shares, directory / name, *link, memory="3GiB")

        members = found_community(join, nodes, is_registered=is_registered)
        trusted = members[0]
        log = EventLog(trusted)
        for member in members:
            member.change_link(FAST)
        for words in commands.imports:
            trusted.start("import", *words).line(JOB_S)
        short_steps = "--epochs", 100, "--batch-size", 1
        trusted.run("train", *commands.train(EARLIER), *short_steps, "--detach")
        log.wait_for("standing_gained", nodes - 1, JOB_S)
        trusted.run("stop", EARLIER)

        for member in members:
            member.change_link(Speed())
            member.limit(share)
        began, before = time.time(), [each.node.cpu_s() for each in members]
        timed = *commands.train(TIMED), "--batch-size", commands.batch
        training = trusted.start("train", *timed, "--validate", commands.held_out)
        log.keep_only(TIMED)
        log.wait_for_step("committed", commands.steps)
        seconds = time.time() - began
        used = [each.node.cpu_s() - then for each, then in zip(members, before, strict=True)]
        trusted.limit(None)  # one machine's validation is not timed either
        printed = read_until(training, lambda line: line.get("event") == "done", JOB_S)
        timeline = trusted.run("status", TIMED)["timeline"]

    if (last_step := log.steps("committed")[-1][1]) != commands.steps:
        raise Failed(f"the job had {last_step} steps, but {commands.steps} were timed")
    losses = [line["loss"] for line in printed if line.get("event") == "validated"]
    busy = [cpu_s / share / seconds for cpu_s in used]
    remarks = [
        _describe_rounds(log.events, began),
        f"each node had {share:.2f} cores: the trusted one was busy for {busy[0]:.0%} of the time, "
        f"and volunteers for {statistics.mean(busy[1:]):.0%}",
        *timeline_lines(timeline),
    ]
    return Outcome(seconds, losses[-1], remarks)


def _describe_rounds(events: Sequence[Event], began: float) -> str:
    begun = [each["wall_ms"] / 1e3 - began for each in events if each["event"] == "round_begun"]
    counted = [len(each["counted"]) for each in events if each["event"] == "round_over"]
    left_out = sum(each["event"] == "left_out" for each in events)
    return (
        f"{len(counted)} rounds with {statistics.mean(counted):.1f} updates each, and {left_out} "
        f"left out; the first began after {begun[0]:.0f} s, and the last after {begun[-1]:.0f} s"
    )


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
