"""Eight real nodes fine-tune SmolLM2-135M with the default flags: time to a held-out loss.

The nodes have equal shares of a core, and home links. The time runs from typing `train` to the last
commit. Before that, a job of another adapter has brought the base model to all volunteers.

One machine is a bare training loop on a whole core, whose CPU time is divided by a node's share. It
tries the settings in `ALONE` on half of the samples, and the best of them on all. Its time to the
community's loss is interpolated between those two jobs. The second seed keeps those settings.
"""

from __future__ import annotations

import json
import os
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.community import adapter_loss
from benchmarks.community.adapter_loss import HELD_OUT, Experiment
from benchmarks.community.cpu_shares import CpuShares
from benchmarks.community.machines import JOB_S, EventLog, Machine, found_community
from benchmarks.community.real_nodes import held_out_losses, seconds_to
from benchmarks.community.simulated import COMMUNITY, ONE
from benchmarks.community.workload import docstrings
from benchmarks.processes import Processes
from benchmarks.runtime import models
from benchmarks.runtime.home_links import HomeLinks, Speed
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize
from benchmarks.runtime.rounds_at_home import FAST

NODES, SAMPLES = 8, 400
SEEDS = 2  # each draws other samples, and takes up to an hour
_RATES = {4: (5e-4, 1e-3, 3e-3), 8: (1e-3, 3e-3)}  # by batch size; the best lies between them
ALONE = [Experiment(batch=batch, lr=lr) for batch in _RATES for lr in _RATES[batch]]
_LOAD = 0.95  # of the cores, for all nodes


@dataclass(frozen=True)
class Outcome:
    """A community's job, and sentences on where its time went."""

    seconds: float
    loss: float
    share: float
    remarks: list[str]


def measure(directory: Path, run: Run, *, is_registered: bool = False) -> Results:
    """Measures two seeds, or one with `--rounds 1`. Raises `processes.Failed` and `Skipped`."""
    model = Path(models.checkpoint(run.size(models.SMOL, models.TINY), directory, run))
    nodes, samples, held_out = run.size((NODES, SAMPLES, HELD_OUT), (2, 32, 4))
    kind, ratio_min = ("registered", 4.5) if is_registered else ("real", 3.0)
    settings = run.size(ALONE, ALONE[:1])
    lines, remarks, curves = [], [], {}
    for seed in range(min(run.rounds, SEEDS)):
        folder, texts = directory / f"seed{seed}", docstrings(samples, seed)
        folder.mkdir()
        found = in_community(folder, model, nodes, texts, held_out, is_registered=is_registered)
        jobs = [replace(each, samples=samples, seed=seed) for each in settings]
        best, ends = _on_one_machine(model, jobs, held_out)
        settings = [best]
        alone = [(cpu_s / found.share, loss) for cpu_s, loss in ends]
        alone_s = seconds_to(found.loss, alone)
        times = {COMMUNITY: summarize([found.seconds]), ONE: summarize([alone_s])}
        name = f"an adapter on {nodes} {kind} nodes, time to a held-out loss of {found.loss:.3f}"
        goal = Goal(ratio_min=ratio_min)
        lines.append(Line(name, "s", times, ours=ONE, rival=COMMUNITY, goal=goal))
        remarks += [*found.remarks, f"one machine had batches of {best.batch} and lr={best.lr}"]
        curves[f"{nodes} nodes, seed {seed}"] = [(found.seconds, found.loss)]
        curves[f"{ONE}, seed {seed}"] = alone
    return Results(lines, remarks, {"curves": curves})


def _on_one_machine(
    model: Path, jobs: Sequence[Experiment], held_out: int
) -> tuple[Experiment, list[tuple[float, float]]]:
    """Returns the best job, and its CPU seconds and loss with half of its samples and with all."""
    short = {
        job: adapter_loss.train(model, replace(job, samples=job.samples // 2), held_out)
        for job in jobs
    }
    best = min(short, key=lambda job: short[job][1])
    return best, [short[best], adapter_loss.train(model, best, held_out)]


def in_community(
    directory: Path,
    model: Path,
    nodes: int,
    texts: Sequence[str],
    held_out: int,
    *,
    is_registered: bool,
) -> Outcome:
    """Founds a community, and runs the job."""
    share = min(1.0, _LOAD * len(os.sched_getaffinity(0)) / nodes)
    data = _write(directory / "data.jsonl", texts)
    unseen = _write(directory / "held_out.jsonl", docstrings(held_out, held_out=True))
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
        trusted.start("import", model, "--name", "base").line(JOB_S)
        job = "train", "base", "--adapter", "r=8", "--data", data
        trusted.run(*job, "--name", "earlier", "--epochs", 100, "--detach")
        log.wait_for("standing_gained", nodes - 1, JOB_S)
        trusted.run("stop", "earlier")

        for member in members:
            member.change_link(Speed())
            member.limit(share)
        began, before = time.time(), [each.node.cpu_s() for each in members]
        training = trusted.start(*job, "--name", "tuned", "--validate", unseen)
        log.keep_only("tuned")
        log.wait_for_step("committed", len(texts) // Experiment().batch)
        seconds = time.time() - began
        used = [each.node.cpu_s() - then for each, then in zip(members, before, strict=True)]
        trusted.limit(None)  # one machine's validation is not timed either
        _, loss = held_out_losses(training)[-1]

    counted = [len(each["counted"]) for each in log.events if each["event"] == "round_over"]
    busy = [cpu_s / share / seconds for cpu_s in used]
    remarks = [
        f"{len(counted)} rounds with {statistics.mean(counted):.1f} updates each; the first began "
        f"after {log.steps('round_begun')[0][0] - began:.0f} s",
        f"each node had {share:.2f} cores: the trusted one was busy for {busy[0]:.0%} of the time, "
        f"and volunteers for {statistics.mean(busy[1:]):.0%}",
    ]
    return Outcome(seconds, loss, share, remarks)


def _write(path: Path, texts: Sequence[str]) -> Path:
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return path
