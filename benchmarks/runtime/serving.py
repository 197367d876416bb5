"""Inference throughput with one node, and with a second one that serves the whole network.

Each node has its own core and one thread.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

from benchmarks.processes import Processes
from benchmarks.runtime.data_parallel import ONE, TEXTS, Pinned, Rates
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize

CALLERS = 16  # enough for each node to batch requests
MEASURED_S = 10.0  # shorter than a serving lease


def measure(directory: Path, run: Run) -> Results:
    """Measures the variants in alternating rounds. Raises `processes.Failed`."""
    rates: Rates = defaultdict(list)
    limit_s = run.size(MEASURED_S, 0.5)
    with Processes(directory) as processes:
        client = Pinned(processes, directory, 2).client
        client.ask(
            "submit_language", 120.0, name="text", settings={"batch_max": TEXTS}, hosts_max=1
        )
        for _ in range(run.rounds):
            for who, copies in ((ONE, 0), (P2PNET, 1)):
                client.ask("serve", 60.0, name="text", copies=copies)
                done = client.ask(
                    "at_once", 120.0, name="text", samples=1, callers=CALLERS, limit_s=limit_s
                )
                rates[who].append(done["per_second"])
    figures = {who: summarize(found) for who, found in rates.items()}
    what = "transformer, 10.7 million parameters, 2 nodes answer: inference"
    return Results(
        [Line(what, "texts/s", figures, rival=ONE, goal=Goal(ratio_min=1.8))],
        samples={"serving": dict(rates)},
    )
