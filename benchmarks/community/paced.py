"""The same job on real nodes and on one machine, with most of the arithmetic replaced by waiting.

The model is narrow, but its adapter has the tensors and the 2.4 million values of SmolLM2-135M's.
An average sample takes seconds, as 400 tokens of a 1B model do on eight cores. So one machine's
time is known exactly, and all else is p2pnet's own cost. The time runs from typing `train`, on
nodes that have never trained, until that command ends.

The nodes share this machine's cores. A step has no fixed cost, and nothing is validated.
"""

from __future__ import annotations

import json
import random
import statistics
import string
import sys
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from benchmarks.community.machines import JOB_S, EventLog, Machine, found_community, read_until
from benchmarks.community.simulated import COMMUNITY, ONE
from benchmarks.processes import Failed, Processes
from benchmarks.runtime import models
from benchmarks.runtime.home_links import HomeLinks
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize
from benchmarks.systems import ROOT
from p2pnet.inspection.job_timeline import timeline_lines

TRACES = Path("build", "traces")
_TOKENS = 8  # of a sample of length 1; each letter is a token
_RANKS = {models.NARROW: 88, models.SHALLOW: 168}  # for 2.4 million values
_JOB = "job"
_WAITS_SHOWN = 6


@dataclass(frozen=True)
class Setup:
    """A job and its machines, of which the first is trusted.

    Attributes:
        goal: the speed-up over a machine of speed 1.
        lengths: the samples have these relative lengths equally often.
        sample_s: of an average sample, on a machine of speed 1.
    """

    name: str
    goal: float
    samples: int = 400
    batch: int = 8
    rounds: str = "auto"
    speeds: Sequence[float] = (1.0,) * 8
    lengths: Sequence[int] = (1,)
    is_registered: bool = True
    has_home_links: bool = False
    model: str = models.NARROW
    sample_s: float = 4.0


@dataclass(frozen=True)
class Outcome:
    """One run. `cpu_s` is by node, and `timeline` is as in `p2pnet status --json`."""

    seconds: float
    first_round_s: float
    rounds: int
    cpu_s: list[float]
    timeline: dict[str, Any]


_MIXED_SPEEDS = (2.0, 2.0, *(1.0, 2.0, 3.0) * 6)
SETUPS = {
    "paced-registered": Setup("8 registered machines", 6.0),
    "paced-short": Setup("6 registered machines", 4.3, 300, 12, speeds=(1.0,) * 6, sample_s=5.0),
    "paced-verified": Setup("8 invited machines, all verified", 3.6, is_registered=False),
    "paced-gradients": Setup("8 registered machines, rounds=1", 5.5, 800, 32, rounds="1"),
    "paced-mixed": Setup(
        "20 registered machines of speeds 1 to 3, samples of lengths 1 to 5",
        0.75 * sum(_MIXED_SPEEDS),
        samples=4000,
        batch=32,
        speeds=_MIXED_SPEEDS,
        lengths=(1, 2, 3, 4, 5),
        model=models.SHALLOW,  # the arithmetic of 30 layers on 20 nodes would fill two cores
    ),
    "paced-homes": Setup("8 registered machines on home links", 0.9 * 6.0, has_home_links=True),
}


def measure(setup: Setup, directory: Path, run: Run) -> Results:
    """Runs a job `run.rounds` times. Raises `processes.Failed` and `Skipped`."""
    setup = run.size(setup, replace(setup, samples=5, batch=5, speeds=(40.0,) * 2))
    model, found, remarks = models.stand_in(setup.model, directory), [], []
    TRACES.mkdir(parents=True, exist_ok=True)
    for seed in range(run.rounds):
        trace = TRACES / f"{directory.name}-{seed}.json"
        found.append(_run(setup, directory / str(seed), model, seed, trace.resolve()))
        remarks += [*_describe(found[-1]), f"its trace: {trace}"]
    times = {
        COMMUNITY: summarize([each.seconds for each in found]),
        ONE: summarize([setup.samples * setup.sample_s]),
    }
    name = f"{setup.name}: {setup.samples:,} samples in batches of {setup.batch}"
    line = Line(name, "s", times, ours=ONE, rival=COMMUNITY, goal=Goal(ratio_min=setup.goal))
    return Results([line], remarks, {"runs": [vars(each) for each in found]})


def _run(setup: Setup, directory: Path, model: Path, seed: int, trace: Path) -> Outcome:
    directory.mkdir()
    data = _write_samples(directory / "data.jsonl", setup, seed)
    token_s, speeds = setup.sample_s / _TOKENS / statistics.fmean(setup.lengths), iter(setup.speeds)
    program = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", f"{__package__}.paced_node"]
    with (
        Processes(directory) as processes,
        HomeLinks(processes, directory) if setup.has_home_links else nullcontext() as internet,
    ):

        def join(name: str, *link: str) -> Machine:
            paced = [*program, str(token_s / next(speeds))]
            return Machine(processes, internet, None, directory / name, *link, program=paced)

        members = found_community(
            join, len(setup.speeds), is_invited=True, is_registered=setup.is_registered
        )
        trusted = members[0]
        trusted.run("import", model, "--name", "base")
        log = EventLog(trusted)
        began, before = time.time(), [each.node.cpu_s() for each in members]
        training = trusted.start(
            *(
                "train",
                "base",
                "--adapter",
                f"r={_RANKS[setup.model]},rounds={setup.rounds}",
                "--name",
                _JOB,
            ),
            *("--data", data, "--batch-size", setup.batch),
        )
        read_until(training, lambda line: line.get("event") == "done", JOB_S)
        seconds = time.time() - began
        used = [each.node.cpu_s() - then for each, then in zip(members, before, strict=True)]
        timeline = trusted.run("status", _JOB)["timeline"]
        trusted.run("trace", _JOB, "--output", trace)
    if timeline["activities"]["training"] < setup.samples * setup.sample_s / max(setup.speeds):
        raise Failed("a node was not paced, since all have trained for less than the samples take")
    rounds = log.steps("round_begun")
    return Outcome(seconds, rounds[0][0] - began, len(rounds), used, timeline)


def _write_samples(path: Path, setup: Setup, seed: int) -> Path:
    rng, lengths = random.Random(seed), setup.lengths
    with path.open("w") as file:
        for number in range(setup.samples):
            letters = rng.choices(
                string.ascii_lowercase, k=_TOKENS * lengths[number % len(lengths)]
            )
            print(json.dumps({"text": "".join(letters)}), file=file)
    return path


def _describe(run: Outcome) -> list[str]:
    trusted_s, *others_s = run.cpu_s
    return [
        f"{run.seconds:.0f} s; the first of {run.rounds} rounds began after "
        f"{run.first_round_s:.0f} s; the trusted node used {trusted_s:.0f} CPU seconds, and the "
        f"median volunteer {statistics.median(others_s):.0f}",
        *timeline_lines(run.timeline, _WAITS_SHOWN),
    ]
