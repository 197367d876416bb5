"""Data-parallel training on two nodes, against one node, torch and hivemind.

Every process is pinned to one core, so a node has one compute worker. torch uses
DistributedDataParallel over gloo, with half of the batch in each of two processes. Neither gloo nor
the nodes' local transport encrypts; with `P2PNET_LOCAL_TRANSPORT=0` the nodes use TLS, as between
machines. The single node computes whole batches. hivemind uses its Optimizer on two peers.
"""

from __future__ import annotations

import json
import os
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.processes import Process, Processes
from benchmarks.runtime.nodes import SGD, SNAPSHOT_EVERY, WIDTH, Swarm, chain_of, on_core
from benchmarks.runtime.results import HIVEMIND, P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.runtime.steps import mean_s
from benchmarks.systems import ROOT
from p2pnet.net.rpc.local import SWITCH

Rates = dict[str, list[float]]  # samples per second by variant, one value per round
CHAIN = {"width": WIDTH, "layers": 8, "activation": "ReLU"}
BATCH, STEPS = 256, 16  # for the MLP
TEXTS, TEXT_STEPS = 32, 4  # for the transformer
HIVEMIND_STEPS = 8  # each takes more than a second
ONE, DDP = "one node", "torch DDP"
SHARED = {"lanes": 2, "micro_batches": 2, "replicas": 2}


class Pinned(Swarm):
    """Nodes that are each pinned to a core."""

    def command(self, number: int) -> list[str]:
        return [*on_core(number), *super().command(number)]


def measure(directory: Path, run: Run) -> Results:
    """Measures the variants in alternating rounds. Raises `processes.Failed`."""
    chain: Rates = defaultdict(list)
    text: Rates = defaultdict(list)
    texts = run.size(TEXTS, 2)
    steps, text_steps, hivemind_steps = run.size((STEPS, TEXT_STEPS, HIVEMIND_STEPS), (1, 1, 1))
    with Processes(directory) as processes:
        swarms = []
        for nodes in (1, 2):
            own = directory / str(nodes)
            own.mkdir()
            swarms.append(Pinned(processes, own, nodes))
        one, two = swarms
        for swarm, more in ((one, {"micro_batches": 1}), (two, SHARED)):
            layers, activation = int(str(CHAIN["layers"])), str(CHAIN["activation"])
            swarm.submit(chain_of("mlp", layers, activation=activation, optimizer=SGD, **more))
            settings = {"batch_max": TEXTS, "cut_every": SNAPSHOT_EVERY, **more}
            swarm.client.ask("submit_language", 120.0, name="text", settings=settings)
        ranks = [_ddp(processes, rank, directory / "ddp") for rank in range(2)]
        for _ in range(run.rounds):
            for who, swarm in ((P2PNET, two), (ONE, one)):
                chain[who].append(BATCH / mean_s(swarm.client, "mlp", BATCH, steps))
                text[who].append(texts / mean_s(swarm.client, "text", texts, text_steps, warm=2))
            chain[DDP].append(_samples_per_s(ranks, BATCH, steps, CHAIN))
            text[DDP].append(_samples_per_s(ranks, texts, text_steps, None))
        peers = (
            _hivemind(processes) if run.hivemind else []
        )  # started last: they would take CPU time from the others
        for number in range(run.rounds if peers else 0):
            rate = _samples_per_s(peers, BATCH, hivemind_steps, CHAIN, run=f"round{number}")
            chain[HIVEMIND].append(rate)
    transport = "gRPC with TLS" if os.environ.get(SWITCH) == "0" else "the local transport"
    return Results(
        [
            *_lines(f"MLP 8 x 1024, batch {BATCH}, 2 replicas: training", chain, 0.9),
            *_lines(f"transformer, 10.7 million parameters, {TEXTS} texts: training", text, 1.0),
        ],
        [f"The replicas all-reduce over {transport}; gloo does not encrypt."],
        samples={"mlp": dict(chain), "transformer": dict(text)},
    )


def _lines(what: str, rates: Rates, of_ddp: float) -> list[Line]:
    figures = {who: summarize(found) for who, found in rates.items()}
    goals = {
        DDP: (what, of_ddp),
        ONE: ("  against one node", 1.7),
        HIVEMIND: ("  against hivemind", 2.0),
    }
    return [
        Line(name, "samples/s", figures, rival=rival, goal=Goal(ratio_min=least))
        for rival, (name, least) in goals.items()
        if rival in figures
    ]


def _ddp(processes: Processes, rank: int, file: Path) -> Process:
    command = [sys.executable, "-m", "benchmarks.peers.torch_ddp", str(rank), "2", str(file)]
    return processes.start([*on_core(rank), *command], ROOT)


def _hivemind(processes: Processes) -> list[Process]:
    peers: list[Process] = []
    others: list[str] = []
    for number in range(2):
        command = [sys.executable, "-m", "benchmarks.peers.hivemind_optimizer", "2", *others]
        peers.append(processes.start([*on_core(number), *command], ROOT))
        others = json.loads(peers[-1].line())["addrs"]
    return peers


def _samples_per_s(
    ranks: list[Process],
    samples: int,
    steps: int,
    chain: dict[str, object] | None,
    **more: str,
) -> float:
    def train(rank: Process) -> float:
        done = rank.ask("train", 240.0, samples=samples, steps=steps, chain=chain, **more)
        return float(done["took_s"])

    with ThreadPoolExecutor(len(ranks)) as pool:
        return samples * steps / max(pool.map(train, ranks))
