"""Training language models with `p2pnet train`, against transformers and peft on the same samples.

Everything computes on one thread. Speed is in real tokens per CPU second, of the nodes and the
client together; each epoch after the first is a round. Memory is the peak RSS, also of both.
"""

from __future__ import annotations

import json
import math
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from benchmarks.figures import Figure
from benchmarks.processes import Failed, Process, Processes, Skipped, cpu_s_of
from benchmarks.runtime import models
from benchmarks.runtime.nodes import OneCpu
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.systems import ROOT
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED

PEFT, TORCH = "peft", "plain torch"
RANK = 8
_ADAPTER = ("--adapter", f"r={RANK}")
_ROUND_STEPS = 4  # of an epoch that is a round
_SPEED = "tokens/CPU s"
_GIB = 1 << 30
WAIT_S = 1800.0  # for an import or an epoch


@dataclass(frozen=True)
class Data:
    """A file of samples, and their number of tokens without padding."""

    path: Path
    batch_size: int
    tokens: int


@dataclass
class Measured:
    """The CPU time of each measured epoch, and the peak memory."""

    tokens: int
    cpu_s: list[float] = field(default_factory=list)
    peak_bytes: int = 0

    @property
    def speed(self) -> Figure:
        """Over all epochs, as a median would leave out snapshots."""
        rates = [self.tokens / seconds for seconds in self.cpu_s]
        return Figure(statistics.harmonic_mean(rates), min(rates), max(rates), len(rates))

    @property
    def peak(self) -> Figure:
        return summarize([self.peak_bytes / _GIB])


class Trainers(OneCpu):
    """Nodes that each contribute `gib` of memory, and the commands that a user types."""

    def __init__(self, processes: Processes, directory: Path, nodes: int, gib: float) -> None:
        self._memory = f"{gib:g}GiB"
        super().__init__(processes, directory, nodes)

    def options(self, number: int) -> list[str]:
        return [*super().options(number), "--no-lan", "--no-port-mapping", "--memory", self._memory]

    def p2pnet(self, *arguments: object) -> Process:
        command = (sys.executable, "-m", "p2pnet", *arguments, "--data-dir", self.data_dir(0))
        return self._processes.start([*map(str, command), "--json"], ROOT)

    def import_model(self, path: object, *options: object) -> None:
        self.p2pnet("import", path, "--name", "model", *options).line(WAIT_S)

    def train(self, data: Data, epochs: int, *options: str) -> Measured:
        """Trains for a first epoch, which loads the model, and then for `epochs` measured ones."""
        for node in self.nodes:
            node.resident_bytes()  # resets its peak
        client = self.p2pnet(
            "train", "model", "--data", data.path, "--batch-size", data.batch_size,
            "--epochs", 1 + epochs, "--rehearsal", 0, *options,
        )  # fmt: skip
        used_s, client_bytes = [], 0
        while (row := json.loads(client.line(WAIT_S))).get("event") != "done":
            if "event" not in row:
                used_s.append(cpu_s_of([client, *self.nodes]))
            with suppress(OSError, IndexError):  # it may have just ended
                client_bytes = max(client_bytes, client.peak_bytes())
        if len(used_s) != 1 + epochs:
            raise Failed(f"`p2pnet train` reported {len(used_s)} epochs, not {1 + epochs}")
        cpu_s = np.diff(used_s).clip(min=0.01)  # the resolution of a process's CPU time
        peak_bytes = client_bytes + sum(node.peak_bytes() for node in self.nodes)
        return Measured(data.tokens, cpu_s.tolist(), peak_bytes)


