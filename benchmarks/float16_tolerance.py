"""`python -m benchmarks.float16_tolerance`: how far honest float16 updates are from a CPU's.

It trains the same inner loops of an adapter with the CPU's backend, and with the GPU's on the CPU.
It prints their relative distances as a verifier measures them, with 4 bits and with 8. The data is
a CSV file with a header, a column of questions and a column of answers.
See docs/design/verification.md.
"""

from __future__ import annotations

import argparse
import asyncio
import csv
import json
import random
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch

import numpy as np

from benchmarks.cheaters import GRAINS, STRATEGIES, RawUpdate, norm, room
from benchmarks.runtime import models
from p2pnet.compute.backends.gpu.backend import GpuBackend
from p2pnet.data.token_samples import write_samples
from p2pnet.graph.adapters import Adaptation, usual_lr, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import USUAL_CLIP_NORM
from p2pnet.language.checkpoints.checkpoint import Checkpoint, open_checkpoint
from p2pnet.language.checkpoints.hub import download
from p2pnet.language.data.report import Place
from p2pnet.language.data.rows import Row
from p2pnet.language.data.samples import encode
from p2pnet.language.data.whole_samples import RecordEncoder
from p2pnet.language.import_export import States, network_of
from p2pnet.language.text.tokenizer import PretrainedTokenizer
from p2pnet.rounds.algorithm import outer_step, precision
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.inner_loop import Data, InnerLoop, RoundStart
from p2pnet.rounds.algorithm.update_comparison import perturbed
from p2pnet.v1.pnode_pb2 import UpdateReport
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.spare_memory import SpareMemory
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

GRADIENT = 0  # as a number of steps


async def raw_update(
    loop: InnerLoop, start: RoundStart, data: Data, assignment: Assignment
) -> tuple[RawUpdate, UpdateReport]:
    """Runs an inner loop, and takes its update from the encoder's arguments."""
    name = "encode_gradient" if assignment.is_gradient else "encode_pseudo_gradient"
    with patch.object(outer_step, name, wraps=getattr(outer_step, name)) as encoder:
        _, report = await loop.train(start, "", data, assignment)
    graph, before, result = encoder.call_args.args[:3]
    changes = {}
    for vnode in outer_step.trained(graph):
        old = outer_step.weights_in(vnode, before[vnode])
        if assignment.is_gradient:
            changes |= {key: result[key] for key in old}
        else:
            new = outer_step.weights_in(vnode, result[vnode])
            changes |= {key: old[key] - new[key] for key in old}
    return RawUpdate(graph, before, changes), report


def distances(reference: RawUpdate, other: RawUpdate) -> str:
    """Their relative distance with each number of bits."""
    found = []
    for bits in GRAINS:
        ours, theirs = reference.quantized(bits), other.quantized(bits)
        found.append(f"{norm(theirs - ours) / norm(ours):.2%} with {bits} bits")
    return ", ".join(found)


def read_samples(path: Path, checkpoint: Checkpoint, graph: CompiledGraph, count: int) -> Data:
    """Some random rows of a table, tokenized as `train` does."""
    with path.open(newline="", encoding="utf-8") as file:
        table = random.Random(0).sample(list(csv.reader(file))[1:], count)
    rows = [
        Row(Place(path.name, "row", number), json.dumps({"prompt": row[0], "completion": row[1]}))
        for number, row in enumerate(table)
    ]
    tokenizer = PretrainedTokenizer(checkpoint.files)
    encoder = RecordEncoder(tokenizer, graph.max_length, datetime.fromtimestamp(0, UTC))
    samples = ((each.tokens, each.mask) for each in encode(encoder, rows))
    written = write_samples(samples, graph.node(graph.head).output.shape[-1])
    return written.x, written.y


class _AmpleMemory(SpareMemory):
    """With it, no trainer recomputes activations. That changes no bits."""

    def __init__(self) -> None:
        pass

    @contextmanager
    def lent_to(self, runner: object, *_: int, **__: int) -> Iterator[int]:
        assert isinstance(runner, StageRunner)
        runner.recomputation.spare_bytes = 1 << 40
        yield 1


