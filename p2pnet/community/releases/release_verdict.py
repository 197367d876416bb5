"""Decides whether a comparison stops a release, and says why. Sans-I/O.

A `comparison` is that of `p2pnet propose --json`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from p2pnet.errors import WorseReleaseError
from p2pnet.training.quality.comparison_text import is_clearly_worse, worse_text
from p2pnet.training.quality.paired_counts import is_significant

# With enough samples any rise is significant. For a cross-entropy this is 5 % more perplexity.
LOSS_RISE_MAX = 0.05

Comparison = Mapping[str, Any]


def is_clear_rise(
    old: Mapping[str, Any], new: Mapping[str, Any], differences: Sequence[float]
) -> bool:
    """Whether a held-out loss has risen notably, and by more than chance.

    Args:
        old, new: scores. Without an accuracy their loss has a unit, so its relative rise counts.
        differences: of each sample's loss.
    """
    if not math.isfinite(old["loss"] + new["loss"]):
        return math.isfinite(old["loss"])
    scale = abs(old["loss"]) if old["accuracy"] is None else 1.0
    return new["loss"] - old["loss"] > LOSS_RISE_MAX * scale and is_significant(differences)


def clear_reasons(comparison: Comparison) -> list[str]:
    """A sentence for each reason that stops a release."""
    reasons = []
    if (replies := comparison["replies"]) and is_clearly_worse(replies):
        reasons.append(worse_text(replies))
    elif comparison["stops_chatting"]:
        reasons.append("the current release can chat, and this one cannot")
    if comparison["loss_rises_clearly"]:
        reasons.append(_loss_text(comparison, "current" if comparison["current"] else "base"))
    if comparison["problem"]:
        reasons.append(_problem_text(comparison))
    return reasons


def check_not_worse(comparison: dict[str, Any]) -> None:
    """Raises WorseReleaseError if the release is clearly worse, or could not be compared."""
    if reasons := clear_reasons(comparison):
        raise WorseReleaseError(
            f"nothing was signed, since {reasons[0]}. To release it anyway, add --no-compare (in "
            "Python, compare=False)",
            comparison,
        )


def warnings_of(comparison: Comparison) -> Iterator[str]:
    """What governors should know besides the `reply_warnings`."""
    new = comparison["candidate"]
    if comparison["problem"]:
        yield _problem_text(comparison)
    if comparison["stops_chatting"] and not comparison["replies"]:
        yield clear_reasons(comparison)[0]
    for role in comparison["worse_than"]:
        old = comparison[role]
        if role == "best":
            figure = _figure_of(old)
            yield (
                f"{old['name']} scored better at step {old['step']} than {new['name']} does, with "
                f"a validation {figure} of {old[figure]:.4f}: `--release best` proposes that step"
            )
        elif old is not None and not new["loss"] <= old["loss"]:
            yield _loss_text(comparison, role)


def _problem_text(comparison: Comparison) -> str:
    return f"the comparison is incomplete: {comparison['problem']}"


def _loss_text(comparison: Comparison, role: str) -> str:
    old, new = comparison[role], comparison["candidate"]
    verdict = "is worse" if comparison["loss_rises_clearly"] else "may be worse"
    other, figure = "its base model" if role == "base" else "the current release", _figure_of(old)
    return (
        f"{new['name']} {verdict} than {other} {old['name']}: its {figure} is "
        f"{new[figure]:.4f} instead of {old[figure]:.4f}"
    )


def _figure_of(score: Mapping[str, Any]) -> str:
    return "reward" if "reward" in score else "loss"
