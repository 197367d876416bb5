"""Step time against link delay, for backpropagation (`chain`) and local learning (`local`).

Four blocks run on four nodes. A proxy in front of each node delays all its gRPC traffic in both
directions: batches, activations, gradients, reports and decisions. Gossip and the DHT are not
delayed.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.processes import Process, Processes
from benchmarks.runtime.nodes import SGD, Swarm, chain_of
from benchmarks.runtime.results import Line, Results, Run, summarize
from benchmarks.runtime.steps import mean_s
from benchmarks.systems import ROOT

DELAYS_MS = (0, 25, 50, 100)
RULES = ("chain", "local")
_NODES = 4
_WIDTH = 256
_BATCH = 64
# `local` keeps up to 32 steps in flight, so it needs a longer warm-up.
_STEPS = {"chain": 8, "local": 64}
_WARM = {"chain": 4, "local": 48}


def measure(directory: Path, run: Run) -> Results:
    """Measures both rules at each delay, in one swarm. Raises `processes.Failed`."""
    took_ms: dict[str, list[float]] = {rule: [] for rule in RULES}
    with Processes(directory) as processes:
        proxies = processes.start(
            [sys.executable, "tests/support/fault_proxy.py", str(_NODES)], ROOT
        )
        swarm = _Delayed(processes, directory, _NODES, proxies)
        for rule in RULES:
            spec = chain_of(
                rule,
                _NODES,
                width=_WIDTH,
                activation="ReLU",
                groups=_NODES,
                optimizer=SGD,
                learning=rule,
            )
            swarm.submit(spec, _NODES)
        for delay_ms in DELAYS_MS:
            proxies.request(delay_s=delay_ms / 1000)
            for rule in RULES:
                steps, warm = run.size((_STEPS[rule], _WARM[rule]), (1, 1))
                seconds = mean_s(swarm.client, rule, _BATCH, steps, warm)
                took_ms[rule].append(1000 * seconds)
    lines = [
        Line(
            f"step time, {delay_ms} ms added to each hop",
            "ms",
            {"local": summarize([local]), "chain": summarize([chain])},
            ours="local",
            rival="chain",
        )
        for delay_ms, chain, local in zip(DELAYS_MS, *took_ms.values(), strict=True)
    ]
    return Results(lines, [crossover(took_ms)], {"delay": DELAYS_MS, **took_ms})


def crossover(took_ms: Mapping[str, Sequence[float]]) -> str:
    """Describes the delay above which `local` is faster than `chain`."""
    ahead_ms = [c - n for c, n in zip(took_ms["chain"], took_ms["local"], strict=True)]
    if ahead_ms[0] >= 0:
        return "local is faster than chain at every delay"
    for (low, before), (high, after) in pairwise(zip(DELAYS_MS, ahead_ms, strict=True)):
        if before < 0 <= after:
            at_ms = low + (high - low) * -before / (after - before)
            return f"above {at_ms:.0f} ms per hop, local is faster than chain"
    return f"up to {DELAYS_MS[-1]} ms per hop, chain is faster than local"


class _Delayed(Swarm):
    """A swarm whose nodes each advertise a delaying proxy."""

    def __init__(self, processes: Processes, directory: Path, nodes: int, proxies: Process) -> None:
        self._proxies = proxies
        self._ports: list[int] = json.loads(proxies.line())["ports"]
        super().__init__(processes, directory, nodes)

    def command(self, number: int) -> list[str]:
        module = "benchmarks.peers.p2pnet_node"
        return [sys.executable, "-m", module, str(self._ports[number]), *self.options(number)]

    def started(self, number: int, ready: dict[str, Any]) -> None:
        port = int(ready["grpc"].rpartition(":")[2])
        self._proxies.request(to={str(number): port})
