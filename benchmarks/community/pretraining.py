"""A community of real nodes against one node: tokens per second, and time to a held-out loss.

All nodes have the same share of a core, from their first step or round on. The single node trains
at the same time as the community, so both meet the same load.

A cosine schedule reaches its loss only at its end. So the single node trains jobs of several
lengths, between which its time to the community's loss is interpolated. Only its speed needs the
CPU limit, which is lifted once the community is done.

The simulator then repeats the community's job, on machines as fast as the single node was.
"""

from __future__ import annotations

import math
import os
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.community import costs, simulated, workload
from benchmarks.community.costs import Costs
from benchmarks.community.cpu_shares import CpuShares
from benchmarks.community.machines import (
    JOB_S,
    Event,
    EventLog,
    Machine,
    found_community,
    read_until,
)
from benchmarks.community.simulated import COMMUNITY, ONE
from benchmarks.community.swarm import Computer, Setup
from benchmarks.community.workload import LENGTH
from benchmarks.processes import Process, Processes
from benchmarks.runtime.home_links import HomeLinks
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize

SIMULATED = "simulated"
# To save time, a step's samples share a pack. The planner gives each of 8 nodes whole batches from
# 4,250 steps on, so the batch is small.
MODEL, BATCH = {**workload.SMALL, "max_position_embeddings": 1024}, 4
# Options of `import` for one machine: `loss` has found nothing better than the defaults.
BEST: tuple[str, ...] = ()
LENGTHS = (0.7, 0.35)  # of the single node's jobs, relative to the community's
VALIDATIONS = 5  # per job
_REPEATS = 15  # for measuring costs
_WARMUP = 0.03  # of a job
_LOAD = 0.85  # of the cores, for all nodes; clients and the emulated links need the rest

Curve = list[tuple[float, float]]  # seconds, loss


@dataclass(frozen=True)
class Size:
    """The number of nodes, the community's steps, and the held-out samples."""

    nodes: int
    steps: int
    held_out: int


def size_for(run: Run) -> Size:
    """The size of a run."""
    return run.size(Size(8, 2000 if run.quick else 4500, 128), Size(2, 40, 8))


@dataclass(frozen=True)
class _Usage:
    """The time, and what each node has used until then."""

    at: float
    cpu_s: list[float]
    sent_bytes: list[int]

    @classmethod
    def of(cls, machines: Sequence[Machine]) -> _Usage:
        sent = [each.sent_bytes() for each in machines]
        return cls(time.time(), [each.node.cpu_s() for each in machines], sent)


