"""`make gpu` runs in its tiny form on the CPU, and a failing part does not stop the others."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.gpu import goals
from benchmarks.gpu.conversations import LONG, conversations
from benchmarks.gpu.part import Context, Part, Settings
from benchmarks.gpu.report import Report
from benchmarks.gpu.runner import run_parts
from benchmarks.gpu.vocabulary import build_tokenizer

ROOT = Path(__file__).parents[1]


@pytest.mark.more
@pytest.mark.alone  # its parts have time limits
def test_the_tiny_form_passes(tmp_path: Path) -> None:
    command = sys.executable, "-m", "benchmarks.gpu", "--device", "cpu", "--output", str(tmp_path)
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    results = json.loads((tmp_path / "results.json").read_text())
    assert results["community-cpu"]["outcome"] == results["other-jobs"]["outcome"] == "passed"
    assert results["1.7b-plain"]["tokens_per_s"] > 0
    assert results["peft"]["tokens_per_s"]["1.7b"] > 0
    assert "timeline" in (tmp_path / "profile.txt").read_text()


@pytest.mark.medium
def test_a_part_that_fails_or_hangs_frees_the_card_for_the_others(tmp_path: Path) -> None:
    def hang(context: Context) -> None:
        with context.alone_on_card("hanging", limit_s=0.2):
            context.start([sys.executable, "-c", "input()"], ROOT).line()

    def fail(context: Context) -> None:
        with context.sharing_card("failing", limit_s=60.0):
            raise KeyError("lost")

    def succeed(context: Context) -> None:
        with context.alone_on_card("timing", limit_s=60.0):
            pass

    parts = [Part("hangs", hang), Part("fails", fail), Part("passes", succeed)]
    settings = Settings("cpu", is_tiny=True, seconds=1.0, output=tmp_path)
    run_parts(parts, settings, Report(tmp_path), limit_s=60.0)
    results = json.loads((tmp_path / "results.json").read_text())
    assert [results[part.name]["outcome"] for part in parts] == ["failed", "failed", "passed"]
    assert results["hangs"]["why"].startswith("its 0.2 s were over, while hanging")
    assert "KeyError: 'lost'" in results["fails"]["why"]


@pytest.mark.parametrize("vocabulary", [1024, 49152])
def test_conversations_have_the_tokens_that_are_counted(vocabulary: int) -> None:
    tokenizer = build_tokenizer(vocabulary)
    assert tokenizer.get_vocab_size() == vocabulary
    for row in conversations(20, LONG):
        assert LONG[0] <= len(row.encode(tokenizer)[0]) == row.tokens <= LONG[1]


@pytest.mark.parametrize(
    ("ours", "liger", "verdict"),
    [(50_000.0, 20_000.0, "met"), (50_000.0, 30_000.0, "missed"), (42_000.0, 20_000.0, "missed")],
)
def test_a_goal_needs_its_ratio_to_the_best_peer_and_its_speed(
    ours: float, liger: float, verdict: str
) -> None:
    results = {
        "1.7b": {"tokens_per_s": ours},
        "peft": {"tokens_per_s": {"1.7b": 10_000.0}},
        "liger": {"tokens_per_s": {"1.7b": liger}},
    }
    _, row = goals.table(results, is_h200=True)
    assert "liger" in row
    assert row.endswith(f" {verdict}")
