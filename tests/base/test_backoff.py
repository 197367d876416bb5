"""Exponential backoff between retries."""

from __future__ import annotations

import random

import pytest

from p2pnet.base.backoff import Backoff


@pytest.mark.parametrize("seed", range(3))
def test_waits_double_up_to_a_minute(seed: int) -> None:
    backoff = Backoff(rng=random.Random(seed))
    waits = [backoff.failed() for _ in range(8)]
    for wait, whole in zip(waits, [1, 2, 4, 8, 16, 32, 60, 60], strict=True):
        assert 0.9 * whole <= wait <= whole
    assert backoff.failures == 8


def test_waits_are_exact_without_jitter() -> None:
    backoff = Backoff(0.5, 3)
    assert [backoff.failed() for _ in range(5)] == [0.5, 1, 2, 3, 3]


def test_backoff_resets_after_a_long_run() -> None:
    backoff = Backoff(rng=random.Random(0))
    for _ in range(5):
        backoff.failed()
    assert backoff.failed(ran_s=10) > 20
    assert backoff.failed(ran_s=100) <= 1
    assert backoff.failures == 1
    assert backoff.failed() > 1
