"""The cost of verification: two nodes with a replica each, with and without `check: auto`.

A hundred verified steps come first, so that both nodes have a good reputation.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

from benchmarks.processes import Processes
from benchmarks.runtime.data_parallel import Pinned, Rates
from benchmarks.runtime.nodes import SGD, chain_of
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.runtime.steps import mean_s

BATCH, TEXTS = 256, 4
STEPS = 100  # several times the interval between verifications
SNAPSHOT_EVERY = 20  # the default, with which at least one step in 20 is verified
UNCHECKED = "unchecked"
COPIES = {"replicas": 2, "cut_every": SNAPSHOT_EVERY}


def measure(directory: Path, run: Run) -> Results:
    """Measures the variants in alternating rounds. Raises `processes.Failed`."""
    chain: Rates = defaultdict(list)
    text: Rates = defaultdict(list)
    steps = run.size(STEPS, 1)
    with Processes(directory) as processes:
        swarm = Pinned(processes, directory, 2)
        for who, check in ((P2PNET, "auto"), (UNCHECKED, "off")):
            settings = {**COPIES, "check": check}
            spec = chain_of(f"mlp-{who}", 8, activation="ReLU", optimizer=SGD, **settings)
            swarm.submit(spec)
            settings = {"batch_max": TEXTS, **settings}
            swarm.client.ask("submit_language", 120.0, name=f"text-{who}", settings=settings)
        mean_s(swarm.client, f"mlp-{P2PNET}", BATCH, steps)
        for _ in range(run.rounds):
            for who in (P2PNET, UNCHECKED):
                chain[who].append(BATCH / mean_s(swarm.client, f"mlp-{who}", BATCH, steps))
                text[who].append(TEXTS / mean_s(swarm.client, f"text-{who}", TEXTS, steps))
    return Results(
        [
            _line(f"MLP 8 x 1024, batch {BATCH}, verified by a second node: training", chain),
            _line(f"transformer, 10.7 million parameters, {TEXTS} texts: training", text),
        ],
        samples={"mlp": dict(chain), "transformer": dict(text)},
    )


def _line(what: str, rates: Rates) -> Line:
    figures = {who: summarize(found) for who, found in rates.items()}
    return Line(what, "samples/s", figures, rival=UNCHECKED, goal=Goal(ratio_min=0.9))
