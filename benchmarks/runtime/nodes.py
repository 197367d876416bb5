"""Starts a p2pnet swarm, or its hivemind counterpart, for a benchmark."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.processes import Process, Processes
from benchmarks.systems import HIVEMIND_PEERS, LOOPBACK, ROOT

WIDTH = 1024
SAMPLES = 32  # rows of WIDTH float32 values: 128 KiB
_SUBMIT_S = 120.0
_HANDLERS = 1  # hivemind's connection handlers: the fastest setting on two cores


class Swarm:
    """Nodes on loopback and a client of the first one. They end with the `Processes`."""

    listen = LOOPBACK

    def __init__(self, processes: Processes, directory: Path, nodes: int) -> None:
        self._processes = processes
        self._directory = directory
        self._bootstrap: list[str] = []
        self.nodes = [self._start(number) for number in range(nodes)]
        self.client = self._join()

    def end(self) -> None:
        """Stops this swarm early."""
        for process in (self.client, *self.nodes):
            process.end()

    def submit(self, spec: dict[str, Any], hosts_min: int = 0) -> dict[str, str]:
        """Submits a network; returns the host of each VNode."""
        done = self.client.ask("submit", _SUBMIT_S, spec=spec, hosts_min=hosts_min)
        hosts: dict[str, str] = done["hosts"]
        return hosts

    def command(self, number: int) -> list[str]:
        """The command that starts a node."""
        return [sys.executable, "-m", "p2pnet", "join", *self.options(number)]

    def at(self, number: int, *command: str) -> list[str]:
        """Wraps a command to run in a node's environment."""
        return [*command]

    def options(self, number: int) -> list[str]:
        """The options of `p2pnet join`."""
        options = ["--json", "--until-eof", "--listen", self.listen, "--device", "cpu"]
        options += ["--dedicated"]
        options += ["--data-dir", str(self.data_dir(number))]
        for link in self._bootstrap:
            options += ["--bootstrap", link]
        return options

    def started(self, number: int, ready: dict[str, Any]) -> None:
        """Called when a node reports that it is ready."""

    def _start(self, number: int) -> Process:
        node = self._processes.start(self.at(number, *self.command(number)), ROOT)
        ready = json.loads(node.line())
        self._bootstrap = self._bootstrap or [ready["link"]]
        self.started(number, ready)
        return node

    def _join(self) -> Process:
        command = (sys.executable, "-m", "benchmarks.peers.p2pnet_client", str(self.data_dir(0)))
        client = self._processes.start(self.at(0, *command), ROOT)
        client.line()
        client.ask("wait", _SUBMIT_S, nodes=len(self.nodes))
        return client

    def data_dir(self, number: int) -> Path:
        return self._directory / f"n{number}"


class OneCpu(Swarm):
    """Nodes that offer one CPU, like a rival with one torch thread."""

    def options(self, number: int) -> list[str]:
        return [*super().options(number), "--cpus", "1"]


def on_core(number: int) -> list[str]:
    """A command prefix that pins a process to one core."""
    cores = sorted(os.sched_getaffinity(0))
    return ["taskset", "-c", str(cores[number % len(cores)])]


def chain_of(
    name: str,
    layers: int,
    *,
    width: int = WIDTH,
    activation: str = "",
    groups: int = 0,
    optimizer: dict[str, Any] | None = None,
    **more: Any,
) -> dict[str, Any]:
    """The spec of an MLP. `more` are further keys of the spec.

    Args:
        groups: the number of groups, each of which is placed on one node; 0 for none.
    """
    nodes: list[dict[str, Any]] = []
    for number in range(layers):
        group = {"group": f"g{number * groups // layers}"} if groups else {}
        config = {"in_features": width, "out_features": width}
        nodes.append({"id": f"fc{number}", "type": "Linear", "config": config, **group})
        if activation and number < layers - 1:
            nodes.append({"id": f"act{number}", "type": activation, **group})
    return {
        "name": name,
        "inputs": {"x": {"shape": [width]}},
        "nodes": nodes,
        "loss": {
            "id": "loss",
            "type": "MSELoss",
            **({"group": f"g{groups - 1}"} if groups else {}),
        },
        "optimizer": optimizer or SGD,
        "cut_every": SNAPSHOT_EVERY,
        **more,
    }


SGD = {"type": "SGD", "lr": 1e-3}
ADAM = {"type": "Adam", "lr": 1e-3}
SNAPSHOT_EVERY = 1000  # the rivals write no checkpoints while they are measured


class Experts:
    """A hivemind Server and a client.

    Args:
        kind: the expert class: "linear", or one of hivemind's.
    """

    def __init__(
        self,
        processes: Processes,
        uids: Sequence[str],
        optimizer: dict[str, Any],
        kind: str = "linear",
    ) -> None:
        arguments = [kind, WIDTH, _HANDLERS, optimizer["type"], optimizer["lr"], *uids]
        self.server = _start_hivemind(processes, "hivemind_server.py", arguments)
        addrs = json.loads(self.server.line())["addrs"]
        self.client = ask_experts(processes, addrs[0], uids)


def ask_experts(processes: Processes, addr: str, uids: Sequence[str]) -> Process:
    """Starts a hivemind client that has found these experts through the peer at `addr`."""
    client = _start_hivemind(processes, "hivemind_client.py", [WIDTH, addr, *uids])
    client.line()
    return client


def _start_hivemind(processes: Processes, script: str, arguments: Sequence[object]) -> Process:
    return processes.start([sys.executable, script, *map(str, arguments)], HIVEMIND_PEERS)
