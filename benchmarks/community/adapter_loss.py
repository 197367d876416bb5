"""The held-out loss of SmolLM2's adapter, from one machine or from rounds, in one process.

`python -m benchmarks.community.adapter_loss --help` runs single jobs, for tuning. The rounds use
the shipped planner, inner loop and outer step. One machine is a bare training loop.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np

from benchmarks.community.workload import docstrings
from benchmarks.runtime import models
from p2pnet.data.packing import pack
from p2pnet.data.token_samples import IGNORED
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.lr_schedule import WSD, usual_schedule
from p2pnet.graph.settings import USUAL_CLIP_NORM
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.checkpoints.hub import download
from p2pnet.language.import_export import States, network_of
from p2pnet.language.text.documents import DocumentEncoder
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.log.jobs import Job, TrainingTerms
from p2pnet.rounds.algorithm import outer_step
from p2pnet.rounds.algorithm.inner_loop import Data, InnerLoop, RoundStart
from p2pnet.rounds.algorithm.update_weights import size_of
from p2pnet.rounds.orchestrator.round_ledger import ledger_for
from p2pnet.rounds.planning.round_planner import plan_round
from p2pnet.rounds.planning.round_sizes import Conditions
from p2pnet.v1 import common_pb2, log_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

HELD_OUT = 96  # samples
OVERHEAD_SAMPLES = 1.0  # for the planner: a round's overhead, in the time of a sample


@dataclass(frozen=True)
class Experiment:
    """A job with so many samples. `rounds`: the inner steps or "auto"; "" for one machine."""

    samples: int = 400
    batch: int = 8
    lr: float = 1e-3
    schedule: str = WSD
    rounds: str = ""
    trainers: int = 8
    task: str = "docstrings"
    seed: int = 0


def sorted_digits(count: int, seed: int = 0, *, held_out: bool = False) -> list[str]:
    """A second task, which the base model cannot do at all."""
    rng = random.Random(f"{seed} {held_out}")
    rows = (rng.choices("0123456789", k=7) for _ in range(count))
    return [f"{''.join(row)} sorted:{''.join(sorted(row))}" for row in rows]


TASKS = {"docstrings": docstrings, "digits": sorted_digits}


def train(model: Path, experiment: Experiment, held_out: int = HELD_OUT) -> tuple[float, float]:
    """Returns the CPU seconds of a job's training, and its held-out loss."""
    with closing(ComputePool()) as compute:
        return asyncio.run(_train(compute, model, experiment, held_out))


async def _train(
    compute: ComputePool, model: Path, experiment: Experiment, held_out: int
) -> tuple[float, float]:
    checkpoint = open_checkpoint(model)
    base, design = network_of(checkpoint, "base")
    rounds = "auto" if experiment.rounds == "auto" else int(experiment.rounds or 0)
    settings = Adaptation(lr=experiment.lr, rounds=rounds)
    graph = replace(with_adapters(base, settings), clip_norm=USUAL_CLIP_NORM)
    stored, runners = States(base, checkpoint, design), list[StageRunner]()

    async def load(runner: StageRunner, vnodes: Sequence[str]) -> None:
        runners.append(runner)
        for vnode in vnodes:
            await compute.run(runner.do_make, vnode, stored.get(vnode))

    def trainer(states: Mapping[str, bytes]) -> LocalTrainer:
        return LocalTrainer(graph, states, 0, "cpu", _roomy_runner, runners[0])

    loop = InnerLoop(compute, _roomy_runner)
    await loop.load_frozen(graph, load)
    tokenizer, texts = PretrainedTokenizer(checkpoint.files), TASKS[experiment.task]
    data = _tokenized(tokenizer, texts(experiment.samples, experiment.seed))
    job, learner = _job(experiment), trainer({})
    start = RoundStart(
        graph, 0, learner.states(outer_step.trained(graph)), TrainingTerms((job.signed,))
    )
    began = time.process_time()
    if experiment.rounds:
        learner = trainer(await _in_rounds(loop, start, job, data, experiment.trainers))
    else:
        for rows in np.array_split(np.arange(experiment.samples), job.begin.steps):
            await compute.run(learner.step, pack(graph, data[0][rows], data[1][rows]), start.terms)
    seconds = time.process_time() - began
    unseen = _tokenized(tokenizer, texts(held_out, held_out=True))
    return seconds, await compute.run(_loss, graph, learner, unseen)


def _roomy_runner(graph: CompiledGraph, vnodes: Sequence[str], device: str) -> StageRunner:
    """A runner that recomputes no activations, as on a node with spare memory."""
    runner = StageRunner(graph, vnodes, device)
    runner.recomputation.spare_bytes = 1 << 40
    return runner


def _job(experiment: Experiment) -> Job:
    steps = experiment.samples // experiment.batch
    schedule = replace(usual_schedule(steps, None), kind=experiment.schedule)
    begin = log_pb2.JobBegin(batch_size=experiment.batch, steps=steps, schedule=asdict(schedule))
    signed = common_pb2.Signed(payload=log_pb2.JobTerms(begin=begin).SerializeToString())
    return Job("", signed, begin)


def _tokenized(tokenizer: PretrainedTokenizer, texts: Sequence[str]) -> Data:
    rows = list(DocumentEncoder(tokenizer).encode(list(texts)))  # as `train` does
    tokens = np.full((len(rows), max(map(len, rows))), IGNORED)
    for padded, row in zip(tokens, rows, strict=True):
        padded[: len(row)] = row
    return tokens[:, :-1], tokens[:, 1:]


async def _in_rounds(
    loop: InnerLoop, start: RoundStart, job: Job, data: Data, trainers: int
) -> Mapping[str, bytes]:
    ledger = ledger_for(start.graph, job, keeps_work=False)
    speeds = {f"peer{number}": 1.0 for number in range(trainers)}
    # A tenth of the updates is replayed. No speed is known before the first round.
    given = Conditions(trainers, trainers / 1.1, has_aggregator=True)
    while start.step < job.last_step:
        updates, reports = {}, []
        ledger.begin(plan_round(ledger.view(start.step, given), speeds))
        given = replace(given, speed=1.0, overhead_s=OVERHEAD_SAMPLES)
        for peer, assigned in ledger.plan.assignments.items():
            rows = np.concatenate(assigned.positions)
            update, report = await loop.train(start, peer, (data[0][rows], data[1][rows]), assigned)
            updates[peer] = size_of(report), update
            reports.append(report)
        step = ledger.conclude(reports, speeds)
        terms = start.terms if assigned.is_gradient else None
        states, _ = outer_step.apply_outer_step(
            start.graph,
            start.states,
            updates,
            step,
            start.step,
            terms=terms,
            job_steps=job.begin.steps,
            is_verified=True,
        )
        start = replace(start, step=step, states=states)
    return start.states


def _loss(graph: CompiledGraph, trainer: LocalTrainer, data: Data) -> float:
    scoring = trainer.logprobs(pack(graph, *data))
    while True:
        try:
            next(scoring)
        except StopIteration as end:
            return -float(np.concatenate(end.value).mean())


def main() -> None:
    """Runs one job, and prints its outcome."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in asdict(Experiment()).items():
        parser.add_argument(f"--{name}", type=type(default), default=default)
    experiment = Experiment(**vars(parser.parse_args()))
    seconds, loss = train(download(models.SMOL), experiment)
    print(f"{experiment}: loss {loss:.4f} after {seconds:.0f} s of CPU")


if __name__ == "__main__":
    main()
