"""What GRPO teaches SmolLM2-135M with the default flags, on the tasks of examples/reward_task.py.

Each of `--rounds` is a seed, for the problems and for the job. A reward is the mean over greedy
replies to held-out problems. One more job is also given to TRL's `GRPOTrainer`, with the same
settings, which tells a fault of p2pnet's from a poor default. Its replies are short, since with the
default length TRL would take an hour.
"""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.community.machines import JOB_S, Machine, found_community
from benchmarks.processes import Processes
from benchmarks.runtime import models
from benchmarks.runtime.objectives import TRL, start_trl
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.systems import ROOT
from p2pnet.graph.adapters import NARROW_LR
from p2pnet.graph.lr_schedule import usual_schedule
from p2pnet.language.objectives.terms import objective_terms
from p2pnet.training.batch_size import GRPO_BATCH_SIZE
from p2pnet.training.small_jobs import GRPO_STEPS_MIN

REWARDS = {
    "owners": "choice:Anna,Ben,Clara,David,Emma,Felix,Greta,Hugo",
    "boxes": "number",
    "larger": "number",
}
PROBLEMS = 64  # for training, and as many are held out
_BEFORE, _SHORT_REPLY_TOKENS = "before", 16


@dataclass(frozen=True)
class _Problems:
    """The files of one task and seed."""

    task: str
    seed: int
    folder: Path
    count: int

    def write(self) -> None:
        self.folder.mkdir()
        command = ROOT / "examples/reward_task.py", str(self.seed), "--task", self.task
        subprocess.check_output([sys.executable, *command], cwd=self.folder)

    def ref(self, name: str) -> str:
        return f"{self.folder / name}.jsonl[:{self.count}]"

    def rows(self, name: str) -> list[dict[str, str]]:
        lines = (self.folder / f"{name}.jsonl").read_text().splitlines()
        return [json.loads(line) for line in lines[: self.count]]


def measure(directory: Path, run: Run) -> Results:
    """Raises `processes.Failed` and `Skipped`."""
    model = models.checkpoint(run.size(models.SMOL, models.TINY), directory, run)
    jobs = [
        _Problems(task, seed, directory / f"{task}{seed}", run.size(PROBLEMS, GRPO_BATCH_SIZE))
        for task in run.size([*REWARDS], [*REWARDS][:1])
        for seed in range(run.rounds)
    ]
    lines, remarks = [], []
    with Processes(directory) as processes:

        def join(name: str) -> Machine:
            return Machine(processes, None, None, directory / name, memory="6GiB")

        (node,) = found_community(join, 1, is_invited=True)
        node.finish("import", model, "--name", "smol")
        for problems in jobs:
            problems.write()
            before, after, reply = _train(node, problems, problems.folder.name)
            lines.append(_line(problems, before, after))
            remarks.append(f"{lines[-1].name}: {before:.2f} to {after:.2f}; it replies {reply!r}")
            print(remarks[-1], file=sys.stderr, flush=True)
        before, after, _ = _train(node, jobs[0], "short", "--reply-length", _SHORT_REPLY_TOKENS)
        trl, _ = start_trl(processes, model)
        theirs = trl.ask("learn", JOB_S, **_for_trl(jobs[0]))
    figures = {P2PNET: summarize([after]), TRL: summarize([theirs["after"]])}
    lines.append(Line(f"{lines[0].name}, short replies", "reward", figures, TRL))
    remarks.append(
        f"With short replies, p2pnet began at {before:.2f} and TRL at {theirs['before']:.2f}, "
        f"whose model replies {theirs['reply']!r}"
    )
    return Results(lines, remarks)


def _train(
    node: Machine, problems: _Problems, name: str, *flags: object
) -> tuple[float, float, str]:
    """The held-out reward before and after a job, and the reply to one of those problems."""
    node.finish(
        *("train", "smol", "--adapter", "r=8", "--name", name, "--seed", problems.seed),
        *("--objective", "grpo", "--reward", REWARDS[problems.task]),
        *("--data", problems.ref("problems"), "--validate", problems.ref("held_out")),
        *("--validate-every", GRPO_STEPS_MIN),  # which only saves time
        *flags,
    )
    job = node.run("status", name)["job"]
    question = problems.rows("held_out")[0]["prompt"]
    chat = node.finish("chat", name, "--message", question, "--temperature", 0)
    after = job["scores"][-1]["reward"]
    return after - job["reward_gain"], after, chat["answer"]


def _for_trl(problems: _Problems) -> dict[str, Any]:
    """The settings of p2pnet's job with short replies, as the arguments of the peer's `learn`."""
    reward, warmup = REWARDS[problems.task], usual_schedule(GRPO_STEPS_MIN, None).warmup
    terms = objective_terms({"objective": "grpo", "reward": reward})
    settings = {
        "output_dir": str(problems.folder / "trl"),
        "max_steps": GRPO_STEPS_MIN,
        "per_device_train_batch_size": GRPO_BATCH_SIZE * terms.group_size,
        "num_generations": terms.group_size,
        "max_completion_length": _SHORT_REPLY_TOKENS,
        "learning_rate": NARROW_LR,
        "weight_decay": 0.01,
        "warmup_steps": warmup,
        "lr_scheduler_type": "warmup_stable_decay",
        "lr_scheduler_kwargs": {
            "num_decay_steps": (GRPO_STEPS_MIN - warmup) // 2,
            "decay_type": "linear",
        },
        "gradient_checkpointing": False,  # which changes only the time
    }
    return {
        "rows": problems.rows("problems"),
        "held_out": problems.rows("held_out"),
        "reward": reward,
        "settings": settings,
    }


def _line(problems: _Problems, before: float, after: float) -> Line:
    figures = {P2PNET: summarize([after]), _BEFORE: summarize([before])}
    goal = Goal(value_min=before + 1 / problems.count)
    return Line(f"{problems.task}, seed {problems.seed}", "reward", figures, _BEFORE, goal)
