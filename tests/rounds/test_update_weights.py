"""The outer step limits an update that is far too large, but no honest one."""

from __future__ import annotations

import pytest

from p2pnet.rounds.algorithm.update_weights import (
    gradient_weights,
    pseudo_gradient_weights,
)


@pytest.mark.parametrize(
    ("targets", "norms"),
    [((500, 2, 2), (900, 9, 8)), ((8, 8, 8), (90, 0, 0)), ((1, 1, 1), (2.5, 1e-4, 1e-4))],
    ids=["a long reply", "sparse rewards", "learned pairs"],
)
def test_honest_gradients_are_divided_by_all_targets(targets, norms):
    found = gradient_weights(dict(enumerate(targets)), dict(enumerate(norms)), 1.0)
    assert list(found.values()) == [1 / sum(targets)] * 3


def test_an_unverified_gradient_is_limited_per_target():
    found = gradient_weights({"a": 10, "b": 10, "x": 20}, {"a": 30, "b": 20, "x": 1e6}, 1.0)
    assert found == pytest.approx({"a": 1 / 40, "b": 1 / 40, "x": 4 * 60 / 1e6 / 40})


def test_inner_loops_without_a_reward_neither_erase_nor_dilute_the_others():
    norms = {"a": 3.0, "b": 0.0, "c": 0.0, "d": 0.0}
    assert pseudo_gradient_weights(dict.fromkeys(norms, 4), norms)["a"] == 1


def test_a_pseudo_gradients_limit_grows_with_its_samples():
    samples = {"a": 8, "b": 1, "c": 1}
    assert pseudo_gradient_weights(samples, {"a": 6.0, "b": 1.0, "c": 1.0})["a"] == 0.8
    assert pseudo_gradient_weights(samples, {"a": 32.0, "b": 1.0, "c": 1.0})["a"] == 0.4
