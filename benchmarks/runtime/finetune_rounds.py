"""A LoRA adapter in DiLoCo rounds between two homes, against two unconnected machines.

Each home has 20 Mbit/s up, 100 down, and a round-trip time of 50 ms to the other; each node has its
own core. The model has the shape of SmolLM2-135M. All figures are from `p2pnet train --json`.
"""

from __future__ import annotations

import json
import random
import statistics
import string
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from benchmarks.processes import Process, Processes
from benchmarks.runtime.home_links import HomeLinks, HomeSwarm, Speed
from benchmarks.runtime.models import SMOL, TINY, stand_in
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize
from benchmarks.runtime.rounds_at_home import ALONE, FAST, IN_ROUNDS, OnCore, OnOtherCore
from benchmarks.systems import ROOT

_BATCH = 2  # samples per machine and step
_LETTERS = 300, 600  # of a sample; a token has two
_COMMAND_S = 400.0


class _Size(NamedTuple):
    model: str
    steps: int  # per round
    steps_alone: int  # per epoch
    epochs: int  # the first is a warm-up


def measure(directory: Path, run: Run) -> Results:
    """Measures each variant once, as that takes minutes. Raises `processes.Failed`."""
    size = run.size(_Size(SMOL, 30, 6, 3), _Size(TINY, 2, 1, 2))
    model = stand_in(size.model, directory)
    with (
        Processes(directory) as processes,
        HomeLinks(processes, directory, fast=run.smoke) as internet,
        ThreadPoolExecutor(2) as both,
    ):
        commands = _Commands(processes, directory)
        alone = [
            kind(processes, directory / kind.__name__, internet, [Speed()])
            for kind in (OnCore, OnOtherCore)[: run.size(2, 1)]
        ]
        connected = HomeSwarm(processes, directory / "rounds", internet, [FAST] * 2)
        list(both.map(lambda each: commands.import_model(each, model), (connected, *alone)))
        few = commands.write_data("few", size.steps_alone * _BATCH)

        def unconnected() -> float:
            rates = both.map(lambda each: commands.train(each, "r=8", few, _BATCH, size), alone)
            return 2 * statistics.mean(rates)

        # A job as short as this one divides its batch, so an epoch is a round.
        adapter, batch = f"r=8,rounds={size.steps}", 2 * _BATCH
        if not run.smoke:  # distributes the base model
            commands.train(connected, adapter, commands.write_data("one", batch), batch, size)
        for home in connected.homes:
            internet.change(home, Speed())
        before = unconnected()
        many = commands.write_data("many", size.steps * batch)
        rates = {IN_ROUNDS: commands.train(connected, adapter, many, batch, size)}
        # Measured before and after: the machine's speed drifts by more than the effect.
        rates[ALONE] = before if run.smoke else (before + unconnected()) / 2
    line = Line(
        f"adapter of rank 8 on 135 million parameters: rounds of {size.steps} steps", "tokens/s",
        {who: summarize([rate]) for who, rate in rates.items()},
        ours=IN_ROUNDS, rival=ALONE, goal=Goal(ratio_min=0.97),
    )  # fmt: skip
    return Results([line], samples={"rates": rates})


class _Commands:
    """Runs p2pnet's commands at the first node of a swarm."""

    def __init__(self, processes: Processes, directory: Path) -> None:
        self._processes, self._directory = processes, directory

    def import_model(self, swarm: HomeSwarm, model: Path) -> None:
        self._start(swarm, "import", str(model), "--name", "base").line(_COMMAND_S)

    def write_data(self, name: str, samples: int) -> Path:
        """Writes samples of random letters, with evenly spread lengths."""
        rng, (least, most) = random.Random(0), _LETTERS
        lengths = (least + (most - least) * (2 * at + 1) // (2 * samples) for at in range(samples))
        texts = ("".join(rng.choices(string.ascii_letters, k=length)) for length in lengths)
        path = self._directory / f"{name}.jsonl"
        rows = ({"prompt": "?", "completion": text, "chat_template": False} for text in texts)
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        return path

    def train(self, swarm: HomeSwarm, adapter: str, data: Path, batch: int, size: _Size) -> float:
        """Returns the tokens per second after the first epoch."""
        options = ["--adapter", adapter, "--data", str(data), "--batch-size", str(batch)]
        process = self._start(swarm, "train", "base", *options, "--epochs", str(size.epochs))
        *epochs, _ = (json.loads(process.line(_COMMAND_S)) for _ in range(size.epochs + 1))
        return float(statistics.harmonic_mean([row["tokens_per_s"] for row in epochs[1:]]))

    def _start(self, swarm: HomeSwarm, *words: str) -> Process:
        command = [sys.executable, "-m", "p2pnet", *words, "--json"]
        command += ["--data-dir", str(swarm.data_dir(0))]
        return self._processes.start(swarm.at(0, *command), ROOT)
