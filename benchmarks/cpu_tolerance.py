"""`python -m benchmarks.cpu_tolerance`: how far honest updates of different CPUs are apart.

It trains the same inner loop of the language model NAME, from its last commit, on the code paths
of several CPU types. It prints each update's relative distance from this CPU's, as a verifier
measures it. It needs a running node, and changes no network. See docs/design/verification.md.

The largest distances found, with AVX2 against SSE code paths:

    adapter of SmolLM2-135M, rate 0.002, batches of one   2.1 % after 30 steps, 2.4 % after 100
    pre-training a Llama of 1M parameters                 0.1 % after 30, 1.2 % after 300
    the same with Muon and 0.26M                          0.14 % after 30, 0.73 % after 100

An update from other samples is 116 % away. AVX-512, ARM and GPUs are not measured.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

import numpy as np

import p2pnet
from p2pnet.cli.node.machine_benchmark import change
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.inner_loop import InnerLoop, RoundStart
from p2pnet.vnode.executor import ComputePool

THIS_CPU, OTHER_SAMPLES = "this", "other-samples"
# The environment under which torch, MKL and oneDNN take each CPU type's code paths.
CPUS: Mapping[str, Mapping[str, str]] = {
    THIS_CPU: {},
    "avx2": {
        "ATEN_CPU_CAPABILITY": "avx2", "MKL_ENABLE_INSTRUCTIONS": "AVX2",
        "ONEDNN_MAX_CPU_ISA": "AVX2",
    },
    "sse": {
        "ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE", "ONEDNN_MAX_CPU_ISA": "SSE41",
    },
    OTHER_SAMPLES: {},  # for comparison: a false update that is hard to tell from an honest one
}  # fmt: skip


def train(options: argparse.Namespace) -> None:
    """Trains one inner loop, and saves the change of all trained weights."""
    with p2pnet.Client() as client:
        network, session = client.network(options.name), client.session
        graph, (x, y) = network.graph, network.samples(options.data)
        refs = client.run(session.snapshot(network.info))
        states = {vnode: client.run(session.fetch(ref, "")) for vnode, ref in refs.items()}
    count = options.steps[0] * options.batch_size
    order = np.random.default_rng(options.cpu == [OTHER_SAMPLES]).permutation(len(x))
    rows = np.resize(order, count)
    assignment = Assignment.of((range(count),), options.steps[0], options.steps[0])
    compute = ComputePool()
    start = RoundStart(graph, 0, states)
    work = InnerLoop(compute).train(start, "", (x[rows], y[rows]), assignment)
    update, _ = asyncio.run(work)
    compute.close()
    np.save(options.output, change(graph, states, update))


def main() -> None:
    """Prints a line for each length of the inner loop and each CPU type."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("--data", required=True)
    parser.add_argument("--batch-size", type=int, default=8)
    parser.add_argument("--steps", type=int, nargs="+", default=[30, 300])
    parser.add_argument("--cpu", nargs="+", choices=list(CPUS), default=list(CPUS)[1:])
    parser.add_argument("--output", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.output:
        return train(options)

    def update_of(cpu: str, steps: int) -> np.ndarray:
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, "update.npy")
            command = [sys.executable, "-m", __spec__.name, *sys.argv[1:], "--output", str(path)]
            command += ["--steps", str(steps), "--cpu", cpu]
            subprocess.run(command, env={**os.environ, **CPUS[cpu]}, check=True)
            return np.load(path).astype(np.float64)

    for steps in options.steps:
        mine = update_of(THIS_CPU, steps)
        for cpu in options.cpu:
            apart = math.sqrt(np.square(update_of(cpu, steps) - mine).sum() / np.square(mine).sum())
            print(f"{steps} steps, {cpu}: {apart:.2%} apart", flush=True)


if __name__ == "__main__":
    main()
