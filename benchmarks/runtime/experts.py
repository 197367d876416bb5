"""Process count and memory of a host with eight linear layers, each trained separately with Adam.

p2pnet hosts eight one-layer networks on one node, hivemind a Server with eight experts. Each expert
is trained first, so that parameters, gradients and Adam's state exist in both. Only the host is
measured, and the systems run one after the other, since PSS would divide their shared libraries
between them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path

from benchmarks.figures import MIB, Figure
from benchmarks.processes import Process, Processes
from benchmarks.runtime.nodes import ADAM, SAMPLES, Experts, OneCpu, chain_of
from benchmarks.runtime.results import HIVEMIND, P2PNET, Goal, Line, Results, Run, summarize

EXPERTS = 8
UIDS = [f"linear.{number}" for number in range(EXPERTS)]
_TRAIN_S = 0.1
_SETTLE_S = 2.0

# Starts and trains a system's experts; returns the hosting processes after stopping all others.
Start = Callable[[Processes, Path], Sequence[Process]]


def measure(directory: Path, run: Run) -> Results:
    """Measures each system once, since memory hardly varies. Raises `processes.Failed`."""
    counts, memory = measure_memory(
        directory, {P2PNET: _nodes, **({HIVEMIND: servers} if run.hivemind else {})}
    )
    return Results(
        [
            Line("8 Linear experts with Adam: processes", "", counts, goal=Goal(value_max=1)),
            Line("  memory of the host (PSS)", "MiB", memory, goal=Goal(ratio_max=1.0)),
        ]
    )


def measure_memory(
    directory: Path, starts: dict[str, Start]
) -> tuple[dict[str, Figure], dict[str, Figure]]:
    """The hosts' process count and memory, by system."""
    counts: dict[str, Figure] = {}
    memory: dict[str, Figure] = {}
    for who, start in starts.items():
        own = directory / who
        own.mkdir()
        with Processes(own) as processes:
            hosts = start(processes, own)
            time.sleep(_SETTLE_S)
            counts[who] = summarize([float(sum(len(host.pids()) for host in hosts))])
            memory[who] = summarize([sum(host.pss_bytes() for host in hosts) / MIB])
    return counts, memory


def _nodes(processes: Processes, directory: Path) -> list[Process]:
    swarm = OneCpu(processes, directory, 1)
    for uid in UIDS:
        swarm.submit(chain_of(uid, 1, optimizer=ADAM))
        swarm.client.ask("train", name=uid, samples=SAMPLES, limit_s=_TRAIN_S)
    swarm.client.end()
    return swarm.nodes


def servers(processes: Processes, directory: Path) -> list[Process]:
    """A hivemind Server."""
    experts = Experts(processes, UIDS, ADAM)
    train_each(experts.client)
    return [experts.server]


def train_each(client: Process) -> None:
    """Trains each expert briefly with a hivemind client, then stops the client."""
    for uid in UIDS:
        client.ask("train", uid=uid, samples=SAMPLES, limit_s=_TRAIN_S)
    client.end()
