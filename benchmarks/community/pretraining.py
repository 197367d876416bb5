"""Eight real nodes pre-train a Llama of 0.26M parameters; `time_to_loss` describes the method.

One machine has the best settings that `python -m benchmarks.community.loss` has found for it. The
simulator then repeats the job in which every update is verified.
"""

from __future__ import annotations

import statistics
from dataclasses import replace
from pathlib import Path

from benchmarks.community import costs, loss, simulated, time_to_loss, workload
from benchmarks.community.simulated import COMMUNITY
from benchmarks.community.swarm import Computer, Setup
from benchmarks.community.time_to_loss import Commands, Comparison, Curve
from benchmarks.community.timed_jobs import EARLIER, REGISTERED, TIMED, VERIFIED, share_of
from benchmarks.community.workload import BATCH, LENGTH
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize

SIMULATED = "simulated"
NODES, SAMPLES = 8, 32_000
GOALS = {VERIFIED: 2.5, REGISTERED: 3.5}
# On 16,000 samples, batches of 8 reach 1.439 with the default rate, and 1.436 with this half of it.
# Batches of 16 take 9 % less time, and reach 1.444 and 1.470.
ALONE = loss.Experiment(steps=0, batch=8, optimizer={"lr": 0.0045})
_LENGTHS = (0.5, 1.0)  # of one machine's jobs, relative to the community's
_REPEATS = 15  # for measuring costs


def measure(directory: Path, run: Run) -> Results:
    """Measures a seed for each of `run.rounds`. Raises `processes.Failed` and `Skipped`."""
    nodes, samples = run.size((NODES, SAMPLES // 2 if run.quick else SAMPLES), (2, 40 * BATCH))
    seeds = []
    for seed in range(run.rounds):
        folder = directory / f"seed{seed}"
        folder.mkdir()
        commands = commands_for(folder, samples, seed)
        communities = time_to_loss.in_communities(folder, nodes, commands)
        seeds.append(Comparison(communities, _on_one_machine(samples, seed)))
    found = time_to_loss.results_of(seeds, nodes, GOALS)

    real_s = statistics.mean(each.communities[VERIFIED].seconds for each in seeds)
    predicted = _simulate(nodes, samples // BATCH, run.size(_REPEATS, 1))
    times = {COMMUNITY: summarize([real_s]), SIMULATED: summarize([predicted.seconds])}
    name, goal = "the simulator's time for the verified job", Goal(ratio_min=0.8, ratio_max=1.2)
    line = Line(name, "s", times, ours=SIMULATED, rival=COMMUNITY, goal=goal)
    remarks = [f"{SIMULATED}: {remark}" for remark in predicted.remarks]
    return replace(found, lines=[*found.lines, line], remarks=[*found.remarks, *remarks])


def commands_for(folder: Path, samples: int, seed: int) -> Commands:
    """Writes the model and data into a folder, and returns the commands that train it."""
    model = workload.write_model(folder / "model", loss.packed_config(ALONE.model))
    data = workload.write_corpus(folder / "data.txt", samples, seed)
    unseen = workload.write_corpus(folder / "held_out.txt", loss.HELD_OUT, held_out=True)
    return Commands(
        imports=[(model, "--name", name, "--from-scratch") for name in (EARLIER, TIMED)],
        train=lambda name: (name, "--data", f"text:{data}", "--max-length", LENGTH),
        held_out=f"text:{unseen}",
        batch=BATCH,
        steps=samples // BATCH,
    )


def _on_one_machine(samples: int, seed: int) -> Curve:
    lengths = (round(share * samples / ALONE.batch) for share in _LENGTHS)
    jobs = (loss.train(replace(ALONE, steps=steps, seed=seed)) for steps in lengths)
    return [(job.cpu_s, job.loss) for job in jobs]


def _simulate(nodes: int, steps: int, repeats: int) -> simulated.Span:
    graph = costs.graph_of(loss.packed_config(ALONE.model))
    rates = costs.measure(graph, ALONE.batch, repeats)
    computers, share = [Computer()] * nodes, share_of(nodes)
    return simulated.simulate(Setup(graph, computers, BATCH, rates, share), steps)
