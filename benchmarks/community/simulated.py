"""Communities in the simulator: too large or too slow for real nodes. Times are virtual.

For the 100M model, each machine trains 404 tokens per second on 8 cores, in a job of 2 billion
tokens, or 3 billion with 1,000 machines. The figure is that of 40 rounds (`--quick`: 4) after the
first ones, unless the job ends sooner. There are three trusted nodes, and the first volunteers have
standing from the start.
"""

from __future__ import annotations

import statistics
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from benchmarks.community import costs
from benchmarks.community.swarm import Computer, Setup, Swarm
from benchmarks.community.workload import BATCH, llama
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize
from p2pnet.rounds.planning.round_sizes import FROZEN_PASS_TOKENS
from p2pnet.sim.scenarios.distribution import BLOCKS
from p2pnet.sim.scenarios.distribution import SCENARIO as DISTRIBUTION

COMMUNITY, ONE = "community", "one machine"
TOKENS, TOKENS_PER_S, CORES = 1024, 404.0, 8  # of a sample; of each machine
LARGE = {**llama(768, 2560, 12, 12), "max_position_embeddings": TOKENS}  # 99 million parameters
STEPS = 256_000  # 20 tokens per parameter
STEPS_OF_MANY = 384_000  # so that their larger rounds number more than 40
_MEASURED = llama(768, 2560, 1, 12)  # one of its layers, for the time per parameter
_DAYS_S = 3 * 86400.0
_WARMING_STEPS, _BETWEEN_JOBS_S = 10, 100.0

# A lab fine-tunes Llama 3.2 1B. A core trains 14 tokens per second, according to `finetune-1b`.
_LAB_TOKENS, _LAB_BATCH, _LAB_STEPS, _LAB_CORES = 256, 32, 200, 4
_LAB_TOKEN_S = 1 / 14 / _LAB_CORES
_LLAMA_1B = {
    **llama(2048, 8192, 16, 32),
    "vocab_size": 128256,
    "num_key_value_heads": 8,
    "max_position_embeddings": _LAB_TOKENS,
}


@dataclass(frozen=True)
class Span:
    """Some committed rounds of a simulation, and sentences on where their time went."""

    seconds: float
    steps: int
    remarks: Sequence[str]
    events: Sequence[dict[str, Any]]


def simulate(setup: Setup, job_steps: int, rounds: int | None = None, warmup: int = 0) -> Span:
    """Measures the whole job, or some rounds after the first commit of volunteers' updates.

    From then on, commits lag equally far behind their rounds. At least `warmup` rounds are skipped.
    Raises `processes.Failed`.
    """
    swarm, began = Swarm(setup), time.process_time()

    def commits() -> list[tuple[float, int]]:
        first = [(at, 0) for at, _ in swarm.steps("round_begun")[:1]]
        return first + [each for each in swarm.steps("committed") if each[1]]

    def updates() -> list[int]:
        ended = (each["counted"] for each in swarm.events if each["event"] == "round_over")
        return [len(counted) for counted in ended if counted][: max(0, len(commits()) - 1)]

    def is_warm() -> bool:
        has_volunteers = rounds is None or max(updates(), default=0) > setup.trusted
        return has_volunteers and len(commits()) > warmup

    def is_over() -> bool:
        found = commits()
        return found[-1][1] >= job_steps or (rounds is not None and len(found) > skipped + rounds)

    with swarm.running():
        swarm.do(swarm.begin_job(swarm.do(swarm.submit()), job_steps))
        swarm.run(is_warm, _DAYS_S, "no volunteer's update is committed")
        skipped, before = len(commits()) - 1, _usage(swarm)
        swarm.run(is_over, _DAYS_S, "rounds do not end")
        used = [now - then for now, then in zip(_usage(swarm), before, strict=True)]
    (start_s, start), *ends = commits()[skipped:]
    seconds, steps = ends[-1][0] - start_s, ends[-1][1] - start
    left_out = sum(e["event"] == "left_out" and e["at"] > start_s for e in swarm.events)
    remarks = [
        f"{len(ends)} rounds of {seconds / len(ends):.0f} s, from {start_s:.0f} s on, with "
        f"{statistics.mean(updates()[skipped:]):.1f} updates each; {left_out} "
        f"were left out; simulated in {time.process_time() - began:.0f} CPU seconds",
        f"the aggregator: {_shares(used[0], seconds)}",
        f"any other node: {_shares(used[1], seconds * (len(setup.computers) - 1))}",
    ]
    return Span(seconds, steps, remarks, swarm.events)


def time_job(setup: Setup, steps: int, *validation: int) -> Span:
    """Measures a whole job, from its start to its last commit. Raises `processes.Failed`.

    An earlier job brings the base model to all volunteers.

    Args:
        validation: the further arguments of `Swarm.begin_job`.
    """
    swarm = Swarm(setup)

    def train(count: int, *options: int) -> float:
        last, began = count + swarm.committed_step, swarm.world.now
        swarm.do(swarm.begin_job(network, count, *options))
        swarm.run(lambda: swarm.committed_step >= last, _DAYS_S, "the job does not end")
        return swarm.steps("committed")[-1][0] - began

    with swarm.running():
        network = swarm.do(swarm.submit())
        with swarm.fast_links():
            train(_WARMING_STEPS)
            swarm.world.run_for(_BETWEEN_JOBS_S)
        first, before = len(swarm.events), _usage(swarm)
        seconds = train(steps, *validation)
        used = [now - then for now, then in zip(_usage(swarm), before, strict=True)]
    events = swarm.events[first:]
    begun = [each for each in events if each["event"] == "round_begun"]
    remarks = [
        f"{len(begun)} rounds, with {statistics.mean(len(e['hosts']) for e in begun):.1f} trainers "
        f"and {statistics.mean(e['steps'] for e in begun):.1f} inner steps each; "
        f"{sum(e['event'] == 'repeated' for e in events)} updates were replayed",
        f"the aggregator: {_shares(used[0], seconds)}",
        f"any other node: {_shares(used[1], seconds * max(1, len(setup.computers) - 1))}",
    ]
    return Span(seconds, steps, remarks, events)


