"""A run that 0.3.0 began resumes with today's rewards."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from objective_jobs import prompts, write_model
from record_samples import written
from swarm import Swarm
from versions import SLOW_S, VERSION_0_3, WORKING_TREE, Machine

pytestmark = pytest.mark.release

ADAPTER = "--adapter", "r=2,rounds=2", "--name", "tuned"


def grpo_flags(folder: Path) -> tuple[str | Path, ...]:
    data = written(folder / "prompts.jsonl", *prompts(range(48)))
    reward = "--reward", "pattern:^[A-Za-z]", "--reply-length", "2"
    return "--objective", "grpo", *reward, "--data", data


def test_an_old_run_resumes_with_todays_rewards(tmp_path: Path) -> None:
    with Swarm(tmp_path) as swarm:
        ann = Machine(swarm, "ann", VERSION_0_3)
        model, flags = write_model(tmp_path / "model"), grpo_flags(tmp_path)
        train = "train", model, *ADAPTER, *flags, "--epochs", "6"
        first = swarm.process(*map(str, train), "--json", "--data-dir", str(ann.node.data_dir))
        for _ in range(3):  # by then a round is committed
            first.next_event("rollouts", SLOW_S)
        first.signal(signal.SIGINT)
        first.wait()

        ann.restart(WORKING_TREE)
        ann.ask_when_back("status", "tuned")
        resumed = ann.attempt(*train)
        assert resumed.rc == 0, resumed
        assert "earlier scores are not comparable" in resumed.err
        assert "resumes an interrupted run after step" in resumed.err
        ann.ask("audit", "tuned", "--data", tmp_path / "prompts.jsonl")
