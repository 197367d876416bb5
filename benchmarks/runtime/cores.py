"""Training on one node at default flags, against the same node with `--cpus 1`.

The serial fraction is the Karp-Flatt metric: it includes all that does not scale, also what cores
lose by sharing caches and memory. The forecast applies Amdahl's law to it.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

from benchmarks.processes import Failed, Processes
from benchmarks.runtime.nodes import SNAPSHOT_EVERY, OneCpu, Swarm
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.runtime.steps import mean_s
from p2pnet.graph.settings import IN_FLIGHT_MAX
from p2pnet.platforms.system import usable_cpus

TEXTS, STEPS = 32, 4
ONE = "--cpus 1"


def measure(directory: Path, run: Run) -> Results:
    """Measures both nodes in alternating rounds. Raises `Failed`, also if their digests differ."""
    rates: dict[str, list[float]] = defaultdict(list)
    texts, steps, warm = run.size((TEXTS, STEPS, 2), (8, 1, 1))
    with Processes(directory) as processes:
        swarms = {}
        for who, kind in ((P2PNET, Swarm), (ONE, OneCpu)):
            (own := directory / kind.__name__).mkdir()
            swarms[who] = kind(processes, own, 1)
            settings = {"batch_max": TEXTS, "cut_every": SNAPSHOT_EVERY}
            swarms[who].client.ask("submit_language", 120.0, name="text", settings=settings)
        for _ in range(run.rounds):
            for who, swarm in swarms.items():
                rates[who].append(texts / mean_s(swarm.client, "text", texts, steps, warm))
        ours, theirs = (
            swarm.client.ask("trained", 120.0, name="text") for swarm in swarms.values()
        )
    if ours != theirs:
        raise Failed(f"the results differ: {ours} at default flags, {theirs} with {ONE}")
    figures = {who: summarize(found) for who, found in rates.items()}
    what = f"transformer, 10.7 million parameters, {TEXTS} texts: training"
    line = Line(what, "samples/s", figures, rival=ONE, goal=Goal(ratio_min=1.8))
    remarks = [f"Both have the digest {ours['digest'][:16]}."]
    remarks += _forecast(line.ratio or 1.0, ours["micro_batches"])
    return Results([line], remarks, dict(rates))


def _forecast(speedup: float, micro_batches: int) -> list[str]:
    most = min(micro_batches, IN_FLIGHT_MAX)
    if (used := min(usable_cpus(), most)) < 2:
        return [f"No forecast: {usable_cpus()} core(s) and {micro_batches} micro-batch(es)."]
    serial = min(1.0, max(0.0, (1 / speedup - 1 / used) / (1 - 1 / used)))
    at_8, at_16 = (1 / (serial + (1 - serial) / min(cores, most)) for cores in (8, 16))
    return [
        f"Serial fraction on {used} cores: {serial:.1%}. With {most} micro-batches at a time, "
        f"the forecast speedup is {at_8:.1f} on 8 cores and {at_16:.1f} on 16."
    ]
