"""Times `p2pnet train` on one real node in a community, from one commit to a later one."""

from __future__ import annotations

import itertools
import json
import os
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.community.machines import Event
from benchmarks.gpu.conversations import write_conversations
from benchmarks.gpu.node import Node
from benchmarks.gpu.part import Context, Part
from benchmarks.gpu.watched_process import WatchedProcess
from benchmarks.gpu.workloads import BATCH, RANK, Case
from benchmarks.processes import Failed

_BASE, _TIMED = "base", "timed"
_IMPORT_S, _WARM_UP_S = 330.0, 120.0
_GRACE_S = 45.0  # beyond the timed seconds: for the job's start, and a long round
_STATUS_S = 20.0
_WARM_UP_ROWS, _WARM_UP_BATCH = 8, 2  # small, since other nodes then share the card's memory
_ROUNDS_PRINTED = 8


class Commit(NamedTuple):
    """The end of a round, at a time as in `time.time`."""

    at: float
    step: int


def part_of(case: Case, *, is_tiny: bool) -> Part:
    """The part that times a case."""
    if is_tiny:
        case = replace(case, workload=case.workload.tiny())
    return Part(case.name, partial(_measure, case), (case.workload.shape,))


def _measure(case: Case, context: Context) -> None:
    rows = case.workload.rows()
    data = write_conversations(context.directory / "data.jsonl", rows)
    few = write_conversations(context.directory / "few.jsonl", rows[:_WARM_UP_ROWS])
    began = time.monotonic()
    with context.deadline("importing", _IMPORT_S):
        environment = {} if case.has_triton else _without_triton(context.directory)
        node = Node(context, "node", context.settings.device, environment=environment)
        node.import_model(_BASE, case.workload.shape, "--weights", case.weights)
        context.release_checkpoints()
    import_s = time.monotonic() - began
    with context.sharing_card("warming up", _WARM_UP_S):
        began = time.monotonic()
        node.run(*_train("warm-up", few, _WARM_UP_BATCH, epochs=1))
        warm_up_s = time.monotonic() - began
        events = node.follow_events()
    context.record(import_s=import_s, warm_up_s=warm_up_s)
    context.say(f"imported in {import_s:.0f} s; a first job of 4 steps took {warm_up_s:.0f} s")

    seconds = context.settings.seconds
    with context.alone_on_card("training", seconds + _GRACE_S + _STATUS_S):
        began = time.time()
        training = node.start(*_train(_TIMED, data, BATCH, case.epochs))
        commits = _follow(events, training, began, seconds, case.epochs * len(rows) // BATCH)
        step_tokens = BATCH * statistics.mean(row.tokens for row in rows)
        _report_rates(context, commits, began, step_tokens)
        _report_timeline(context, node.run("status", _TIMED)["timeline"])
        warnings = node.warnings()
        node.process.end()  # frees the card
    context.record(warnings=warnings)
    for line in warnings[:2]:
        context.say(line[:300])


def _train(name: str, data: Path, batch: int, epochs: int) -> tuple[object, ...]:
    sizes = "--batch-size", batch, "--epochs", epochs, "--rehearsal", 0
    return "train", _BASE, "--adapter", f"r={RANK}", "--name", name, "--data", data, *sizes


def _without_triton(directory: Path) -> dict[str, str]:
    """The variables under which `import triton` fails as if it were not installed."""
    stubs = directory / "stubs"
    stubs.mkdir()
    # Not a package that raises: libraries that only look for it would take it for installed.
    (stubs / "sitecustomize.py").write_text("import sys\n\nsys.modules['triton'] = None\n")
    return {"PYTHONPATH": os.pathsep.join(filter(None, [str(stubs), os.getenv("PYTHONPATH")]))}


def _follow(
    events: WatchedProcess, training: WatchedProcess, began: float, seconds: float, steps: int
) -> list[Commit]:
    """The start of the first round, and the commits of about `seconds` after the first one."""
    commits: list[Commit] = []
    for event in _events_until(events, training, began + seconds + _GRACE_S):
        at = event["wall_ms"] / 1e3
        if event["event"] == "round_begun" and not commits:
            commits.append(Commit(at, 0))
        elif event["event"] == "committed" and commits and event["step"] > commits[-1].step:
            commits.append(Commit(at, event["step"]))
            half_a_round_s = (at - commits[-2].at) / 2
            is_enough = len(commits) > 2 and at + half_a_round_s >= commits[1].at + seconds
            if is_enough or event["step"] >= steps:
                break
    if len(commits) <= 2:
        rounds = _describe_rounds(commits) or ("none ended" if commits else "none began")
        raise Failed(f"two rounds did not end within {seconds + _GRACE_S:g} s: {rounds}")
    return commits


def _events_until(
    events: WatchedProcess, training: WatchedProcess, until: float
) -> Iterator[Event]:
    """The timed job's events. Raises `Failed` as soon as `train` or the node fails."""
    while time.time() < until:
        if not events.has_output(timeout_s=1.0):
            training.check()
        elif (event := json.loads(events.line())).get("network") == _TIMED:
            yield event


def _report_rates(
    context: Context, commits: Sequence[Commit], began: float, step_tokens: float
) -> None:
    first, last = commits[1], commits[-1]
    step_s = (last.at - first.at) / (last.step - first.step)
    whole_rate = last.step * step_tokens / (last.at - began)
    start_s, load = commits[0].at - began, os.getloadavg()[0]
    context.record(
        tokens_per_s=step_tokens / step_s,
        step_s=step_s,
        step_tokens=step_tokens,
        whole_job_tokens_per_s=whole_rate,
        start_s=start_s,
        commits=[{"seconds": at - began, "step": step} for at, step in commits[1:]],
        load_average=load,
    )
    context.say(
        f"{step_tokens / step_s:,.0f} tokens/s after the first round, {1e3 * step_s:.0f} ms a step;"
        f" {whole_rate:,.0f} with its start of {start_s:.1f} s; CPU load {load:.1f}\n"
        f"  steps/seconds of {len(commits) - 1} rounds: "
        f"{_describe_rounds(commits[: _ROUNDS_PRINTED + 1])}"
    )
    context.report.add_profile(f"{context.name}: steps/seconds", _describe_rounds(commits))


def _describe_rounds(commits: Sequence[Commit]) -> str:
    pairs = itertools.pairwise(commits)
    return " ".join(f"{end.step - start.step}/{end.at - start.at:.1f}" for start, end in pairs)


def _report_timeline(context: Context, timeline: Event) -> None:
    context.record(activities=timeline["activities"], waits=timeline["waits"])
    context.say(", ".join(f"{kind} {each} s" for kind, each in timeline["activities"].items()))
    context.report.add_profile(f"{context.name}: timeline", json.dumps(timeline, indent=1))
