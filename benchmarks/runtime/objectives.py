"""DPO and GRPO with `p2pnet train`, against TRL's trainers; measured as in `finetune`.

An epoch is one batch, so p2pnet also commits a round after every step.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.processes import Process, Processes, Skipped
from benchmarks.runtime.finetune import RANK, WAIT_S, Data, Measured, Trainers, smol
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.systems import ROOT

TRL = "TRL"
_INSTALLED = ROOT / "build/trl"  # by `make`
_LR, _GROUP = 1e-5, 8
_MEMORY_GIB = 8
_COIN = "^[^e]*(e[^e]*e[^e]*)*$"  # an even number of e's, so that nearly every group has a signal
_PROBLEM = "Tom has {} apples and buys {} more. How many has he now?"
_STORY = (
    "On day {0}, a baker sells {1} loaves in the morning and {2} in the afternoon, and gives "
    "{0} to her neighbours. "
)


class _Trainers(Trainers):
    """Nodes that also score replies that are cut off, as the reward for TRL does.

    Otherwise many groups would have no signal, and p2pnet would skip their training.
    """

    def command(self, number: int) -> list[str]:
        program = (
            "from p2pnet.language.objectives import rewards; rewards.PREFIX_TOKENS_MAX = 1 << 30; "
            "from p2pnet.cli import main; main()"
        )
        return [sys.executable, "-c", program, "join", *self.options(number)]


def measure_dpo(directory: Path, run: Run) -> Results:
    """Pairs whose prompts and answers have about 100 tokens each."""

    def text(role: str, number: int, sentences: int) -> list[dict[str, str]]:
        content = "".join(_STORY.format(number + n, 30 + n, 17 * number) for n in range(sentences))
        return [{"role": role, "content": content.strip()}]

    size = run.size(3, 1)
    rows = [
        {
            "prompt": text("user", number, run.size(2, 1)),
            "chosen": text("assistant", number + 4, size),
            "rejected": text("assistant", number + 8, size),
        }
        for number in range(1, 5)
    ]
    rival = {"kind": "DPO", "settings": {"per_device_train_batch_size": len(rows)}}
    (ours,), theirs, remark = _measure(directory, run, rows, [("--objective", "dpo")], rival)
    lines = [_speed("4 pairs a step", ours, theirs, 1.3), _peak(ours, theirs)]
    return Results(lines, [remark])


def measure_grpo(directory: Path, run: Run) -> Results:
    """Word problems: with a reward for which no group can be skipped, and with the real one."""
    rows = [
        {"prompt": [{"role": "user", "content": _PROBLEM.format(a, b)}], "answer": str(a + b)}
        for a, b in ((12, 7), (35, 48))
    ]
    length = run.size(64, 8)
    flags = "--objective", "grpo", "--group-size", str(_GROUP), "--reply-length", str(length)
    settings = {
        "per_device_train_batch_size": len(rows) * _GROUP,
        "num_generations": _GROUP,
        "max_completion_length": length,
    }
    jobs = [(*flags, "--reward", reward) for reward in (f"pattern:{_COIN}", "number")]
    rival = {"kind": "GRPO", "settings": settings, "pattern": _COIN}
    (coin, number), theirs, remark = _measure(directory, run, rows, jobs, rival)
    lines = [
        _speed(f"2 prompts a step, {_GROUP} replies of up to {length} tokens", coin, theirs, 3.0),
        _peak(coin, theirs),
        _speed("  with --reward number", number, theirs, 3.0),
    ]
    why = (
        "The first reward gives every group a signal. p2pnet does not train on groups without one; "
        "TRL does, so it is measured once."
    )
    return Results(lines, [remark, why])


def _measure(
    directory: Path,
    run: Run,
    rows: Sequence[object],
    jobs: Sequence[Sequence[str]],
    rival: Mapping[str, Any],
) -> tuple[list[Measured], Measured, str]:
    """Runs p2pnet's jobs and then TRL's. Returns their measurements, and a remark."""
    model, remark = smol(directory, run)
    data = Data(directory / "data.jsonl", len(rows), len(rows))
    data.path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    with Processes(directory) as processes:
        swarm = _Trainers(processes, directory, 1, _MEMORY_GIB)
        swarm.import_model(model)
        adapters = (f"r={RANK},lr={_LR},rounds=1,name=job{n}" for n in range(len(jobs)))
        ours = [
            swarm.train(data, run.rounds, "--adapter", adapter, *flags)
            for adapter, flags in zip(adapters, jobs, strict=True)
        ]
        swarm.end()
        trl, version = start_trl(processes, model)
        settings = {"output_dir": str(directory / "trl"), "learning_rate": _LR}
        settings |= {"num_train_epochs": run.rounds, **rival["settings"]}
        cpu_s = trl.ask("train", WAIT_S, rows=rows, **{**rival, "settings": settings})["cpu_s"]
        theirs = Measured(len(rows), cpu_s, trl.peak_bytes())
    return ours, theirs, f"{remark} TRL {version} has its defaults, but computes in float32."


def start_trl(processes: Processes, model: Path) -> tuple[Process, str]:
    """Starts `benchmarks.peers.trl_trainer`, and returns TRL's version too. Raises `Skipped`."""
    if not (_INSTALLED / "trl").exists():
        raise Skipped("TRL is not installed: run `make trl`")
    python = "env", f"PYTHONPATH={_INSTALLED}", sys.executable, "-m"
    trl = processes.start([*python, "benchmarks.peers.trl_trainer", str(model), str(RANK)], ROOT)
    return trl, json.loads(trl.line(WAIT_S))["version"]


def _speed(name: str, ours: Measured, theirs: Measured, ratio_min: float) -> Line:
    found = {P2PNET: ours, TRL: theirs}
    figures = {who: summarize([60 / cpu_s for cpu_s in one.cpu_s]) for who, one in found.items()}
    return Line(name, "steps/CPU min", figures, TRL, Goal(ratio_min=ratio_min))


def _peak(ours: Measured, theirs: Measured) -> Line:
    figures = {P2PNET: ours.peak, TRL: theirs.peak}
    return Line("  peak memory", "GiB", figures, TRL, Goal(ratio_max=0.5))
