"""Eight real nodes against one, on a task and on corrections, with the default flags.

`timed_jobs` describes the communities. One machine is a node that runs the same command alone and
on a whole core; its CPU time is divided by a node's share. Registered machines repeat the job for
each of `--rounds`. Each result is printed as it ends, since a row takes hours.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.community.machines import Machine
from benchmarks.community.simulated import COMMUNITY, ONE
from benchmarks.community.task_tables import BANKING, Task
from benchmarks.community.tasks import FEW_ROWS
from benchmarks.community.timed_jobs import (
    EARLIER,
    REGISTERED,
    TIMED,
    VERIFIED,
    TimedJob,
    Words,
    share_of,
    timed_job,
)
from benchmarks.corrections.questions import FACTS, REPLY_TOKENS, Fact, Question
from benchmarks.figures import Figure
from benchmarks.runtime import models
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize

NODES, WEEKS = 8, 5
LOST_POINTS_MAX, TRAINING_CPU_MAX = 1.5, 1.1  # against one machine
_QUESTIONS = Task("", "question", "answer")


@dataclass(frozen=True)
class _Job:
    """What a founder types, and how the result is scored.

    Attributes:
        setup: commands after the import.
        data: the flags of `train` that name the data.
        score: returns the percentage of right replies, given the trusted node.
        goals: the least speed-up, for each kind of community that is measured.
        flags: further ones of the timed job.
    """

    setup: Sequence[Words]
    data: Words
    score: Callable[[Machine], float]
    goals: dict[str, float]
    flags: Words = ()


def measure_task(directory: Path, run: Run) -> Results:
    """2,000 random rows of Banking77, scored on its test file."""
    train = BANKING.write(directory / "train.csv", BANKING.rows("train", run)[:FEW_ROWS])
    test = BANKING.write(directory / "test.csv", BANKING.rows("test", run))

    def score(trusted: Machine) -> float:
        return float(100 * trusted.finish("evaluate", TIMED, "--data", test)["replies"]["share"])

    job = _Job((), ("--data", train, *BANKING.flags), score, {REGISTERED: 4, VERIFIED: 3.2})
    return _compare(directory, run, job)


def measure_corrections(directory: Path, run: Run) -> Results:
    """The fifth week of `benchmarks.corrections`: five datasets of 20, with rehearsal.

    As after an earlier week, the conversations to rehearse are already written.
    """
    facts, setup = run.size(FACTS, FACTS[:WEEKS]), list[Words]()
    in_week = len(facts) // WEEKS
    for week in range(WEEKS):
        own = facts[week * in_week : (week + 1) * in_week]
        rows = (json.dumps({"question": fact.question, "answer": fact.answer}) for fact in own)
        (file := directory / f"week{week}.jsonl").write_text("\n".join(rows))
        setup.append(("data", "register", file, "--name", file.stem))
        setup.append(("propose", "--add-data", file.stem))
    flags = run.size((), ("--epochs", 4))  # the tiny model would fail the check of its facts
    setup.append(("train", "base", "--adapter", "r=8", "--name", "writer", *flags, "--detach"))
    setup.append(("stop", "writer"))
    score = partial(_percent_known, directory, facts)
    return _compare(directory, run, _Job(setup, (), score, {REGISTERED: 4}, flags))


def _percent_known(directory: Path, facts: Sequence[Fact], trusted: Machine) -> float:
    asked = _QUESTIONS.write(directory / "asked.csv", (fact[:2] for fact in facts))
    output, flags = directory / "replies.csv", ("--columns", _QUESTIONS.input)
    files = "--input", asked, "--output", output, "--overwrite"
    trusted.finish("infer", TIMED, *files, *flags, "--reply-length", REPLY_TOKENS)
    replies = zip(facts, _QUESTIONS.added_replies(output), strict=True)
    known = sum(Question(fact.question, fact.keys).accepts(reply) for fact, reply in replies)
    return 100 * known / len(facts)


def _compare(directory: Path, run: Run, job: _Job) -> Results:
    """Raises `processes.Failed` and `Skipped`."""
    model = models.checkpoint(run.size(models.SMOL, models.TINY), directory, run)
    setup = [("import", model, "--name", "base"), *job.setup]
    # Short rounds let the volunteer that has the model last begin soon after.
    earlier = "base", "--adapter", "r=8,rounds=4", *job.data, "--name", EARLIER, "--rehearsal", 0
    timed = "base", "--adapter", "r=8", *job.data, "--name", TIMED, *job.flags
    remarks: list[str] = []

    def measure(name: str, nodes: int, kind: str) -> tuple[TimedJob, float]:
        with timed_job(directory / name, nodes, kind, setup, earlier, timed) as done:
            score = job.score(done.trusted)
        summary = (
            f"{done.steps} steps in {done.seconds:.0f} s; {done.cpu_s:.0f} s of CPU, of which "
            f"{done.training_cpu_s:.0f} for training; {score:.1f} % right"
        )
        own = [f"{name}: {remark}" for remark in (summary, *done.remarks)]
        print(*own, sep="\n", file=sys.stderr, flush=True)
        remarks.extend(own)
        return done, score

    nodes, lines = run.size(NODES, 2), []
    alone, alone_score = measure("alone", 1, VERIFIED)
    for kind, goal in job.goals.items():
        repeats = range(run.rounds if kind == REGISTERED else 1)
        jobs, scores = zip(*(measure(f"{kind}{n}", nodes, kind) for n in repeats), strict=True)
        name = f"{nodes} nodes, {kind}"
        times = _figures([each.seconds for each in jobs], alone.cpu_s / share_of(nodes))
        lines.append(Line(name, "s", times, ours=ONE, rival=COMMUNITY, goal=Goal(ratio_min=goal)))
        work = _figures([each.training_cpu_s for each in jobs], alone.training_cpu_s)
        compared = partial(Line, ours=COMMUNITY, rival=ONE)
        lines += [
            compared(f"{name}: training", "CPU s", work, goal=Goal(ratio_max=TRAINING_CPU_MAX)),
            compared(
                f"{name}: right replies",
                "%",
                _figures(scores, alone_score),
                goal=Goal(value_min=alone_score - LOST_POINTS_MAX),
            ),
        ]
    return Results(lines, remarks)


def _figures(community: Sequence[float], alone: float) -> dict[str, Figure]:
    return {COMMUNITY: summarize(community), ONE: summarize([alone])}
