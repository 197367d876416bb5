"""A clear loss stops a release, and so does a comparison that could not be made."""

from __future__ import annotations

import math
from typing import Any

import pytest

from p2pnet.api.community.release_comparison import NOTHING_ASKED, _add_verdict
from p2pnet.community.releases.release_verdict import is_clear_rise, warnings_of
from p2pnet.training.quality.comparison_text import summary_text
from p2pnet.training.quality.paired_counts import PairedCounts, is_significant


def judged(worse: list[str], total: int = 0, **counts: tuple[int, ...]) -> dict[str, Any]:
    """The comparison of a chat model, given (asked, before, gained, lost) by kind."""
    replies = {"model": "new", "against": "old", "drift": 0.9, "worse": worse}
    for kind, each in (dict.fromkeys(("new", "earlier", "ordinary"), (0,) * 4) | counts).items():
        replies[kind] = PairedCounts(*each).to_json() | {"total": total or each[0]}
    row = dict.fromkeys(("worse", "problem", "candidate", "current"))
    row |= {"replies": replies, "stops_chatting": False, "loss_rises_clearly": False}
    _add_verdict(row, "current")
    return row


@pytest.mark.parametrize(
    ("kind", "counts", "stops"),
    [
        ("earlier", (1, 1, 0, 1), False),
        ("earlier", (8, 8, 0, 2), False),
        ("earlier", (4, 4, 0, 2), True),
        ("earlier", (32, 32, 0, 6), True),
        ("new", (4, 4, 0, 4), True),
        ("held_out", (8, 8, 0, 3), False),
        ("held_out", (100, 90, 10, 14), False),
        ("held_out", (100, 90, 2, 14), True),
        ("ordinary", (240, 150, 5, 40), True),
    ],
)
def test_chance_and_drift_only_warn(kind: str, counts: tuple[int, ...], stops: bool) -> None:
    row = judged([kind, "drift"], **{kind: counts})
    assert (row["worse"], bool(row["clearly_worse"])) == (True, stops)
    assert summary_text(row["replies"]).startswith("It is worse" if stops else "It may be worse")


def test_a_comparison_that_shows_nothing_stops_the_release() -> None:
    assert judged([], ordinary=(240, 150, 3, 3))["worse"] is False
    for row in (judged([], ordinary=(8, 0, 0, 0)), judged([], 4, ordinary=(240, 150, 3, 3))):
        reasons = [f"the comparison is incomplete: {NOTHING_ASKED}"]
        assert (row["worse"], row["clearly_worse"]) == (None, reasons)
        assert list(warnings_of(row)) == reasons


@pytest.mark.parametrize(
    ("loss", "accuracy", "differences", "is_clear"),
    [
        (2.0, 0.5, [0.3, 0.5, 0.4, 0.6], True),
        (2.0, 0.5, [3.0, -2.0, 1.0, -0.5], False),
        (2.0, 0.5, [0.5], False),
        (2.0, 0.5, [0.01, 0.02] * 500, False),
        (0.01, 1.0, [0.01, 0.02] * 500, False),
        (0.01, None, [0.01, 0.02] * 500, True),
        (500.0, None, [1.0, 2.0] * 500, False),
        (2.0, 0.5, [-0.3, -0.5, -0.4], False),
        (2.0, 0.5, [math.nan, 0.0], True),
    ],
)
def test_a_loss_must_rise_notably_and_by_more_than_chance(
    loss: float, accuracy: float | None, differences: list[float], is_clear: bool
) -> None:
    new = {"loss": loss + sum(differences) / len(differences)}
    assert is_clear_rise({"loss": loss, "accuracy": accuracy}, new, differences) == is_clear


@pytest.mark.parametrize(("count", "quantile"), [(4, 3.182), (10, 2.262), (100, 1.984)])
def test_the_test_has_students_quantiles(count: int, quantile: float) -> None:
    for factor in (0.99, 1.01):
        mean = factor * quantile / math.sqrt(count - 1)
        assert is_significant([mean - 1, mean + 1] * (count // 2)) == (factor > 1)