class _Jobs:
    """Creates networks, and starts their training."""

    def __init__(self, directory: Path, size: Size) -> None:
        self._directory = directory
        self._model = workload.write_model(directory / "model", MODEL)
        self._held_out = workload.write_corpus(directory / "held.txt", size.held_out, held_out=True)

    def start(self, machine: Machine, steps: int, *options: str) -> Process:
        name = f"job{steps}"
        data = workload.write_corpus(self._directory / f"{name}.txt", steps * BATCH)
        machine.run("import", self._model, "--name", name, "--from-scratch", *options)
        return machine.start(
            *("train", name, "--data", f"text:{data}", "--batch-size", BATCH),
            *("--max-length", LENGTH),
            *("--schedule", "cosine", "--warmup", round(_WARMUP * steps)),
            *("--validate", f"text:{self._held_out}", "--validate-every", -(-steps // VALIDATIONS)),
        )


def measure(directory: Path, run: Run) -> Results:
    """Measures once, as that takes minutes. Raises `processes.Failed` and `Skipped`."""
    size = size_for(run)
    share = min(1.0, _LOAD * len(os.sched_getaffinity(0)) / (size.nodes + 1))
    lengths = [round(length * size.steps) for length in LENGTHS]
    jobs, graph = _Jobs(directory, size), costs.graph_of(MODEL)
    costs.measure(graph, BATCH)  # loads torch
    with (
        CpuShares() as shares,
        Processes(directory) as processes,
        HomeLinks(processes, directory) as internet,
    ):

        def join(name: str, *link: str) -> Machine:
            return Machine(processes, internet, shares, directory / name, *link)

        single = join("single")
        members = found_community(join, size.nodes)
        trusted = members[0]
        single.wait_for("ready")
        log, single_log = EventLog(trusted), EventLog(single)

        longest = jobs.start(single, lengths[0], *BEST)
        single_log.wait_for("decided")
        single.limit(share)
        training = jobs.start(trusted, size.steps)
        log.wait_for("round_begun")
        for member in members:
            member.limit(share)
        before = _Usage.of([*members, single])
        log.wait_for("standing_gained")
        rates = costs.measure(graph, BATCH, run.size(_REPEATS, 1))  # under the nodes' load
        losses = held_out_losses(training)
        after = _Usage.of([*members, single])

        decided = single_log.steps("decided")
        for member in members:
            member.node.end()
        single.limit(None)
        other = join("other")
        other.wait_for("ready")
        alone = {steps: held_out_losses(jobs.start(other, steps, *BEST)) for steps in lengths[1:]}
        alone[lengths[0]] = held_out_losses(longest)

    paced = [each for each in decided if run.smoke or before.at <= each[0] <= after.at]
    step_s = (paced[-1][0] - paced[0][0]) / (paced[-1][1] - paced[0][1])
    began = log.steps("round_begun")[0][0]
    commits = {step: at - began for at, step in reversed(log.steps("committed")) if step}
    curve = [(commits[step], loss) for step, loss in losses]
    curves = {
        f"{ONE}, {steps:,} steps": [(step * step_s, loss) for step, loss in found]
        for steps, found in sorted(alone.items())
    }
    samples = {
        "curves": {f"{size.nodes} nodes, {size.steps:,} steps": curve, **curves},
        "seconds": curve[-1][0],
        "step_s": step_s,
        "share": share,
        "rounds": [
            {**event, "at": event["wall_ms"] / 1e3 - began}
            for event in log.events
            if event["event"] in ("round_begun", "round_over", "left_out", "standing_gained")
        ],
    }
    lines = _lines(size, sorted(commits.items()), step_s, curve[-1], [*curves.values()])
    remarks = _remarks(size, share, rates, log.events, before, after)
    cores = (rates.step_s + BATCH * rates.sample_s) / step_s
    setup = Setup(graph, [Computer()] * size.nodes, BATCH, rates, cores)
    predicted = simulated.simulate(setup, size.steps)
    times = {COMMUNITY: summarize([curve[-1][0]]), SIMULATED: summarize([predicted.seconds])}
    name, goal = "the simulator's time for that job", Goal(ratio_min=0.8, ratio_max=1.2)
    lines.append(Line(name, "s", times, ours=SIMULATED, rival=COMMUNITY, goal=goal))
    remarks += [
        f"{SIMULATED}, with the {cores:.3f} cores that the single node had for its steps:",
        *(f"  {remark}" for remark in predicted.remarks),
    ]
    return Results(lines, remarks, {**samples, "costs": vars(rates)})


def seconds_to(loss: float, ends: Curve) -> float:
    """One machine's time to a loss, from the final losses of its jobs, the shortest first.

    Between two jobs, and beyond the outer ones, the loss is taken as a power of the time.
    """
    pairs = list(pairwise(ends))
    (short_s, high), (long_s, low) = next((p for p in pairs if p[1][1] <= loss), pairs[-1])
    return float(short_s * (long_s / short_s) ** (math.log(loss / high) / math.log(low / high)))


def held_out_losses(training: Process) -> list[tuple[int, float]]:
    """Waits for the end of `p2pnet train`, and returns its held-out losses by step."""
    lines = read_until(training, lambda line: line.get("event") == "done", JOB_S)
    return [(line["step"], line["loss"]) for line in lines if line.get("event") == "validated"]


def _lines(
    size: Size,
    commits: Sequence[tuple[int, float]],
    step_s: float,
    end: tuple[float, float],
    alone: Sequence[Curve],
) -> list[Line]:
    seconds, loss = end
    half, half_s = max(((0, 0.0), *(each for each in commits if each[0] <= size.steps / 2)))
    tokens, ends = BATCH * LENGTH, [curve[-1] for curve in alone]
    is_between = ends[-1][1] <= loss <= ends[0][1]

    def line(name: str, unit: str, many: float, one: float, **more: Any) -> Line:
        figures = {COMMUNITY: summarize([many]), ONE: summarize([one])}
        return Line(name, unit, figures, **{"ours": COMMUNITY, "rival": ONE, **more})

    return [
        line(
            f"{size.nodes} real nodes, tokens per second", "tokens/s",
            size.steps * tokens / seconds, tokens / step_s, goal=Goal(ratio_min=3.8),
        ),
        line(
            "  in the job's second half", "tokens/s",
            (size.steps - half) * tokens / (seconds - half_s), tokens / step_s,
        ),
        line(
            f"{size.nodes} real nodes, time to a held-out loss of {loss:.3f}"
            + ("" if is_between else " (extrapolated)"), "s",
            seconds, seconds_to(loss, ends), ours=ONE, rival=COMMUNITY, goal=Goal(ratio_min=2.0),
        ),
    ]  # fmt: skip


def _remarks(
    size: Size, share: float, rates: Costs, events: Sequence[Event], before: _Usage, after: _Usage
) -> list[str]:
    """Where the time goes."""
    seconds = after.at - before.at
    trusted, *volunteers, single = (b - a for a, b in zip(before.cpu_s, after.cpu_s, strict=True))
    sent = [(b - a) / 1e6 for a, b in zip(before.sent_bytes, after.sent_bytes, strict=True)]
    counted = [len(event["counted"]) for event in events if event["event"] == "round_over"]
    left_out = sum(event["event"] == "left_out" for event in events)
    capacity_s = size.nodes * seconds * share
    inner_steps = sum(e["steps"] * len(e["hosts"]) for e in events if e["event"] == "round_begun")
    training = (inner_steps * rates.step_s + size.steps * BATCH * rates.sample_s) / capacity_s
    loop_s = (rates.step_s + BATCH * rates.sample_s) / share
    busy = (trusted + sum(volunteers)) / capacity_s
    replays = training * (1 - len(counted) / sum(counted))  # one update per round is trusted
    return [
        f"{len(counted)} rounds in {seconds:.0f} s, with {statistics.mean(counted):.1f} updates "
        f"each; {left_out} updates were left out",
        f"each node had {share:.2f} cores, or {seconds * share:.1f} CPU seconds: the single node "
        f"used {single:.1f}, the trusted one {trusted:.1f}, volunteers {min(volunteers):.1f} to "
        f"{max(volunteers):.1f}",
        f"a bare training loop with that share does {BATCH * LENGTH / loop_s:,.0f} tokens/s",
        f"of the community's CPU time, at that loop's speed: training {training:.0%}, "
        f"replays {replays:.0%}, other work {busy - training - replays:.0%}, "
        f"waiting {1 - busy:.0%}",
        f"the trusted node sent {sent[0]:.1f} MB, a volunteer {statistics.mean(sent[1:-1]):.1f} MB",
    ]