def _usage(swarm: Swarm) -> list[Counter[str]]:
    """The seconds for which CPUs and links were busy: the aggregator's, and all others'."""
    found = [Counter[str](), Counter[str]()]
    for node in swarm.nodes.values():
        links = {"uplink": node.machine.uplink, "downlink": node.machine.downlink}
        busy_s = {name: link.carried_bytes / link.bytes_per_s for name, link in links.items()}
        found[node is not swarm.trusted[0]].update({**node.cpu.busy_s, **busy_s})
    return found


def _shares(busy_s: Counter[str], seconds: float) -> str:
    return ", ".join(f"{kind} {each / seconds:.1%}" for kind, each in busy_s.most_common())


def measure(directory: Path, run: Run) -> Results:
    """Pre-trains 100 million parameters on 64 and 1,000 machines. Raises `processes.Failed`."""
    measured = costs.measure(costs.graph_of(run.size(_MEASURED, llama(80, 224, 1, 5))), 2)
    rates = replace(measured, step_s=0.0, sample_s=TOKENS / TOKENS_PER_S)
    few = Setup(
        costs.graph_of(LARGE),
        [Computer()] * run.size(64, 6),
        BATCH,
        rates,
        CORES,
        trusted=3,
        scale=8192,
        coarseness=(64, 64),
        has_standing=True,
    )
    many = replace(few, computers=[Computer()] * run.size(1000, 8), leaving=0.1)
    rounds = run.size(4 if run.quick else 40, 1)
    with ProcessPoolExecutor(2, get_context("spawn")) as pool:
        started = [
            pool.submit(simulate, each, run.size(steps, 8000), rounds)
            for each, steps in ((few, STEPS), (many, STEPS_OF_MANY))
        ]
        spans = [each.result() for each in started]
    speeds = [span.steps * BATCH * TOKENS / span.seconds for span in spans]
    names = [
        f"{len(few.computers)} machines",
        f"{len(many.computers):,} machines, a tenth leaving every hour",
    ]
    goals = Goal(ratio_min=24), Goal(ratio_min=speeds[0] / TOKENS_PER_S)
    lines = [
        Line(
            f"simulated, 100M parameters, {name}", "tokens/s",
            {COMMUNITY: summarize([speed]), ONE: summarize([TOKENS_PER_S])},
            ours=COMMUNITY, rival=ONE, goal=goal,
        )
        for name, speed, goal in zip(names, speeds, goals, strict=True)
    ]  # fmt: skip
    remarks = [
        "the first volunteers have standing from the start, and the first rounds are skipped"
    ]
    for name, span in zip(names, spans, strict=True):
        remarks += [f"{name}:", *(f"  {remark}" for remark in span.remarks)]
    events = {name: span.events for name, span in zip(names, spans, strict=True)}
    return Results(lines, remarks, {"costs": vars(rates), "events": events})


def measure_lab(directory: Path, run: Run) -> Results:
    """An adapter of a 1B model on 20 registered machines in a LAN, against a bare loop on one."""
    measured = costs.measure(costs.graph_of(llama(80, 224, 1, 5)), 2)
    rates = replace(
        measured, step_s=FROZEN_PASS_TOKENS * _LAB_TOKEN_S, sample_s=_LAB_TOKENS * _LAB_TOKEN_S
    )
    machines, steps = run.size((20, _LAB_STEPS), (3, 10))
    setup = Setup(
        costs.adapter_of(_LLAMA_1B, "int4"),
        [Computer(up_mbit=1000, down_mbit=1000)] * machines,
        _LAB_BATCH,
        rates,
        _LAB_CORES,
        scale=512,
        coarseness=(2, 16),
        round_trips_ms=(1, 1),
        has_standing=True,
        is_registered=True,
    )
    alone_s, span = steps * (rates.step_s + _LAB_BATCH * rates.sample_s), time_job(setup, steps)
    name = f"simulated, a 1B adapter on {machines} registered machines: {steps} steps"
    times = {COMMUNITY: summarize([span.seconds]), ONE: summarize([alone_s])}
    line = Line(name, "s", times, ours=ONE, rival=COMMUNITY, goal=Goal(ratio_min=12))
    return Results([line], span.remarks)


def measure_base(directory: Path, run: Run) -> Results:
    """Sends an 8B model in int4 from one trusted node to all."""
    volunteers, layers = run.size((100, 2 if run.quick else 4), (4, 1))
    report = DISTRIBUTION.play(volunteers, 0, {"layers": layers, "faulty": 0, "killed": 0})
    # Extrapolated to all layers: volunteers fetch the states one after the other.
    seconds = float(report.figures["last s"]) * BLOCKS / layers
    hours = {COMMUNITY: summarize([seconds / 3600])}
    name = f"simulated, an 8B base reaches {volunteers} volunteers"
    line = Line(name, "hours", hours, ours=COMMUNITY, goal=Goal(value_max=2.5))
    return Results([line], [f"extrapolated from {layers} of its {BLOCKS} layers"])
