"""How many sequential steps a community needs for a held-out loss, against one machine.

The shipped planner, inner loop and outer step run in one process, without transfers. The community
has the defaults of `import --from-scratch`; one machine has the best settings that were found for
it. `python -m benchmarks.community.loss --help` runs single jobs, for tuning.

With `4500 --model large --batch 4 --machines 8` (1M parameters), 32 rounds of 34 steps reach a
loss of 1.419; one machine reaches 1.482 in 2,250 steps, and 1.420 in 3,375. So the eight need 3.1
times fewer sequential steps, or 2.4 times less time if a round costs 10 more steps.

On one machine, Muon takes that model to 2.25 in 250 steps, and AdamW to 2.57, each at its default
rate. Those two jobs had a cosine schedule. With the default one and `--batch 4`, the small model
reaches the following on 256 held-out samples. This paragraph's figures and the table leave out each
sample's last target, which cannot be predicted, so the program prints slightly higher ones.

                            python, seed 2          prose, seed 3
    750 steps               1.730; 1.713            1.801; 1.814      Muon's default rate; half
    1500 --machines 8       1.646; 1.676            1.688; 1.741      the default; twice that

With `4000 --machines 8`, half of the rate ends at 1.411, and an outer momentum of 0.3 at 1.423. The
defaults reach 1.399 on real nodes.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import math
import random
import sysconfig
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.community.workload import (
    BATCH,
    LENGTH,
    SMALL,
    VOCABULARY,
    llama,
    write_corpus,
    write_model,
)
from benchmarks.processes import Skipped
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from p2pnet.data.packing import pack
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.lr_schedule import usual_schedule
from p2pnet.graph.packed import PACK_TOKENS
from p2pnet.graph.settings import MATRICES
from p2pnet.language.checkpoints.random_weights import RandomWeights
from p2pnet.language.import_export import USUAL_CLIP_NORM, States, network_of
from p2pnet.language.models.pretraining import pretraining_files, pretraining_optimizer
from p2pnet.log.jobs import Job, TrainingTerms
from p2pnet.rounds.algorithm import outer_step
from p2pnet.rounds.algorithm.inner_loop import Data, InnerLoop, RoundStart
from p2pnet.rounds.orchestrator.round_ledger import ledger_for
from p2pnet.rounds.planning.round_planner import plan_round
from p2pnet.rounds.planning.round_sizes import Conditions
from p2pnet.v1 import common_pb2, log_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.local_trainer import LocalTrainer

MODELS = {"small": SMALL, "large": llama(160, 448, 3, 5)}  # 0.26 and 1 million parameters
# With verification in the next round, the trainers of successive rounds, by the machines.
TRAINERS = {8: (4, 4, 4, 5), 64: (32,)}
OVERHEAD_STEPS = 10  # what a round costs besides its inner steps
BEST_ALONE: Mapping[str, Any] = {"type": "Muon"}
HELD_OUT = 512  # samples


@dataclass(frozen=True)
class Experiment:
    """A pre-training job of `steps` batches.

    Attributes:
        optimizer, rounds: replace single defaults.
    """

    steps: int
    machines: int = 1
    model: str = "small"
    corpus: str = "python"
    batch: int = BATCH
    seed: int = 0
    optimizer: Mapping[str, Any] = field(default_factory=dict)
    rounds: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Outcome:
    """The final loss per token, and the CPU time, sequential steps and rounds that it took."""

    loss: float
    cpu_s: float
    steps: int
    rounds: int = 0


def train(experiment: Experiment) -> Outcome:
    """Runs a job, and evaluates its final weights."""
    torch.set_num_threads(1)  # as in a node; waiting for a second thread would count as work
    corpus, count = experiment.corpus, experiment.steps * experiment.batch
    with tempfile.TemporaryDirectory() as folder:
        graph, states = _network(experiment, Path(folder))
        data = _samples(corpus, Path(folder), count, experiment.seed)
        held_out = _samples(corpus, Path(folder), HELD_OUT, held_out=True)
    schedule = asdict(usual_schedule(experiment.steps, None))
    begin = log_pb2.JobBegin(batch_size=experiment.batch, steps=experiment.steps, schedule=schedule)
    signed = common_pb2.Signed(payload=log_pb2.JobTerms(begin=begin).SerializeToString())
    start = RoundStart(graph, 0, states, TrainingTerms((signed,)))
    began = time.process_time()
    if experiment.machines == 1:
        states, lengths = _alone(start, data, experiment.batch), []
    else:
        job = Job("", signed, begin)
        states, lengths = asyncio.run(_in_rounds(start, job, data, experiment.machines))
    cpu_s, steps = time.process_time() - began, sum(lengths) or experiment.steps
    return Outcome(_loss(graph, states, held_out), cpu_s, steps, len(lengths))


def packed_config(model: str) -> dict[str, Any]:
    """The config of one of `MODELS` in which several samples share a pack, which saves time."""
    return {**MODELS[model], "max_position_embeddings": PACK_TOKENS}


def _network(experiment: Experiment, folder: Path) -> tuple[CompiledGraph, dict[str, bytes]]:
    """As `import --from-scratch`."""
    config = packed_config(experiment.model)
    files = {file.name: file.read_text() for file in write_model(folder / "m", config).iterdir()}
    model = RandomWeights(pretraining_files(config, files), experiment.seed)
    settings: dict[str, Any] = {"seed": experiment.seed, "clip_norm": USUAL_CLIP_NORM}
    settings |= {"decay": MATRICES}
    if experiment.machines > 1:
        settings["rounds"] = {"steps": "auto", **experiment.rounds}
    optimizer = pretraining_optimizer(model.config, experiment.optimizer)
    graph, plan = network_of(model, "model", train=["*"], optimizer=optimizer, **settings)
    return graph, LocalTrainer(graph, States(graph, model, plan), 0).states()


def _samples(
    corpus: str, folder: Path, count: int, seed: int = 0, *, held_out: bool = False
) -> Data:
    """Cuts a corpus as `train` does: a sample's last target is the next one's first token."""
    write = write_corpus if corpus == "python" else _write_prose
    text = write(folder / "corpus", count, seed, held_out=held_out).read_bytes()
    tokens = np.append(np.frombuffer(text, np.uint8).astype(np.int64), VOCABULARY - 1)
    return tokens[:-1].reshape(count, LENGTH), tokens[1:].reshape(count, LENGTH)


def _write_prose(path: Path, samples: int, seed: int, *, held_out: bool) -> Path:
    """Like `write_corpus`, with the distinct lines of the installed packages' descriptions."""
    files = sorted(Path(sysconfig.get_path("purelib")).glob("*.dist-info/METADATA"))
    bodies = (file.read_text("ascii", errors="ignore").partition("\n\n")[2] for file in files)
    text = "\n".join(dict.fromkeys(line for body in bodies for line in body.splitlines()))
    starts = range(0, len(text) - LENGTH, LENGTH)
    chosen = [start for start in starts if (start // (32 * LENGTH) % 20 == 0) == held_out]
    if len(chosen) < samples:
        raise Skipped(f"packages' descriptions have only {len(chosen):,} samples, not {samples:,}")
    random.Random(seed).shuffle(chosen)
    path.write_text("".join(text[start : start + LENGTH] for start in chosen[:samples]))
    return path


def _alone(start: RoundStart, data: Data, batch: int) -> dict[str, bytes]:
    trainer, (x, y) = LocalTrainer(start.graph, start.states, 0), data
    for at in range(0, len(x), batch):
        trainer.step(pack(start.graph, x[at : at + batch], y[at : at + batch]), start.terms)
    return trainer.states()


async def _in_rounds(
    start: RoundStart, job: Job, data: Data, machines: int
) -> tuple[dict[str, bytes], list[int]]:
    """Returns the final states, and each round's inner steps. A step takes a second."""
    compute, lengths, counts = ComputePool(), [], TRAINERS[machines]
    loop, ledger = InnerLoop(compute), ledger_for(start.graph, job, keeps_work=False)
    speed, mean = float(job.begin.batch_size), sum(counts) / len(counts)
    given = Conditions(machines, mean, speed, OVERHEAD_STEPS, mean, has_aggregator=True)
    turns = itertools.cycle(counts)
    try:
        while start.step < job.last_step:
            view = ledger.view(start.step, given)
            speeds = {f"peer{n}": speed for n in range(min(next(turns), view.slots))}
            updates, reports = {}, []
            ledger.begin(plan_round(view, speeds))
            for peer, assigned in ledger.plan.assignments.items():
                rows = np.concatenate(assigned.positions)
                update, report = await loop.train(
                    start, peer, (data[0][rows], data[1][rows]), assigned
                )
                updates[peer] = len(rows), update
                reports.append(report)
            lengths.append(ledger.plan.steps)
            step = ledger.conclude(reports, speeds)
            new, _ = outer_step.apply_outer_step(
                start.graph, start.states, updates, step, start.step, job_steps=job.begin.steps
            )
            start = replace(start, step=step, states={**start.states, **new})
    finally:
        compute.close()
    return dict(start.states), lengths


def _loss(graph: CompiledGraph, states: Mapping[str, bytes], data: Data) -> float:
    """The loss of a step is that of the weights before it."""
    return LocalTrainer(graph, states, 0).step(pack(graph, *data))


def steps_alone(loss: float, alone: Sequence[Outcome]) -> float | None:
    """The length of one machine's job that ends at `loss`; None outside the measured jobs."""
    for short, long in itertools.pairwise(alone):
        if long.loss <= loss < short.loss:
            share = (short.loss - loss) / (short.loss - long.loss)
            return float(short.steps * math.pow(long.steps / short.steps, share))
    return None


def measure(directory: Path, run: Run) -> Results:
    """Compares 8 machines with one, whose jobs double in length until they reach the same loss."""
    lines, remarks, curves = [], [], {}
    for model, steps, goal in run.size(
        (("small", 4250, 2), ("large", 8000, 3)), (("small", 16, 0),)
    ):
        many = train(Experiment(steps, 8, model))
        alone: list[Outcome] = []
        for share in (8, 4, 2, 1):
            alone.append(train(Experiment(steps // share, 1, model, optimizer=BEST_ALONE)))
            if alone[-1].loss <= many.loss:
                break
        took = many.steps + OVERHEAD_STEPS * many.rounds
        curves[f"{model}, one machine"] = [[each.steps, each.loss] for each in alone]
        curves[f"{model}, 8 machines"] = [[took, many.loss]]
        remarks.append(f"{model}: a loss of {many.loss:.3f} after {many.rounds} rounds.")
        same = steps_alone(many.loss, alone)
        for name, own, wanted in (
            ("sequential steps", many.steps, None),
            (f"with {OVERHEAD_STEPS} more per round", took, Goal(value_min=goal) if goal else None),
        ):
            figures = {} if same is None else {P2PNET: summarize([same / own])}
            lines.append(
                Line(f"8 machines, {model} Llama: {name}", "speed-up", figures, goal=wanted)
            )
    return Results(lines, remarks, {"curves": curves})


def main() -> None:
    """Runs one job, and prints its outcome."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("steps", type=int)
    parser.add_argument("--machines", type=int, choices=[1, *TRAINERS], default=1)
    parser.add_argument("--model", choices=list(MODELS), default="small")
    parser.add_argument("--corpus", choices=["python", "prose"], default="python")
    parser.add_argument("--batch", type=int, default=BATCH)
    parser.add_argument("--seed", type=int, default=0)
    for name in ("--optimizer", "--rounds"):
        parser.add_argument(name, type=json.loads, default={}, help="keys of the spec, in JSON")
    found = train(Experiment(**vars(parser.parse_args())))
    print(
        f"loss {found.loss:.4f} after {found.steps} sequential steps in {found.rounds} rounds "
        f"({found.cpu_s:.0f} s of CPU)"
    )


if __name__ == "__main__":
    main()
