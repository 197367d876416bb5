"""The rows of the community benchmark, and its table of goals."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks import table
from benchmarks.community import (
    adapter,
    laptop,
    loss,
    needs,
    paced,
    plot,
    pretraining,
    releases,
    rewards,
    simulated,
    sizes,
    speedups,
    tasks,
    weeks,
)
from benchmarks.outcomes import Outcomes
from benchmarks.runtime import run as runtime
from benchmarks.runtime.results import Run

ADAPTER, NODES, LOSS = "community-adapter", "community-nodes", "community-loss"
PLOT = Path("build", "community.svg")
_TIME_AXES = {
    ADAPTER: "seconds to fine-tune SmolLM2-135M",
    NODES: "seconds to pre-train 0.26M parameters",
    LOSS: "time, in steps of one machine",
}

ROWS: dict[str, tuple[str, runtime.Measure]] = {
    **{
        name: ("Real nodes with paced steps", partial(paced.measure, setup))
        for name, setup in paced.SETUPS.items()
    },
    ADAPTER: ("Real nodes fine-tune SmolLM2-135M", adapter.measure),
    "community-task": ("Real nodes learn 2,000 rows of Banking77", speedups.measure_task),
    "community-corrections": ("Real nodes learn 100 corrections", speedups.measure_corrections),
    "community-learning": ("What an adapter learns in rounds", adapter.measure_learning),
    NODES: ("Real nodes pre-train a small Llama", pretraining.measure),
    "community-simulated": ("Large communities in the simulator", simulated.measure),
    "community-lab": ("A lab's adapter in the simulator", simulated.measure_lab),
    "community-sizes": ("Jobs of many sizes in the simulator", sizes.measure),
    "community-base": ("A base model's way to the volunteers", simulated.measure_base),
    "community-needs": ("What a trusted node and a volunteer need", needs.measure),
    "community-release": ("A release over home links", releases.measure_release),
    "community-serving": ("Chats on one and on three hosts", releases.measure_serving),
    "tasks-few": ("2,000 rows of Banking77", tasks.measure_few_rows),
    "tasks-labels": ("Labelling rows of Banking77", tasks.measure_labelling),
    "tasks-all": ("All rows of Banking77", tasks.measure_all_rows),
    "tasks-fields": ("ViGGO's attributes", tasks.measure_fields),
    "tasks-steps": ("A step of short samples", tasks.measure_steps),
    "tasks-rewards": ("What GRPO teaches", rewards.measure),
    "laptop-weeks": ("Two weeks of a founder and a member", weeks.measure),
    "laptop-founder": ("SmolLM2-1.7B on a founder's laptop", laptop.measure_founder),
    "laptop-chat": ("A chat with SmolLM2-1.7B", laptop.measure_chat),
    "laptop-volunteer": ("A small volunteer trains SmolLM2-1.7B", laptop.measure_volunteer),
    "streaming-memory": ("The memory of streamed steps", laptop.measure_steps),
    "streaming-speed": ("The speed of streamed steps", laptop.measure_speed),
    LOSS: ("Loss per step, without transfers", loss.measure),
}


def run(
    console: Console, names: Sequence[str], how: Run, directory: Path, outcomes: Outcomes
) -> dict[str, Any]:
    """Runs and prints rows, then their goals; returns their JSON by name."""
    found = runtime.run(console, names, how, directory, outcomes, ROWS)
    goals = Table("", "measured", "goal", title="A community against one machine")
    for row in found.values():
        for line in filter(lambda line: line["goal"], row.get("lines", ())):
            goals.add_row(line["name"], _measured(line), table.coloured(line["goal"]))
    console.print(goals)
    return found


def _measured(line: Mapping[str, Any]) -> str:
    if line["ratio"]:
        return f"{line['ratio']:.2f}"
    return ", ".join(f"{each['value']:.2f} {line['unit']}" for each in line["figures"].values())


def draw(console: Console, found: Mapping[str, Any], path: Path) -> None:
    """Plots the loss curves among the rows' JSON, if there are any."""
    curves = {name: row.get("samples", {}).get("curves") for name, row in found.items()}
    if panels := {_TIME_AXES[name]: each for name, each in curves.items() if each}:
        path.parent.mkdir(parents=True, exist_ok=True)
        plot.plot(panels, path)
        console.print(f"held-out loss against time: {path}", style="dim")
