"""Pipeline-parallel training of an 8 x 1024 MLP on four nodes, against torch on the same cores.

Each node has two layers and default flags, so all share the machine's cores and use the local
transport; the batch is 256. Plain torch runs the same micro-batches in one process, with one thread
and with all those cores, and the faster is the baseline. It is also measured on whole batches,
which are more efficient.
"""

from __future__ import annotations

import statistics
import sys
from collections import defaultdict
from pathlib import Path

from benchmarks.processes import Process, Processes
from benchmarks.runtime.nodes import SGD, WIDTH, Swarm, chain_of
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.runtime.steps import mean_s
from benchmarks.systems import ROOT
from p2pnet.platforms.system import usable_cpus

NODES = 4
LAYERS = 8
BATCH = 256
MICRO_BATCHES = 4
ACTIVATION = "ReLU"
_STEPS = 16
_LIMIT_S = 1.5

Rates = dict[str, list[float]]  # samples per second by variant, one value per round


def measure(directory: Path, run: Run) -> Results:
    """Measures the variants in alternating rounds. Raises `processes.Failed`."""
    parts: Rates = defaultdict(list)  # over micro-batches
    whole: Rates = defaultdict(list)  # on the full batch
    with Processes(directory) as processes:
        swarm = Swarm(processes, directory, NODES)
        spec = chain_of(
            "mlp",
            LAYERS,
            activation=ACTIVATION,
            groups=NODES,
            optimizer=SGD,
            micro_batches=MICRO_BATCHES,
        )
        hosts = swarm.submit(spec, NODES)
        alone = {f"torch, threads: {n}": _torch(processes, n) for n in _threads()}
        for _ in range(run.rounds):
            parts[P2PNET].append(BATCH / mean_s(swarm.client, "mlp", BATCH, _STEPS))
            for who, peer in alone.items():
                parts[who].append(_samples_per_s(peer, MICRO_BATCHES))
                whole[who].append(_samples_per_s(peer, 1))
    whole[P2PNET] = parts[P2PNET]
    what = f"MLP 8 x 1024, batch {BATCH}, {MICRO_BATCHES} micro-batches: training"
    return Results(
        [
            _line(what, parts, Goal(ratio_min=0.8)),
            _line("  torch on the full batch", whole, None),
        ],
        [f"{len(set(hosts.values()))} of {NODES} nodes hold a part of it"],
        {"micro-batches": dict(parts), "full batch": dict(whole)},
    )


def _line(name: str, rates: Rates, goal: Goal | None) -> Line:
    """The rival is the faster torch."""
    figures = {who: summarize(rates[who]) for who in sorted(rates, key=lambda who: who != P2PNET)}
    rival = max((who for who in rates if who != P2PNET), key=lambda who: figures[who].value)
    return Line(name, "samples/s", figures, rival=rival, goal=goal)


def _threads() -> list[int]:
    return list(dict.fromkeys((1, usable_cpus())))


def _torch(processes: Processes, threads: int) -> Process:
    command = [sys.executable, "-m", "benchmarks.peers.torch_alone", str(threads)]
    return processes.start(command, ROOT)


def _samples_per_s(peer: Process, micro_batches: int) -> float:
    done = peer.ask(
        "train",
        width=WIDTH,
        samples=BATCH,
        layers=LAYERS,
        activation=ACTIVATION,
        micro_batches=micro_batches,
        limit_s=_LIMIT_S,
    )
    took_ms: list[float] = done["took_ms"]
    return BATCH * 1000 / statistics.median(took_ms)
