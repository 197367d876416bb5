"""Sketches estimate the angles between updates, and the screens flag those that look wrong."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from p2pnet.rounds.community.member.sketches import sketch_of
from p2pnet.rounds.community.orchestrator.screens import (
    SIGNIFICANT_COSINE,
    Screens,
    Sketch,
)

VALUES = 100_000


def noise(seed: int, size: int = VALUES) -> Any:
    return np.random.default_rng(seed).standard_normal(size)


def sketch(values: Any, samples: int = 8) -> Sketch:
    return Sketch.of(sketch_of(np.array_split(values, 7)), samples)


def honest(seed: int, samples: int = 8) -> Sketch:
    """The sum of so many noisy gradients."""
    return sketch(samples * noise(0) + 5 * samples**0.5 * noise(seed), samples)


@pytest.fixture
def screens() -> Screens:
    found = Screens()
    assert found.screen_round({"a": honest(1), "b": honest(2)}) == [], "they might be stale"
    return found


@pytest.mark.parametrize("size", [100, 5000, 600_000])
@pytest.mark.parametrize("shared", [-1.0, 0.0, 0.1, 4.0])
def test_sketches_estimate_norms_and_cosines(size: int, shared: float) -> None:
    one = noise(1, size)
    other = shared * one + noise(2, size)
    cosine = one @ other / np.linalg.norm(one) / np.linalg.norm(other)
    assert sketch(one).norm == pytest.approx(np.linalg.norm(one))
    assert sketch(one).cosine(sketch(other)) == pytest.approx(cosine, abs=SIGNIFICANT_COSINE / 4)


def test_honest_updates_of_unequal_shares_pass(screens: Screens) -> None:
    shares = {"a": 1, "b": 4, "c": 8, "d": 8, "e": 16}
    updates = {peer: honest(ord(peer), samples) for peer, samples in shares.items()}
    assert screens.screen_round(updates) == list(shares)


def test_a_noisy_update_passes_where_a_random_one_fails(screens: Screens) -> None:
    updates = {peer: honest(ord(peer)) for peer in "abcd"}
    updates |= {"noisy": sketch(3 * noise(0) + 16 * noise(8)), "random": sketch(16 * noise(9))}
    assert screens.screen_round(updates) == [*"abcd", "noisy"]


def test_a_copy_and_its_original_both_fail(screens: Screens) -> None:
    assert screens.screen_round({"a": honest(3), "b": honest(4), "c": honest(4)}) == ["a"]


def test_an_update_of_an_earlier_round_fails(screens: Screens) -> None:
    assert screens.screen_round({"a": honest(1), "b": honest(3), "c": honest(4)}) == ["b", "c"]


def test_nothing_passes_without_a_sound_comparison(screens: Screens) -> None:
    assert screens.screen_round({"a": honest(3)}) == []
    assert screens.screen_round({peer: sketch(np.zeros(VALUES)) for peer in "abcd"}) == []


def test_updates_with_nothing_in_common_pass_unless_zero_or_copied(screens: Screens) -> None:
    updates = {peer: sketch(noise(ord(peer))) for peer in "abcd"}
    updates |= {"zero": sketch(np.zeros(VALUES)), "copy": sketch(noise(ord("d")))}
    assert screens.screen_round(updates) == list("abc")


@pytest.mark.parametrize("others", ["a", "ab", "abcd"])
def test_a_flipped_update_cannot_turn_its_screen_off(screens: Screens, others: str) -> None:
    updates = {peer: honest(ord(peer)) for peer in others}
    updates["x"] = sketch(-8 * noise(0) - 5 * 8**0.5 * noise(9))
    assert "x" not in screens.screen_round(updates)


def test_a_screen_lets_pass_what_the_jobs_honest_updates_looked_like(screens: Screens) -> None:
    def updates(seed: int, factor: float) -> dict[str, Sketch]:
        usual = {peer: sketch(noise(seed + ord(peer))) for peer in "abc"}
        return usual | {"x": sketch(factor * noise(seed))}

    first = updates(10, 3.0)
    assert screens.screen_round(first) == list("abc")
    screens.were_honest(first.values())
    assert "x" in screens.screen_round(updates(20, 3.0))
    assert "x" not in screens.screen_round(updates(30, 5.0))
    screens.job_begins()
    assert "x" not in screens.screen_round(updates(40, 3.0))
