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
