"""Eight real nodes fine-tune SmolLM2-135M; `time_to_loss` describes the method.

One machine trains the same job. For its time to the community's loss, it also tries the settings in
`ALONE` on a quarter of the samples, and the best of them on half. Later seeds keep those settings.
Each seed draws other samples, and takes about an hour and a half.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks.community import adapter_loss, time_to_loss
from benchmarks.community.adapter_loss import HELD_OUT, Experiment
from benchmarks.community.simulated import COMMUNITY, ONE
from benchmarks.community.time_to_loss import Commands, Comparison, Curve
from benchmarks.community.timed_jobs import REGISTERED, VERIFIED
from benchmarks.community.workload import docstrings
from benchmarks.runtime import models
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize

NODES = 8
JOB = Experiment(samples=1600, batch=16)
GOALS = {VERIFIED: 3.0, REGISTERED: 4.5}  # for the same job
ALONE = [Experiment(batch=batch, lr=lr) for batch, lr in ((4, 5e-4), (4, 1e-3), (8, 1e-3))]
EXTRA_LOSS_MAX = 0.01  # of rounds


def measure(directory: Path, run: Run) -> Results:
    """Measures a seed for each of `run.rounds`. Raises `processes.Failed` and `Skipped`."""
    model = Path(models.checkpoint(run.size(models.SMOL, models.TINY), directory, run))
    nodes, samples, held_out = run.size((NODES, JOB.samples, HELD_OUT), (2, 32, 4))
    settings, seeds = run.size(ALONE, ALONE[:1]), []
    if run.quick:
        samples, settings = samples // 4, [Experiment(batch=4)]
    for seed in range(run.rounds):
        folder = directory / f"seed{seed}"
        folder.mkdir()
        commands = commands_for(folder, model, docstrings(samples, seed), held_out)
        communities = time_to_loss.in_communities(folder, nodes, commands)
        jobs = [replace(each, samples=samples, seed=seed) for each in settings]
        best, alone = _on_one_machine(model, jobs, held_out)
        settings = [best]
        same_job = adapter_loss.train(model, replace(JOB, samples=samples, seed=seed), held_out)
        seeds.append(Comparison(communities, alone, same_job))
    found = time_to_loss.results_of(seeds, nodes, GOALS)
    tuned = f"one machine had batches of {best.batch} and lr={best.lr}"
    return replace(found, remarks=[*found.remarks, tuned])


def measure_learning(directory: Path, run: Run) -> Results:
    """Trains the job in rounds and on one machine, in this process, for each of `run.rounds`."""
    model = Path(models.checkpoint(run.size(models.SMOL, models.TINY), directory, run))
    samples, held_out = run.size((JOB.samples // (4 if run.quick else 1), HELD_OUT), (32, 4))
    lines = []
    for seed in range(run.rounds):
        job = replace(JOB, samples=samples, seed=seed)
        _, alone = adapter_loss.train(model, job, held_out)
        _, in_rounds = adapter_loss.train(model, replace(job, rounds="auto"), held_out)
        losses = {COMMUNITY: summarize([in_rounds]), ONE: summarize([alone])}
        name = f"seed {seed}: held-out loss, {in_rounds:.3f} against {alone:.3f}"
        goal = Goal(ratio_max=1 + EXTRA_LOSS_MAX / alone)
        lines.append(Line(name, "", losses, ours=COMMUNITY, rival=ONE, goal=goal))
    return Results(lines)


def commands_for(folder: Path, model: Path, texts: Sequence[str], held_out: int) -> Commands:
    """Writes the data into a folder, and returns the commands that train an adapter on it."""
    data = _write(folder / "data.jsonl", texts)
    unseen = _write(folder / "held_out.jsonl", docstrings(held_out, held_out=True))
    job = "base", "--adapter", "r=8", "--data", data
    return Commands(
        imports=[(model, "--name", "base")],
        train=lambda name: (*job, "--name", name),
        held_out=str(unseen),
        batch=JOB.batch,
        steps=len(texts) // JOB.batch,
    )


def _on_one_machine(
    model: Path, jobs: Sequence[Experiment], held_out: int
) -> tuple[Experiment, Curve]:
    """Returns the best job, and its CPU seconds and loss with a quarter of its samples and half."""
    short = {
        job: adapter_loss.train(model, replace(job, samples=job.samples // 4), held_out)
        for job in jobs
    }
    best = min(short, key=lambda job: short[job][1])
    longer = adapter_loss.train(model, replace(best, samples=best.samples // 2), held_out)
    return best, [short[best], longer]


def _write(path: Path, texts: Sequence[str]) -> Path:
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return path
