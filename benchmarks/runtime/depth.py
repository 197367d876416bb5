"""Step time against the number of VNodes, for chains of small linear layers on four nodes.

The depth in hops is the number of edges between different nodes. A step crosses each of them twice,
sequentially.
"""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

from benchmarks.processes import Processes
from benchmarks.runtime.nodes import SGD, Swarm, chain_of
from benchmarks.runtime.results import P2PNET, Line, Results, Run, summarize
from benchmarks.runtime.steps import mean_s

VNODES = (4, 16, 64, 256)
_NODES = 4
_WIDTH = 64
_BATCH = 32
_STEPS = 10


def measure(directory: Path, run: Run) -> Results:
    """Measures one network at a time. Raises `processes.Failed`."""
    sizes = run.size(VNODES, VNODES[:2])
    lines = []
    remarks = []
    per_hop: list[tuple[int, float]] = []  # hops, step time
    with Processes(directory) as processes:
        swarm = Swarm(processes, directory, _NODES)
        for vnodes in sizes:
            name = f"chain{vnodes}"
            spec = chain_of(name, vnodes - 1, width=_WIDTH, optimizer=SGD)
            hosts = swarm.submit(spec, _NODES)
            order = [*(f"fc{number}" for number in range(vnodes - 1)), "loss"]
            hops = sum(hosts[one] != hosts[other] for one, other in pairwise(order))
            took = [1000 * mean_s(swarm.client, name, _BATCH, _STEPS) for _ in range(run.rounds)]
            swarm.client.ask("cancel", name=name)
            lines.append(
                Line(f"{vnodes} VNodes, {hops} hops deep", "ms", {P2PNET: summarize(took)})
            )
            per_hop.append((hops, summarize(took).value))
    (least, least_ms), (most, most_ms) = per_hop[0], per_hop[-1]
    if least:
        remarks.append(
            f"{most / least:.1f} times the hops, {most_ms / least_ms:.1f} times the time; "
            f"{sizes[-1] / sizes[0]:g} times the VNodes"
        )
    return Results(lines, remarks)
