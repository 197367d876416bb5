"""Default micro-batches keep the gradient of short batches, and of those with ignored labels."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from split_specs import tagger

from p2pnet.compute.state import decode_state
from p2pnet.graph import default_split
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.hops.targets import batch_samples
from p2pnet.hops.tensors import Array
from p2pnet.training.batches import validate_batch
from p2pnet.training.jobs import steps_in_epoch
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import combined

WHOLE = load_spec(tagger(5, 4))
SPLIT = replace(WHOLE, micro_batches=8)


@pytest.fixture(autouse=True)
def _tiny_networks_are_split(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(default_split, "default_micro_batches", lambda graph: 8)


def trained(graph: CompiledGraph, x: Array, y: Array) -> dict[str, Array]:
    runner, batch = StageRunner(graph, graph.vnodes()), validate_batch(graph, x, y)
    for vnode in graph.vnodes():
        runner.do_make(vnode, None)
    parts, found = batch.micro_batches, []
    samples = batch_samples(graph, parts)
    for index, part in enumerate(parts):
        inputs = [part[edge.source] for edge in runner.stages[0].inputs]
        _, metrics = runner.do_forward(0, 1, index, inputs, samples)
        assert metrics is not None
        found.append(metrics)
        runner.do_backward(0, 1, index, ())
    runner.do_apply(1, 0.0)
    return {**decode_state(runner.do_save(1)["a"])[0], "loss": np.array(combined(found).loss)}


@pytest.mark.parametrize("ignores", [False, True])
@pytest.mark.parametrize("samples", [1, 3, 8, 13])
def test_a_step_equals_that_of_the_whole_batch(samples: int, ignores: bool) -> None:
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(samples, 5, 4)).astype(np.float32), rng.integers(8, size=(samples, 5))
    if ignores:
        y[0, 1:] = -100
    found = trained(SPLIT, x, y)
    for name, expected in trained(WHOLE, x, y).items():
        np.testing.assert_allclose(found[name], expected, atol=1e-6)


@pytest.mark.parametrize(("samples", "size", "steps"), [(35, 32, 1), (35, 2, 18), (3, 32, 1)])
def test_only_the_remainder_of_larger_batches_is_dropped(
    samples: int, size: int, steps: int
) -> None:
    assert steps_in_epoch(SPLIT, samples, size) == steps
