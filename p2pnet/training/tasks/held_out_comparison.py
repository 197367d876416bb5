"""Compares two models' whole replies on a task's held-out rows. Sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pnet.training.quality.comparison_text import QUESTION_KINDS, TASK_ROWS
from p2pnet.training.quality.paired_counts import PairedCounts


def compare_held_out(
    model: str, new: Mapping[str, Any], against: str, old: Mapping[str, Any]
) -> dict[str, Any]:
    """Like `compare_replies`, from the `replies` of two evaluations on the same rows."""
    was_wrong, is_wrong = set(old["wrong"]), set(new["wrong"])
    gained, lost = len(was_wrong - is_wrong), len(is_wrong - was_wrong)
    counts = dict.fromkeys(QUESTION_KINDS, PairedCounts(0, 0, 0, 0))
    counts[TASK_ROWS] = PairedCounts(new["rows"], old["right"], gained, lost)
    return {
        "model": model,
        "against": against,
        **{kind: each.to_json() | {"total": each.asked} for kind, each in counts.items()},
        "drift": None,
        "shortened": False,
        "worse": [TASK_ROWS] if lost > gained else [],
        "learned_little": False,
        "changes": [],
    }
