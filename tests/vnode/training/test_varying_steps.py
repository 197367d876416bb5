"""The step core of a packed network: each step has its own number of micro-batches."""

from __future__ import annotations

import random
from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pytest
from packed_network import packed_graph
from shuffled import TERM, Run, Shuffled
from tiny_language import CONTEXT, WIDTH

from p2pnet.errors import RefusedError
from p2pnet.graph.packed import POSITIONS, training_graph
from p2pnet.graph.stages import stages_of
from p2pnet.hops.tensors import encode
from p2pnet.vnode.training import step_events as m
from p2pnet.vnode.training.step import StepCore

PACKS = {1: 2, 2: 12, 3: 2, 4: 4}  # by step


@pytest.mark.parametrize("seed", range(3))
def test_every_pack_is_computed_once_and_in_order(seed: int) -> None:
    graph = training_graph(packed_graph(lanes=2))
    vnodes = graph.vnodes()
    hosts = {"a": vnodes[:5], "b": vnodes[5:-2], "c": vnodes[-2:]}

    def compute(host: str, run: Run) -> m.Event | None:
        if isinstance(run, m.RunApply):
            return m.ApplyDone(run.step)
        if not isinstance(run, m.OfStage):
            return None
        stage, at = swarm.stages[host][run.stage], (run.stage, run.step, run.micro_batch)
        assert run.micro_batches == PACKS[run.step]
        if isinstance(run, m.RunForward):
            assert set(run.inputs) == {at[1:]}
            return m.ForwardDone(*at, (at[1:],) * len(stage.outputs), micro_batches=PACKS[run.step])
        gradients = (at[1:],) * len(stage.gradients_out)
        return m.BackwardDone(*at, gradients, micro_batches=PACKS[run.step])

    swarm = Shuffled(
        graph, hosts, compute, lambda step, index, name: (step, index), lambda step: 1,
        random.Random(seed), packs=PACKS.__getitem__,
    )  # fmt: skip
    swarm.train(len(PACKS))
    for host, log in swarm.log.items():
        runs = [run for run in log if isinstance(run, m.RunBackward) and run.stage == 0]
        by_shard = sorted(runs, key=lambda run: (run.step, 2 * run.micro_batch >= PACKS[run.step]))
        expected = [(step, index) for step, count in PACKS.items() for index in range(count)]
        assert [(run.step, run.micro_batch) for run in by_shard] == expected, host


@pytest.mark.parametrize(
    ("max_length", "micro_batch", "count", "sentence"),
    [
        (CONTEXT, 0, 0, "cannot have 0 micro-batches"),
        (CONTEXT, 0, 3, "cannot have 3 micro-batches"),
        (CONTEXT, 2, 2, "has no micro-batch 2"),
        (CONTEXT, 1, 4, "different batch sizes"),
        (0, 0, 2, "cannot have 2 micro-batches"),
    ],
)
def test_wrong_number_is_refused(
    max_length: int, micro_batch: int, count: int, sentence: str
) -> None:
    graph = training_graph(packed_graph(lanes=2, max_length=max_length))
    core = StepCore("lm", stages_of(graph, ["embed"]), m.pace_of(graph), term=TERM, base_step=0)
    first = m.ActivationArrived(TERM, 1, 0, "embed", "tokens", 0, b"", b"", 0)
    first = replace(first, micro_batches=2 if max_length else 0)
    assert isinstance(core.handle(first, 0.0)[0], m.RunForward)
    [refusal] = core.handle(replace(first, micro_batch=micro_batch, micro_batches=count), 0.0)
    assert isinstance(refusal, m.Refuse)
    assert sentence in refusal.detail


@pytest.mark.parametrize(
    ("ref", "shape", "fits"),
    [
        (POSITIONS, (1, 1), True),
        (POSITIONS, (1, CONTEXT + 1), False),
        (POSITIONS, (1, 0), False),
        (POSITIONS, (2, 3), False),
        (POSITIONS, (), False),
        ("embed", (1, 3, WIDTH), True),
        ("embed", (1, 3, WIDTH + 1), False),
        ("out", (1, 2), True),
        ("out", (1, 1), False),
    ],
)
def test_shapes_of_packs(ref: str, shape: tuple[int, ...], fits: bool) -> None:
    graph = training_graph(packed_graph())
    head, _ = encode(np.zeros(shape, graph.tensor(ref).dtype))
    with nullcontext() if fits else pytest.raises(RefusedError, match="takes a pack of"):
        m.check_tensor_fits(graph, ref, "vnode", head)
