"""The tolerances for comparing results of machines that round differently."""

from __future__ import annotations

import numpy as np
import pytest
from small_network import batch, small_graph

from p2pnet.graph.attestations import gradient_name, output_name, pack_result
from p2pnet.graph.settings import TARGET
from p2pnet.hops.tensors import Array
from p2pnet.verification.comparison import (
    Task,
    do_recompute,
    input_names,
    is_near,
    is_near_result,
    noise_of,
)
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Metrics

FINE, COARSE = "00000000aaaaaaaa", "00000001aaaaaaaa"
ROW = np.random.default_rng(1).standard_normal(1000).astype(np.float32)


@pytest.mark.parametrize(
    ("factor", "fingerprint", "near"),
    [
        (1 + 1e-6, FINE, True),
        (1.005, FINE, False),
        (1.005, COARSE, True),
        (1.01, COARSE, False),
        (np.nan, COARSE, False),
        (np.inf, FINE, False),
    ],
)
def test_result_may_differ_by_rounding(factor: float, fingerprint: str, near: bool) -> None:
    assert is_near([ROW], [ROW * np.float32(factor)], fingerprint) == near


@pytest.mark.parametrize("theirs", [ROW[1:], ROW.astype(np.float64), ROW.reshape(10, 100)])
def test_result_must_have_the_same_shape_and_type(theirs: Array) -> None:
    assert not is_near([ROW], [theirs], FINE)


def test_near_zero_gradient_is_compared_together_with_the_others() -> None:
    noise = ROW * np.float32(1e-8)
    assert not is_near([noise], [-noise], FINE)
    assert is_near([ROW, noise], [ROW, -noise], FINE)


def test_loss_gradient_of_a_confident_network_is_noise() -> None:
    """It is softmax minus one, of which float32 has hardly a significant digit."""
    runner = StageRunner(small_graph(), ("loss",))
    runner.do_make("loss", None)
    _, y = batch(1)
    task = Task(1, "loss", (0,), len(y))
    scores = np.where(np.arange(3) == y[:, None], np.float32(15.3), np.float32(0))
    assert input_names(runner.graph, task) == [output_name(0, "out"), output_name(0, TARGET)]
    name, given = gradient_name(0, "loss", 0), {output_name(0, "out"): scores}
    mine = do_recompute(runner, task, given | {output_name(0, TARGET): y}).tensors[name]
    shares = np.exp(scores.astype(np.float64))
    shares /= shares.sum(1, keepdims=True)
    exact = ((shares - (np.arange(3) == y[:, None])) / len(y)).astype(np.float32)
    assert not is_near([mine], [exact], FINE)
    assert is_near([mine], [exact], FINE, noise_of(runner.graph, task, name, mine))


def test_loss_may_differ_by_rounding() -> None:
    mine = Metrics(0.5, 30, 64)
    assert is_near_result(mine, pack_result(0.500001, 30, 64), FINE)
    assert is_near_result(mine, pack_result(0.5, 31, 64), FINE)
    for wrong_result in ((0.505, 30, 64), (0.5, 40, 64), (0.5, 30, 65)):
        assert not is_near_result(mine, pack_result(*wrong_result), FINE)


def test_ignored_labels_do_not_change_the_weight_of_a_loss() -> None:
    runner = StageRunner(small_graph(), ("loss",))
    runner.do_make("loss", None)
    y, scores = np.array([0, -100, 1, -100]), np.zeros((4, 3), np.float32)
    given = {output_name(0, "out"): scores, output_name(0, TARGET): y}
    made = do_recompute(runner, Task(1, "loss", (0,), answers=2), given)
    assert made.tensors[gradient_name(0, "loss", 0)][0, 0] == pytest.approx((1 / 3 - 1) / 2)
