"""Two homes that train apart, in rounds, beside two nodes that know nothing of each other.

Each home has 20 Mbit/s up, 100 down, and is 50 ms from the others; each node has a core of its own.
So have two processes with hivemind's `Optimizer(use_local_updates=True)`, which sends float16, and
two with torchft's `DiLoCo` over gloo, which sends float32, if TORCHFT_PYTHON names a Python that
has it. `--quick` leaves them out.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from benchmarks.processes import Failed, Process, Processes
from benchmarks.runtime.copies import TEXTS
from benchmarks.runtime.home_lines import AtHome, HomeLines, Speed, why_no_homes
from benchmarks.runtime.lines import HIVEMIND, Found, Goal, Line, over
from benchmarks.runtime.nodes import on_core
from benchmarks.runtime.steps import mean_s
from benchmarks.systems import ROOT

APART, ALONE, TORCHFT = "2 homes", "2 alone", "torchft's DiLoCo"
VALUES = 10_893_568  # of the transformer
ROUND, ROUNDS = 30, 3  # steps; the first round is a warm-up
_FAST = Speed(up_mbit=200, down_mbit=200)  # until all have the weights
_STEPS, _WARM = 8, 1  # of seconds each
_TRAIN_S = 450.0
_LOOK_S = 1.0
_TORCHFT_PYTHON = os.environ.get("TORCHFT_PYTHON", "")
_SCRIPTS = {HIVEMIND: "hivemind_rounds", TORCHFT: "torchft_rounds"}
_SETTINGS: dict[str, Any] = {"batch_max": TEXTS}


class _OnCore(AtHome):
    """One node, on a core that it does not share with the other's."""

    core = 0

    def at(self, number: int, *command: str) -> list[str]:
        """See `Swarm`."""
        return self._internet.command(self.homes[number], *on_core(self.core), *command)


class _OnOtherCore(_OnCore):
    core = 1


def measure(directory: Path, rounds: int, *, hivemind: bool) -> Found:
    """Measures each once, as it takes minutes; one round: no rivals. Raises `processes.Failed`."""
    if why := why_no_homes():
        raise Failed(why)
    with Processes(directory) as processes, HomeLines(processes, directory) as internet:
        alone = [
            kind(processes, directory / kind.__name__, internet, [Speed()])
            for kind in (_OnCore, _OnOtherCore)
        ]
        before = _side_by_side(alone, "before")
        apart = AtHome(processes, directory / "apart", internet, [_FAST] * 2)
        sent = dict[str, float]()  # by each home, of a parameter and step
        rate, sent[APART] = _apart(apart, internet)
        apart.end()
        # A machine's speed drifts by more than what is to be measured.
        rates = {ALONE: (before + _side_by_side(alone, "after")) / 2, APART: rate}
        for swarm in alone:
            swarm.end()
        pythons = {HIVEMIND: sys.executable if hivemind else "", TORCHFT: _TORCHFT_PYTHON}
        remarks = []
        for rival, python in pythons.items() if rounds > 1 else ():
            try:
                if python:
                    found = _rival(processes, internet, python, _SCRIPTS[rival])
                    rates[rival], sent[rival] = found
            except Failed as error:
                remarks.append(f"{rival}: {error}")
    name = f"transformer, 10.7 million parameters: rounds of {ROUND} steps"
    figures = {who: over([rate]) for who, rate in rates.items()}
    lines = [
        Line(name, "samples/s", figures, ours=APART, rival=who, goal=Goal(ratio_min=least))
        for who, least in ((ALONE, 0.95), (HIVEMIND, 1.05), (TORCHFT, 1.05))
        if who in rates
    ]
    sent_line = Line(
        "  sent, a parameter and step", "bytes",
        {who: over([each]) for who, each in sent.items()}, ours=APART, goal=Goal(value_max=0.08),
    )  # fmt: skip
    return Found([*lines, sent_line], remarks, {"rates": rates, "bytes": sent})


def _side_by_side(swarms: Sequence[AtHome], name: str) -> float:
    """The samples a second of all together."""

    def alone(swarm: AtHome) -> float:
        swarm.client.ask("submit_language", 120.0, name=name, settings=_SETTINGS)
        rate = TEXTS / mean_s(swarm.client, name, TEXTS, _STEPS, _WARM)
        swarm.client.ask("cancel", name=name)
        return rate

    with ThreadPoolExecutor(len(swarms)) as both:
        return sum(both.map(alone, swarms))


def _apart(swarm: AtHome, internet: HomeLines) -> tuple[float, float]:
    """Samples a second, and the bytes that each home sends for a parameter and step."""
    settings = {**_SETTINGS, "rounds": {"steps": ROUND}}
    swarm.client.ask("submit_language", 120.0, name="apart", settings=settings)
    train = {"do": "train_apart", "name": "apart", "samples": TEXTS}
    swarm.client.tell(_TRAIN_S, **train, steps=1)  # so all have the weights
    for home in swarm.homes:
        internet.change(home, Speed())
    steps = ROUND * ROUNDS
    sent: dict[float, int] = {}
    with ThreadPoolExecutor(1) as pool:
        ask = pool.submit(swarm.client.tell, _TRAIN_S, **train, steps=steps)
        while not ask.done():
            wait([ask], timeout=_LOOK_S)
            sent[time.perf_counter()] = internet.sent_bytes(swarm.homes)
    decided_s = ask.result()["decided_s"]
    swarm.client.ask("cancel", name="apart")
    during = [count for at, count in sent.items() if decided_s[0] <= at <= decided_s[-1]]
    steps = ROUND * (len(decided_s) - 1)
    each = (during[-1] - during[0]) / len(swarm.homes) / VALUES / steps
    return TEXTS * steps / (decided_s[-1] - decided_s[0]), each


def _rival(
    processes: Processes, internet: HomeLines, python: str, script: str
) -> tuple[float, float]:
    """The same of two processes of another system, which meet over such lines."""
    homes = [internet.at_line(Speed()) for _ in range(2)]
    peers: list[Process] = []
    meeting: list[str] = []
    for number, home in enumerate(homes):
        command = ["env", "GLOO_SOCKET_IFNAME=out", python, "-m", f"benchmarks.peers.{script}"]
        command += [internet.address_of(home), *meeting]
        peers.append(processes.start(internet.command(home, *on_core(number), *command), ROOT))
        meeting = [json.loads(peers[-1].line())["meeting"]]

    def train(peer: Process) -> float:
        done = peer.ask("train", _TRAIN_S, samples=TEXTS, steps=ROUND)
        return float(done["a_second"])

    try:
        with ThreadPoolExecutor(2) as both:
            rate = sum(both.map(train, peers))
        return rate, internet.sent_bytes(homes) / len(homes) / VALUES / ROUND
    finally:
        for peer in peers:
            peer.end()