def measure_small(directory: Path, run: Run) -> Results:
    """An adapter of SmolLM2-135M, on mixed and on equal lengths, and with a common prompt."""
    model, remark = smol(directory, run)
    mean, sigma = run.size(400, 20), 0.6
    quantiles = (statistics.NormalDist(-(sigma**2) / 2, sigma).inv_cdf(n / 8) for n in (1, 3, 5, 7))
    lengths = [round(mean * math.exp(quantile)) for quantile in quantiles]
    mixed, equal = (
        write_data(directory / "mixed", lengths),
        write_data(directory / "equal", [mean] * 4),
    )
    chat = run.size(150, 18)
    chats = write_data(directory / "chats", [chat] * 8 * _ROUND_STEPS, 8, common=chat * 2 // 3)
    in_rounds = "--adapter", f"r={RANK},rounds={_ROUND_STEPS},name=chats"
    with Processes(directory) as processes:
        rival = _rival(processes, model, RANK)
        swarm = Trainers(processes, directory, 1, 8)
        swarm.import_model(model)
        rival.line(WAIT_S)
        found = [
            {P2PNET: swarm.train(data, run.rounds, *adapter), PEFT: _train(rival, data, run)}
            for data, adapter in ((mixed, _ADAPTER), (equal, _ADAPTER), (chats, in_rounds))
        ]
    return Results(
        [
            _speed("SmolLM2-135M, mixed lengths", found[0], Goal(ratio_min=1.8)),
            _peak("  peak memory", found[0], Goal(ratio_max=0.35)),
            _speed("  equal lengths", found[1], Goal(ratio_min=1.25)),
            _speed("  in rounds, two thirds of each sample shared", found[2], Goal(ratio_min=2.2)),
        ],
        [
            remark,
            f"A batch has samples of {lengths} tokens, or 4 of {mean}; half are trained on.",
            f"With a shared prompt it has 8 of {chat}, and the rest of each is trained on.",
        ],
    )


def measure_1b(directory: Path, run: Run) -> Results:
    """An adapter of a model in int4: on a node with ample memory, and on one that recomputes."""
    model = models.stand_in(run.size(models.LLAMA_1B, models.TINY), directory)
    data = write_data(directory / "data", [run.size(1024, 20)])
    with Processes(directory) as processes:
        rival = _rival(processes, model, RANK)
        ours = {}
        for gib in run.size((8, 3), (3,)):
            (own := directory / str(gib)).mkdir()
            swarm = Trainers(processes, own, 1, gib)
            swarm.import_model(model, "--weights", "int4", "--context", 1024)
            ours[gib] = swarm.train(data, run.rounds, *_ADAPTER)
            swarm.end()
        rival.line(WAIT_S)
        theirs = _train(rival, data, run)
    lines = []
    for gib, measured in ours.items():
        found, name = {P2PNET: measured, PEFT: theirs}, f"--memory {gib}GiB"
        lines += [
            _speed(f"1.2B in int4, samples of 1,024, {name}", found, Goal(ratio_min=1.0)),
            _peak("  peak memory", found, Goal(value_max=3.0) if gib == 3 else None),
        ]
    return Results(
        lines, ["Random weights in the shape of Llama 3.2 1B; peft has them in float32."]
    )


def measure_8b(directory: Path, run: Run, nodes: int = 1) -> Results:
    """One step of an adapter, including the loading of the model."""
    model = models.stand_in_gguf(run.size(models.LLAMA_8B, models.TINY), directory)
    data = write_data(directory / "data", [run.size(512, 20)])
    # `--memory` does not count the node's process and the client.
    gib, goal = (7.5, Goal(value_max=8.0)) if nodes == 1 else (4, None)
    with Processes(directory) as processes:
        swarm = Trainers(processes, directory, nodes, gib)
        swarm.import_model(model, "--context", 512)
        model.unlink()
        began = time.perf_counter()
        found = swarm.train(data, 0, *_ADAPTER)
        took_s = time.perf_counter() - began
        if nodes > 1:
            found.peak_bytes = max(node.peak_bytes() for node in swarm.nodes)
    what = "one node and the client" if nodes == 1 else f"the largest of {nodes} nodes of 4 GiB"
    return Results(
        [
            _peak(f"8B in int4, 512 tokens: {what}", {P2PNET: found}, goal),
            Line("  loading and one step", "s", {P2PNET: summarize([took_s])}),
        ],
        ["Random weights in the shape of Llama 3 8B."],
    )


def measure_full(directory: Path, run: Run) -> Results:
    """Pre-training. Three rounds include a snapshot, which p2pnet takes every 20 steps."""
    model = models.stand_in(run.size(models.LLAMA_20M, models.TINY), directory)
    lengths = [run.size(256, 20)] * 8 * run.size(7, 1)
    data = write_data(directory / "data", lengths, batch_size=8, prompts=False)
    with Processes(directory) as processes:
        rival = _rival(processes, model, 0)
        swarm = Trainers(processes, directory, 1, 8)
        options = "--from-scratch", "--optimizer", "AdamW"  # as the rival has
        swarm.import_model(model / "config.json", *options, "--tokenizer", model)
        rival.line(WAIT_S)
        found = {P2PNET: swarm.train(data, run.rounds), TORCH: _train(rival, data, run)}
    return Results(
        [
            _speed("20M Llama, all weights", found, Goal(ratio_min=0.95)),
            _peak("  peak memory", found, None),
        ],
        [f"Batches of 8 samples of {lengths[0]} tokens; SmolLM2's vocabulary size."],
    )


def smol(directory: Path, run: Run) -> tuple[Path, str]:
    """The small model's directory, and a sentence on which weights it has."""
    if not (run.smoke or run.random_weights):
        with suppress(Skipped):
            return Path(models.checkpoint(models.SMOL, directory, run)), f"Model: {models.SMOL}."
    model = models.stand_in(run.size(models.SMOL, models.TINY), directory)
    return model, f"Random weights in the shape of {models.SMOL}, which was not downloaded."


def write_data(
    stem: Path,
    lengths: Sequence[int],
    batch_size: int = 0,
    *,
    prompts: bool = True,
    common: int = 0,
) -> Data:
    """Writes random samples, by default one batch. With `prompts`, first halves are not trained.

    Args:
        common: all samples begin with the same prompt of so many tokens.
    """
    tokens = np.random.default_rng(0).integers(1, 500, (len(lengths), max(lengths) + 1))
    tokens[:, :common] = tokens[0, :common]
    y = tokens[:, 1:].copy()
    for targets, length in zip(y, lengths, strict=True):
        targets[: common or prompts * length // 2] = targets[length:] = IGNORED
    np.savez(stem, x=tokens[:, :-1], y=y)
    return Data(stem.with_suffix(".npz"), batch_size or len(lengths), sum(lengths))


def _rival(processes: Processes, model: Path, rank: int) -> Process:
    command = (sys.executable, "-m", "benchmarks.peers.torch_finetune", str(model), str(rank))
    return processes.start(command, ROOT)


def _train(rival: Process, data: Data, run: Run) -> Measured:
    """Measures the rival, after a warm-up on a few tokens."""
    given = {"data": str(data.path), "batch_size": data.batch_size}
    rival.ask("epoch", WAIT_S, warm_up=True, **given)
    rival.resident_bytes()  # resets its peak
    cpu_s = [rival.ask("epoch", WAIT_S, **given)["cpu_s"] for _ in range(run.rounds)]
    return Measured(data.tokens, cpu_s, rival.peak_bytes())


def _speed(name: str, found: dict[str, Measured], goal: Goal) -> Line:
    return Line(name, _SPEED, {who: one.speed for who, one in found.items()}, [*found][-1], goal)


def _peak(name: str, found: dict[str, Measured], goal: Goal | None) -> Line:
    figures = {who: one.peak for who, one in found.items()}
    return Line(name, "GiB", figures, TORCH if TORCH in found else PEFT, goal)
