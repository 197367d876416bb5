"""A hivemind client calls a p2pnet gateway and hivemind's own Server, alternately.

p2pnet runs a node with one trainable network per expert, and `p2pnet gateway hivemind`. hivemind
runs one Server per expert class. Both are called through `RemoteExpert`, found by its uid in the
DHT.

Forward is `expert(x)`. Forward and backward adds an MSE loss and `backward()`, which also applies
the optimizer: as a decided step in p2pnet, in the server's memory in hivemind. Concurrent callers
are threads, as RemoteExpert requires.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.figures import Figure
from benchmarks.processes import Process, Processes, cpu_s_of
from benchmarks.runtime import experts
from benchmarks.runtime.nodes import (
    ADAM,
    SAMPLES,
    SGD,
    SNAPSHOT_EVERY,
    WIDTH,
    Experts,
    OneCpu,
    ask_experts,
)
from benchmarks.runtime.results import HIVEMIND, P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.systems import LOOPBACK, ROOT

CALLERS = 16
_LIMIT_S, _WARM_UP_S = 0.7, 0.2
_LIMIT_AT_ONCE_S = 1.5
_SETTLE_S = 7.0  # a gateway commits 5 s after the last training call; wait for that
_CALLS = {"forward": "forward", "train": "forward and backward"}
_KINDS = {"linear": f"Linear {WIDTH}", "ffn": f"hivemind's FFN {WIDTH}"}  # expert classes


def measure(directory: Path, run: Run) -> Results:
    """Measures the systems in alternating rounds. Raises `processes.Failed`."""
    sides: list[_Side] = []
    with Processes(directory) as processes:
        networks = [network_of(f"{kind}.0", kind, optimizer=SGD) for kind in _KINDS]
        client, hosts = _gateway(processes, directory, networks)
        sides += [_Side(P2PNET, kind, client, hosts) for kind in _KINDS]
        if run.hivemind:
            for kind in _KINDS:
                served = Experts(processes, [f"{kind}.0"], SGD, kind)
                sides.append(_Side(HIVEMIND, kind, served.client, [served.server]))
        for number in range(run.rounds):
            for kind in _KINDS:
                _round([side for side in sides if side.kind == kind][:: (-1) ** number])
    starts: dict[str, experts.Start] = {P2PNET: _eight}
    if run.hivemind:
        starts[HIVEMIND] = experts.servers
    counts, memory = experts.measure_memory(directory, starts)
    lines = [line for kind in _KINDS for line in _lines(kind, sides)]
    lines += [
        Line(f"{experts.EXPERTS} Linear experts with Adam: processes", "", counts),
        Line("  memory of the serving processes (PSS)", "MiB", memory, goal=Goal(ratio_max=1.0)),
    ]
    samples = {f"{side.who}, {side.kind}": dict(side.values) for side in sides}
    return Results(lines, samples=samples)


def _round(sides: Sequence[_Side]) -> None:
    """Measures one expert class, alternating between the systems."""
    for call in _CALLS:
        for side in sides:
            side.warm_up(call)
        for samples in (SAMPLES, 1):
            for side in sides:
                side.one_by_one(call, samples)
        for side in sides:
            side.at_once(call)
    time.sleep(_SETTLE_S)


def network_of(name: str, kind: str, **more: Any) -> dict[str, Any]:
    """The spec of a trainable network that acts as one hivemind expert.

    `more` are further keys of the spec.
    """
    return {
        "name": name,
        "inputs": {"x": {"shape": [WIDTH]}},
        "nodes": _FFN if kind == "ffn" else [_linear("fc", WIDTH, WIDTH)],
        "loss": {"id": "loss", "type": "GivenGradient"},
        "experts": "train",
        "access": {"train": "anyone"},
        "cut_every": SNAPSHOT_EVERY,
        **more,
    }


def _linear(name: str, inputs: int, outputs: int) -> dict[str, Any]:
    config = {"in_features": inputs, "out_features": outputs}
    return {"id": name, "type": "Linear", "config": config}


# hivemind.moe.server.layers.common.FeedforwardBlock; its GELU is the tanh approximation.
_FFN = [
    {**node, "group": "ffn"}
    for node in (
        {"id": "in", "type": "Identity"},  # so that x, which two nodes consume, is sent once
        _linear("up", WIDTH, 4 * WIDTH),
        {"id": "gelu", "type": "GELU", "config": {"approximate": "tanh"}},
        _linear("down", 4 * WIDTH, WIDTH),
        {"id": "sum", "type": "Add", "inputs": ["in", "down"]},
        {
            "id": "norm",
            "type": "LayerNorm",
            "config": {"normalized_shape": WIDTH, "eps": 1e-12},
        },
    )
]


def _gateway(
    processes: Processes, directory: Path, networks: Sequence[dict[str, Any]]
) -> tuple[Process, list[Process]]:
    """Starts a node with these networks and a gateway; returns a hivemind client, and both."""
    swarm = OneCpu(processes, directory, 1)
    for spec in networks:
        swarm.submit(spec)
    swarm.client.end()
    command = [sys.executable, "-m", "p2pnet", "gateway", "hivemind", "--json", "--until-eof"]
    command += ["--network", "*"]
    command += ["--listen", LOOPBACK, "--data-dir", str(swarm.data_dir(0))]
    gateway = processes.start(command, ROOT)
    addr = json.loads(gateway.line())["addrs"][0]
    client = ask_experts(processes, addr, [spec["name"] for spec in networks])
    return client, [*swarm.nodes, gateway]


def _eight(processes: Processes, directory: Path) -> Sequence[Process]:
    networks = [network_of(uid, "linear", optimizer=ADAM) for uid in experts.UIDS]
    client, hosts = _gateway(processes, directory, networks)
    experts.train_each(client)
    return hosts


@dataclass
class _Side:
    """One system's expert, its client, and the measurements.

    Attributes:
        values: one value per round, of latency (ms), host CPU time (ms) and throughput (samples/s).
    """

    who: str
    kind: str
    client: Process
    hosts: Sequence[Process]
    values: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))

    def warm_up(self, call: str) -> None:
        """The first calls locate hosts and start a training run."""
        for samples in (SAMPLES, 1):
            self._ask(call, samples=samples, limit_s=_WARM_UP_S)

    def one_by_one(self, call: str, samples: int) -> None:
        """Times sequential calls."""
        cpu_s = cpu_s_of(self.hosts)
        took_ms: list[float] = self._ask(call, samples=samples, limit_s=_LIMIT_S)["took_ms"]
        cpu_ms = 1000 * (cpu_s_of(self.hosts) - cpu_s)
        self.values[f"{call} {samples}"].append(statistics.median(took_ms))
        self.values[f"{call} {samples} CPU"].append(cpu_ms / len(took_ms))

    def at_once(self, call: str) -> None:
        """Measures the throughput of concurrent callers."""
        done = self._ask(
            "at_once", call=call, samples=SAMPLES, callers=CALLERS, limit_s=_LIMIT_AT_ONCE_S
        )
        self.values[f"{call} at once"].append(done["per_second"] * SAMPLES)

    def _ask(self, do: str, **arguments: Any) -> dict[str, Any]:
        return self.client.ask(do, uid=f"{self.kind}.0", **arguments)


def _lines(kind: str, sides: Sequence[_Side]) -> list[Line]:
    def figures(what: str) -> dict[str, Figure]:
        return {side.who: summarize(side.values[what]) for side in sides if side.kind == kind}

    lines = []
    for samples in (SAMPLES, 1):
        for call, name in _CALLS.items():
            took = figures(f"{call} {samples}")
            title = f"{_KINDS[kind]}, batch {samples}: {name} p50"
            lines.append(Line(title, "ms", took, goal=Goal(ratio_max=1.0)))
            lines.append(
                Line("  CPU of the serving processes", "ms", figures(f"{call} {samples} CPU"))
            )
    for call, name in _CALLS.items():
        title = f"{name}, {CALLERS} callers of {SAMPLES} samples"
        at_once = figures(f"{call} at once")
        lines.append(Line(title, "samples/s", at_once, goal=Goal(ratio_min=1.0)))
    return lines
