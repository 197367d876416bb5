"""Eight real nodes fine-tune SmolLM2-135M; `time_to_loss` describes the method.

One machine tries the settings in `ALONE` on half of the samples, and the best of them on all. Later
seeds keep those settings. Each seed draws other samples, and takes about an hour.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks.community import adapter_loss, time_to_loss
from benchmarks.community.adapter_loss import HELD_OUT, Experiment
from benchmarks.community.time_to_loss import REGISTERED, VERIFIED, Commands, Comparison, Curve
from benchmarks.community.workload import docstrings
from benchmarks.runtime import models
from benchmarks.runtime.results import Results, Run

NODES, SAMPLES = 8, 400
GOALS = {VERIFIED: 3.0, REGISTERED: 4.5}
_RATES = {4: (5e-4, 1e-3, 3e-3), 8: (1e-3, 3e-3)}  # by batch size; the best lies between them
ALONE = [Experiment(batch=batch, lr=lr) for batch in _RATES for lr in _RATES[batch]]


def measure(directory: Path, run: Run) -> Results:
    """Measures a seed for each of `run.rounds`. Raises `processes.Failed` and `Skipped`."""
    model = Path(models.checkpoint(run.size(models.SMOL, models.TINY), directory, run))
    nodes, samples, held_out = run.size((NODES, SAMPLES, HELD_OUT), (2, 32, 4))
    settings, seeds = run.size(ALONE, ALONE[:1]), []
    if run.quick:
        samples, settings = samples // 2, [Experiment(batch=4)]
    for seed in range(run.rounds):
        folder = directory / f"seed{seed}"
        folder.mkdir()
        commands = commands_for(folder, model, docstrings(samples, seed), held_out)
        communities = time_to_loss.in_communities(folder, nodes, commands)
        jobs = [replace(each, samples=samples, seed=seed) for each in settings]
        best, alone = _on_one_machine(model, jobs, held_out)
        settings = [best]
        seeds.append(Comparison(communities, alone))
    found = time_to_loss.results_of(seeds, nodes, GOALS)
    tuned = f"one machine had batches of {best.batch} and lr={best.lr}"
    return replace(found, remarks=[*found.remarks, tuned])


def commands_for(folder: Path, model: Path, texts: Sequence[str], held_out: int) -> Commands:
    """Writes the data into a folder, and returns the commands that train an adapter on it."""
    data = _write(folder / "data.jsonl", texts)
    unseen = _write(folder / "held_out.jsonl", docstrings(held_out, held_out=True))
    return Commands(
        imports=[(model, "--name", "base")],
        train=lambda name: ("base", "--adapter", "r=8", "--data", data, "--name", name),
        held_out=str(unseen),
        steps=len(texts) // Experiment().batch,
    )


def _on_one_machine(
    model: Path, jobs: Sequence[Experiment], held_out: int
) -> tuple[Experiment, Curve]:
    """Returns the best job, and its CPU seconds and loss with half of its samples and with all."""
    short = {
        job: adapter_loss.train(model, replace(job, samples=job.samples // 2), held_out)
        for job in jobs
    }
    best = min(short, key=lambda job: short[job][1])
    return best, [short[best], adapter_loss.train(model, best, held_out)]


def _write(path: Path, texts: Sequence[str]) -> Path:
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return path
