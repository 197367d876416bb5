"""DiLoCo rounds between two home connections, against two unconnected nodes.

Each home has 20 Mbit/s up, 100 down, and a round-trip time of 50 ms to the other; each node has its
own core. Two rivals run under the same conditions: hivemind's `Optimizer(use_local_updates=True)`,
which sends float16, and torchft's `DiLoCo` over gloo, which sends float32, if TORCHFT_PYTHON names
a Python that has it. `--quick` omits the rivals.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.processes import Process, Processes
from benchmarks.runtime.data_parallel import TEXTS
from benchmarks.runtime.home_links import HomeLinks, HomeSwarm, Speed
from benchmarks.runtime.nodes import on_core
from benchmarks.runtime.results import HIVEMIND, Goal, Line, Results, Run, summarize
from benchmarks.runtime.steps import mean_s
from benchmarks.systems import ROOT

IN_ROUNDS, ALONE, TORCHFT = "2 homes", "2 alone", "torchft's DiLoCo"
VALUES = 10_893_568  # the transformer's parameters
ROUND, ROUNDS = 30, 3  # steps; the first round is a warm-up
FAST = Speed(up_mbit=200, down_mbit=200)  # until all nodes have the weights
_STEPS, _WARM = 8, 1  # each step takes seconds
_TRAIN_S = 450.0
_LOOK_S = 1.0
_TORCHFT_PYTHON = os.environ.get("TORCHFT_PYTHON", "")
_SCRIPTS = {HIVEMIND: "hivemind_rounds", TORCHFT: "torchft_rounds"}
_SETTINGS: dict[str, Any] = {"batch_max": TEXTS}


class _Size(NamedTuple):
    texts: int  # per step
    steps: int  # per round
    steps_alone: int


class OnCore(HomeSwarm):
    """One node, pinned to its own core."""

    core = 0

    def at(self, number: int, *command: str) -> list[str]:
        return self._internet.command(self.homes[number], *on_core(self.core), *command)


class OnOtherCore(OnCore):
    core = 1


def measure(directory: Path, run: Run) -> Results:
    """Measures each variant once, as that takes minutes. Raises `processes.Failed`."""
    size = run.size(_Size(TEXTS, ROUND, _STEPS), _Size(8, 3, 1))
    with (
        Processes(directory) as processes,
        HomeLinks(processes, directory, fast=run.smoke) as internet,
    ):
        alone = [
            kind(processes, directory / kind.__name__, internet, [Speed()])
            for kind in (OnCore, OnOtherCore)
        ]
        before = _side_by_side(alone, "before", size)
        connected = HomeSwarm(processes, directory / "rounds", internet, [FAST] * 2)
        sent = dict[str, float]()  # bytes per home, parameter and step
        rate, sent[IN_ROUNDS] = _in_rounds(connected, internet, size)
        connected.end()
        # Measured before and after: the machine's speed drifts by more than the effect.
        rates = {ALONE: (before + _side_by_side(alone, "after", size)) / 2, IN_ROUNDS: rate}
        for swarm in alone:
            swarm.end()
        pythons = {HIVEMIND: sys.executable if run.hivemind else "", TORCHFT: _TORCHFT_PYTHON}
        for rival, python in pythons.items():
            if python and not run.quick:
                found = _rival(processes, internet, python, _SCRIPTS[rival], size)
                rates[rival], sent[rival] = found
    name = f"transformer, 10.7 million parameters: rounds of {ROUND} steps"
    figures = {who: summarize([rate]) for who, rate in rates.items()}
    lines = [
        Line(name, "samples/s", figures, ours=IN_ROUNDS, rival=who, goal=Goal(ratio_min=least))
        for who, least in ((ALONE, 0.95), (HIVEMIND, 1.05), (TORCHFT, 1.05))
        if who in rates
    ]
    sent_line = Line(
        "  sent per parameter and step", "bytes",
        {who: summarize([each]) for who, each in sent.items()},
        ours=IN_ROUNDS, goal=Goal(value_max=0.08),
    )  # fmt: skip
    remarks = [] if _TORCHFT_PYTHON else [f"{TORCHFT} is measured only if TORCHFT_PYTHON is set"]
    return Results([*lines, sent_line], remarks, {"rates": rates, "bytes": sent})


def _side_by_side(swarms: Sequence[HomeSwarm], name: str, size: _Size) -> float:
    """The total samples per second of unconnected nodes."""

    def alone(swarm: HomeSwarm) -> float:
        swarm.client.ask("submit_language", 120.0, name=name, settings=_SETTINGS)
        rate = size.texts / mean_s(swarm.client, name, size.texts, size.steps_alone, _WARM)
        swarm.client.ask("cancel", name=name)
        return rate

    with ThreadPoolExecutor(len(swarms)) as both:
        return sum(both.map(alone, swarms))


def _in_rounds(swarm: HomeSwarm, internet: HomeLinks, size: _Size) -> tuple[float, float]:
    """Returns samples per second, and the bytes sent per home, parameter and step."""
    settings = {**_SETTINGS, "rounds": {"steps": size.steps}}
    swarm.client.ask("submit_language", 120.0, name="rounds", settings=settings)
    train = {"do": "train_in_rounds", "name": "rounds", "samples": size.texts}
    swarm.client.request(_TRAIN_S, **train, steps=1)  # distributes the weights
    for home in swarm.homes:
        internet.change(home, Speed())
    steps = size.steps * ROUNDS
    sent: dict[float, int] = {}
    with ThreadPoolExecutor(1) as pool:
        ask = pool.submit(swarm.client.request, _TRAIN_S, **train, steps=steps)
        while not ask.done():
            wait([ask], timeout=_LOOK_S)
            sent[time.perf_counter()] = internet.sent_bytes(swarm.homes)
    decided_s = ask.result()["decided_s"]
    swarm.client.ask("cancel", name="rounds")
    first, last = np.interp([decided_s[0], decided_s[-1]], list(sent), list(sent.values()))
    steps = size.steps * (len(decided_s) - 1)
    each = float(last - first) / len(swarm.homes) / VALUES / steps
    return size.texts * steps / (decided_s[-1] - decided_s[0]), each


def _rival(
    processes: Processes, internet: HomeLinks, python: str, script: str, size: _Size
) -> tuple[float, float]:
    """Like `_in_rounds`, for two processes of another system."""
    homes = [internet.at_line(Speed()) for _ in range(2)]
    peers: list[Process] = []
    meeting: list[str] = []
    for number, home in enumerate(homes):
        command = ["env", "GLOO_SOCKET_IFNAME=out", python, "-m", f"benchmarks.peers.{script}"]
        command += [internet.address_of(home), *meeting]
        peers.append(processes.start(internet.command(home, *on_core(number), *command), ROOT))
        meeting = [json.loads(peers[-1].line())["meeting"]]

    def train(peer: Process) -> float:
        done = peer.ask("train", _TRAIN_S, samples=size.texts, steps=size.steps)
        return float(done["per_second"])

    try:
        with ThreadPoolExecutor(2) as both:
            rate = sum(both.map(train, peers))
        return rate, internet.sent_bytes(homes) / len(homes) / VALUES / size.steps
    finally:
        for peer in peers:
            peer.end()
