"""The table of runtime benchmarks, and the loop that runs them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from benchmarks.outcomes import Outcomes
from benchmarks.runtime import (
    bulk,
    chats,
    cores,
    data_parallel,
    delays,
    depth,
    device,
    experts,
    finetune,
    finetune_rounds,
    gateway,
    homes,
    idle,
    linear,
    objectives,
    pipeline,
    replies,
    rounds_at_home,
    serving,
    storage,
    table,
    verification,
)
from benchmarks.runtime.models import SMOL_LARGE
from benchmarks.runtime.results import Results, Run

# A row starts processes in its own directory, measures, and stops them.
Measure = Callable[[Path, Run], Results]

ROWS: dict[str, tuple[str, Measure]] = {
    "linear": ("One Linear on one remote host", linear.measure),
    "bulk": ("A large tensor", bulk.measure),
    "experts": ("Eight experts on one host", experts.measure),
    "gateway": ("hivemind's client, a gateway and hivemind's server", gateway.measure),
    "cores": ("Training on all cores of one node", cores.measure),
    "pipeline": ("A pipeline of four nodes", pipeline.measure),
    "copies": ("Data parallelism on two nodes", data_parallel.measure),
    "checks": ("The cost of verification", verification.measure),
    "serving": ("Inference with two nodes", serving.measure),
    "stored": ("Remote data, and storing states", storage.measure),
    "chats": ("A language model", chats.measure),
    "replies": ("Replies during a job", replies.measure),
    "gguf": ("A language model with 4-bit weights", chats.measure_gguf),
    "gguf-large": ("A larger one", partial(chats.measure_gguf, model=SMOL_LARGE)),
    "finetune-small": ("A LoRA adapter of a small language model", finetune.measure_small),
    "finetune-1b": ("QLoRA of a larger one", finetune.measure_1b),
    "finetune-8b": ("QLoRA of a large one", finetune.measure_8b),
    "finetune-pipeline": ("The same as a pipeline", partial(finetune.measure_8b, nodes=3)),
    "finetune-full": ("Pre-training", finetune.measure_full),
    "finetune-rounds": ("An adapter in rounds between homes", finetune_rounds.measure),
    "objectives-dpo": ("DPO", objectives.measure_dpo),
    "objectives-grpo": ("GRPO", objectives.measure_grpo),
    "homes-training": ("Training between homes", homes.measure_training),
    "homes-rounds": ("DiLoCo rounds between homes", rounds_at_home.measure),
    "homes-chats": ("A chat between homes", homes.measure_chats),
    "homes-guesses": ("Speculative decoding between homes", homes.measure_speculative_decoding),
    "delays": ("Delays between four nodes", delays.measure),
    "depth": ("Step time by the number of VNodes", depth.measure),
    "idle": ("An idle community", idle.measure),
    "device": ("A GPU, or else the CPU, against plain torch", device.measure),
}


def run(
    console: Console,
    names: Sequence[str],
    how: Run,
    directory: Path,
    outcomes: Outcomes,
    rows: Mapping[str, tuple[str, Measure]] | None = None,
) -> dict[str, Any]:
    """Runs and prints rows; returns their JSON by name, with the reason if one has no figures."""
    out: dict[str, Any] = {}
    for name in names:
        title, measure = (rows or ROWS)[name]
        own = directory / name
        own.mkdir()
        with outcomes.measuring(name):
            found = measure(own, how)
            table.show(console, title, found)
            out[name] = _as_json(found)
        if name not in out:
            out[name] = {"failed": (outcomes.skipped | outcomes.failed)[name]}
    return out


def _as_json(found: Results) -> dict[str, Any]:
    lines = [
        {
            "name": line.name.strip(),
            "unit": line.unit,
            "figures": {who: dataclasses.asdict(one) for who, one in line.figures.items()},
            "rival": line.rival,
            "ratio": line.ratio,
            "goal": line.verdict,
        }
        for line in found.lines
    ]
    return {"lines": lines, "remarks": list(found.remarks), "samples": found.samples}
