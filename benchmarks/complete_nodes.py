"""Memory and start-up time of each project's complete node.

`p2pnet join` includes membership, the DHT, gRPC and hosting; `hivemind-dht` is only a DHT peer.
"""

from __future__ import annotations

import json
import statistics
import time
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.processes import START_S, Failed, Process, Processes
from benchmarks.systems import HIVEMIND_NODE, LOOPBACK, P2PNET_NODE, ROOT

_SETTLE_S = 5.0
_ANNOUNCES = "--initial_peers "


@dataclass(frozen=True)
class NodeFootprint:
    """Figures per node in a swarm of `nodes`."""

    nodes: int
    pss_bytes: float
    ready_s: float  # from the last node's spawn until it reports that it is ready
    idle_bytes: int | None = None  # the larger resident memory in a swarm of only two


def p2pnet_nodes(count: int, directory: Path, idle_s: float) -> NodeFootprint:
    """Starts `count` nodes with `p2pnet join`, two of them `idle_s` earlier. Raises `Failed`."""
    bootstrap = directory / "bootstrap.txt"
    with Processes(directory) as processes:
        nodes: list[Process] = []

        def start() -> Process:
            command = [*P2PNET_NODE, "--data-dir", str(directory / f"n{len(nodes)}")]
            command += ["--listen", LOOPBACK]
            if nodes:
                command += ["--bootstrap", str(bootstrap)]
            nodes.append(processes.start(command, ROOT))
            return nodes[-1]

        ready = json.loads(start().line())
        bootstrap.write_text(ready["link"] + "\n")
        start().line()
        time.sleep(idle_s)
        idle_bytes = max(node.resident_bytes() for node in nodes)
        for node in [start() for _ in range(count - 3)]:
            node.line()
        last = start()
        last.line()
        ready_s = time.perf_counter() - last.spawned
        return replace(_measure_memory(nodes, ready_s), idle_bytes=idle_bytes)


def hivemind_nodes(count: int, directory: Path) -> NodeFootprint:
    """Starts `count` nodes with `hivemind-dht`. Raises `processes.Failed`."""
    with Processes(directory) as processes:
        nodes: list[Process] = []

        def start(*options: str) -> Process:
            command = [*HIVEMIND_NODE, "--host_maddrs", LOOPBACK, *options]
            nodes.append(processes.start(command, directory))
            return nodes[-1]

        through = ("--initial_peers", _announced(start()))
        _announced(start(*through))
        for node in [start(*through) for _ in range(count - 3)]:
            _announced(node)
        last = start(*through)
        _announced(last)
        ready_s = time.perf_counter() - last.spawned
        return _measure_memory(nodes, ready_s)


def _announced(node: Process) -> str:
    """Waits for hivemind-dht to log its address, and returns it."""
    until = time.perf_counter() + START_S
    while time.perf_counter() < until:
        log = node.log.read_text(errors="replace")
        if _ANNOUNCES in log:
            return log.partition(_ANNOUNCES)[2].split()[0].strip("\x1b[0m")
        time.sleep(0.02)
    raise Failed(f"hivemind-dht did not come up within {START_S:g} s")


def _measure_memory(nodes: list[Process], ready_s: float) -> NodeFootprint:
    time.sleep(_SETTLE_S)
    pss_bytes = statistics.mean(node.pss_bytes() for node in nodes)
    return NodeFootprint(len(nodes), pss_bytes, ready_s)
