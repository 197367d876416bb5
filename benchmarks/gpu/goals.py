"""Compares p2pnet's training speeds with its peers' and with the goals."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from benchmarks.gpu.peers import MODULES, PEFT

Results = Mapping[str, Mapping[str, Any]]

_COLUMNS = "{:<11}{:>9}  {:<17}{:>6}  {:<26}{}"


@dataclass(frozen=True)
class Goal:
    """A case should be `ratio` times as fast as the fastest of its rivals on a workload.

    Attributes:
        rivals: the names of parts: peers, or another case.
        h200_tokens_per_s: the least speed on an H200.
    """

    case: str
    workload: str
    ratio: float
    rivals: tuple[str, ...] = tuple(MODULES)
    h200_tokens_per_s: int = 0


GOALS = (
    Goal("1.7b", "1.7b", 2.0, h200_tokens_per_s=43_000),
    Goal("8b", "8b", 1.5, h200_tokens_per_s=13_500),
    Goal("8b-int4", "8b", 0.9, rivals=("8b",)),
    Goal("1.7b-plain", "1.7b", 1.0, rivals=(PEFT,)),
    Goal("short", "short", 3.0),
    Goal("4b", "4b", 1.5),
)


def table(results: Results, *, is_h200: bool) -> list[str]:
    """A heading and a line for each case that has run; empty if none has."""
    rows = [_row(goal, results, is_h200) for goal in GOALS if goal.case in results]
    heading = "tokens/s", "p2pnet", "best rival", "ratio", "goal", ""
    return [_COLUMNS.format(*row).rstrip() for row in (heading, *rows)] if rows else []


def _row(goal: Goal, results: Results, is_h200: bool) -> tuple[str, ...]:
    ours = _speed(results, goal.case, goal.workload)
    theirs, rival = max((_speed(results, name, goal.workload), name) for name in goal.rivals)
    least = goal.h200_tokens_per_s if is_h200 else 0
    wanted = f"{goal.ratio:g} times" + (f", and {least:,}" if least else "")
    ours_text = f"{ours:,.0f}" if ours else "-"
    theirs_text = f"{theirs:,.0f} {rival}" if theirs else "-"
    if not (ours and theirs):
        return goal.case, ours_text, theirs_text, "-", wanted, "not measured"
    verdict = "met" if ours >= max(goal.ratio * theirs, least) else "missed"
    return goal.case, ours_text, theirs_text, f"{ours / theirs:.2f}", wanted, verdict


def _speed(results: Results, part: str, workload: str) -> float:
    """In tokens per second; 0 if it was not measured."""
    found = results.get(part, {}).get("tokens_per_s", 0.0)
    return found.get(workload, 0.0) if isinstance(found, dict) else found