async def load(
    compute: ComputePool, checkpoint: Checkpoint, optimizer: str
) -> tuple[InnerLoop, RoundStart]:
    """A community's default adapter of a model, before its first step."""
    base, design = network_of(checkpoint, "base")
    settings = Adaptation(rounds="auto", optimizer=optimizer)
    settings = replace(settings, lr=usual_lr(with_adapters(base, settings)))
    graph = replace(with_adapters(base, settings), clip_norm=USUAL_CLIP_NORM)
    stored, runners = States(base, checkpoint, design), list[StageRunner]()

    async def load_vnodes(runner: StageRunner, vnodes: Sequence[str]) -> None:
        runners.append(runner)
        for vnode in vnodes:
            await compute.run(runner.do_make, vnode, stored.get(vnode))

    loop = InnerLoop(compute, spare=_AmpleMemory())
    await loop.load_frozen(graph, load_vnodes)
    trainer = LocalTrainer(graph, {}, 0, frozen=runners[0])
    return loop, RoundStart(graph, 0, trainer.states(outer_step.trained(graph)))


def _work(data: Data, after: int, steps: int, batch_size: int) -> tuple[Data, Assignment]:
    rows = range(after * batch_size, (after + max(1, steps)) * batch_size)
    assignment = Assignment.of((rows,), max(1, steps), span=max(1, steps))
    own = data[0][np.asarray(rows)], data[1][np.asarray(rows)]
    return own, replace(assignment, is_gradient=steps == GRADIENT)


async def compare(
    loop: InnerLoop,
    start: RoundStart,
    data: Data,
    assignment: Assignment,
    *,
    tests_stability: bool,
    compares_cards: bool,
) -> RawUpdate:
    """Prints the distances for one inner loop, and returns the CPU's update."""
    title = "a gradient" if assignment.is_gradient else f"{assignment.steps} steps"

    async def show(what: str, own_start: RoundStart, reference: RawUpdate) -> RawUpdate:
        other, stated = await raw_update(loop, own_start, data, assignment)
        loss = f"the loss differs by {abs(stated.loss / report.loss - 1):.2%}"
        correct = f"the right tokens by {abs(stated.correct - report.correct)} of {report.answers}"
        print(f"{title}, {what}: {distances(reference, other)}; {loss}, {correct}", flush=True)
        return other

    loop.backend = None
    on_cpu, report = await raw_update(loop, start, data, assignment)
    if tests_stability:
        moved = replace(start, states=perturbed(start.states, in_float16=True))
        await show("the CPU's stability test for float16", moved, on_cpu)
    loop.backend = GpuBackend()
    if not precision.allows_float16(assignment, assignment.steps):
        await show("a card in float32", start, on_cpu)
    with patch.object(precision, "FLOAT16_STEPS_MIN", 1):
        on_card = await show("a card in float16", start, on_cpu)
        if compares_cards:  # this stands for another order of sums, and is a card's stability test
            moved = replace(start, states=perturbed(start.states))
            await show("that card from itself, with the last bits flipped", moved, on_card)
    return on_cpu


async def measure(compute: ComputePool, options: argparse.Namespace) -> None:
    """Prints the lines for all lengths of the inner loop."""
    checkpoint, batch_size = open_checkpoint(download(options.model)), options.batch_size
    loop, start = await load(compute, checkpoint, options.optimizer)
    count = (options.after + max(1, *options.steps)) * batch_size
    data = read_samples(options.data, checkpoint, start.graph, count)
    if options.after:
        update, _ = await loop.train(start, "", *_work(data, 0, options.after, batch_size))
        states, _ = outer_step.apply_outer_step(start.graph, start.states, {"": (1, update)}, 1)
        start = replace(start, step=options.after, states=states)
    for steps in options.steps:
        work = _work(data, options.after, steps, batch_size)
        honest = await compare(
            loop,
            start,
            *work,
            tests_stability=steps in options.stability,
            compares_cards=steps in options.cards,
        )
        for strategy in STRATEGIES if steps in options.cheat else ():
            rooms = (f"{room(honest, bits, strategy):.2%} with {bits} bits" for bits in GRAINS)
            print(f"  a cheater's room by {strategy.__name__}: {', '.join(rooms)}", flush=True)


def main() -> None:
    """Measures one optimizer and one batch size."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default=models.SMOL)
    parser.add_argument("--optimizer", default="AdamW", choices=("AdamW", "Muon"))
    parser.add_argument("--batch-size", type=int, default=2)
    parser.add_argument("--after", type=int, default=10, help="common steps before the loops")
    lengths = {
        "steps": ([GRADIENT, 1, 2, 8, 30], "the loops' lengths; 0 is a gradient"),
        "cheat": ([], "those of them for which a cheater's room is measured"),
        "stability": ([], "those of them for which a CPU's stability test is run"),
        "cards": ([], "those of them for which two cards are compared"),
    }
    for name, (default, text) in lengths.items():
        parser.add_argument(f"--{name}", type=int, nargs="+", default=default, help=text)
    with closing(ComputePool()) as compute:
        asyncio.run(measure(compute, parser.parse_args()))


if __name__ == "__main__":
    main()
