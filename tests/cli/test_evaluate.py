"""The scores that `p2pnet evaluate` and `jobs` print."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from click.testing import CliRunner, Result

from p2pnet.cli import cli, options

FOUND: dict[str, Any] = {
    "step": 45, "samples": 10, "answers": 10, "loss": 0.5, "accuracy": 0.8, "perplexity": None,
    "mean_absolute_error": None, "classes": ["cat", "dog"], "confusion": [[6, 1], [1, 2]],
}  # fmt: skip
SCORES = [{"step": step, "loss": loss, "accuracy": 0.5} for step, loss in ((9, 0.25), (18, 1.0))]
JOB: dict[str, Any] = {
    "network": "pets", "state": "done", "step": 18, "steps": 18, "detail": "", "scores": SCORES,
    "best": SCORES[0], "kept": [9], "steps_done": 18, "seconds_left": None, "setback": "",
}  # fmt: skip


class Answers:
    """A fake client and network."""

    def network(self, name: str) -> Answers:
        return self

    def who_answers(self) -> str:
        return ""

    def evaluate(self, data: Any, progress: Any, **options: Any) -> dict[str, Any]:
        return FOUND

    def jobs(self) -> list[dict[str, Any]]:
        return [JOB]


@pytest.fixture(autouse=True)
def answers(monkeypatch: pytest.MonkeyPatch) -> None:
    @contextmanager
    def connect(*_: object) -> Iterator[Answers]:
        yield Answers()

    monkeypatch.setattr(options.CommonOptions, "connect", connect)


def run(*words: str) -> Result:
    done = CliRunner().invoke(cli, words)
    assert done.exit_code == 0, done.exception
    return done


def test_evaluate_prints_metrics_and_the_confusion_matrix() -> None:
    asked = ("evaluate", "pets", "--data", "digits:test")
    assert run(*asked).output == (
        "pets after step 45, on 10 samples: loss 0.5000, accuracy 0.8000\n"
    )
    assert run(*asked, "--confusion").output.splitlines()[2:] == [
        "       cat  dog",
        "  cat    6    1",
        "  dog    1    2",
    ]
    assert json.loads(run(*asked, "--json").output) == FOUND | {"confusion": None}
    assert json.loads(run(*asked, "--json", "--confusion").output) == FOUND


def test_jobs_prints_the_best_score_and_its_export_command() -> None:
    assert run("jobs").output.splitlines() == [
        "pets  done  18/18",
        "  validation after step 18: loss 1.0000, accuracy 0.5000",
        "  best, validation after step 9: loss 0.2500, accuracy 0.5000",
        "  the best weights: p2pnet export pets --step 9 --output FILE",
    ]


def test_whole_replies_are_told_from_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    replies = {
        "rows": 10, "right": 8, "share": 0.8, "low": 0.49, "high": 0.943, "wrong": [1, 2],
        "unknown_labels": 0, "examined": 2,
        "mistakes": [{"expected": "a\nb", "reply": "", "count": 2}],
    }  # fmt: skip
    monkeypatch.setitem(FOUND, "replies", replies)
    monkeypatch.setitem(FOUND, "perplexity", 1.5)
    first, *others = run("evaluate", "pets", "--data", "digits:test").output.splitlines()
    assert "token accuracy 0.8000" in first
    assert others == [
        "Whole replies: 80.0% right, 8 of 10 (95% confidence interval: 49.0% to 94.3%)",
        "The commonest mistakes (expected -> reply):",
        "     2  a b -> (nothing)",
    ]
