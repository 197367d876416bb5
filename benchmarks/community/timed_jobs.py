"""Times one job on real nodes, which have equal shares of a core and home links.

The time runs from typing `train` to the last commit. Before that, another job has brought the base
model to all volunteers.
"""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.community.cpu_shares import CpuShares
from benchmarks.community.machines import (
    JOB_S,
    Event,
    EventLog,
    Machine,
    found_community,
    read_until,
)
from benchmarks.processes import Processes
from benchmarks.runtime.home_links import HomeLinks, Speed
from benchmarks.runtime.rounds_at_home import FAST
from p2pnet.inspection.job_timeline import timeline_lines

EARLIER, TIMED = "earlier", "timed"  # the networks of the two jobs
VERIFIED, REGISTERED = "verified", "registered"
_LOAD = 0.95  # of the cores, for all nodes
_MANY_SHORT_STEPS = "--epochs", 1000, "--batch-size", 1  # so that every machine soon has trained

Words = tuple[object, ...]


@dataclass(frozen=True)
class TimedJob:
    """A finished job. Its community still runs, and the trusted node's CPU has no limit now.

    Attributes:
        cpu_s: of all nodes together.
        training_cpu_s: the part of it that the timeline counts as training.
        printed: the lines of `train`.
        remarks: where the time went.
    """

    trusted: Machine
    steps: int
    seconds: float
    cpu_s: float
    training_cpu_s: float
    printed: list[Event]
    remarks: list[str]


def share_of(nodes: int) -> float:
    """The cores that each of so many nodes gets."""
    return min(1.0, _LOAD * len(os.sched_getaffinity(0)) / nodes)


@contextmanager
def timed_job(
    directory: Path, nodes: int, kind: str, setup: Sequence[Words], earlier: Words, timed: Words
) -> Iterator[TimedJob]:
    """Founds a community in a new directory, and runs the job.

    Args:
        kind: `VERIFIED` or `REGISTERED`.
        setup: the commands that import the model, and add any data.
        earlier, timed: the arguments of `train` for the networks `EARLIER` and `TIMED`.

    Raises:
        processes.Failed, processes.Skipped
    """
    directory.mkdir()
    with (
        CpuShares() as shares,
        Processes(directory) as processes,
        HomeLinks(processes, directory) as internet,
    ):

        def join(name: str, *link: str) -> Machine:
            return Machine(processes, internet, shares, directory / name, *link, memory="3GiB")

        members = found_community(join, nodes, is_registered=kind == REGISTERED)
        trusted = members[0]
        log = EventLog(trusted)
        for member in members:
            member.change_link(FAST)
        for words in setup:
            trusted.finish(*words)
        trusted.run("train", *earlier, *_MANY_SHORT_STEPS, "--allow-strangers", "--detach")
        log.wait_for("standing_gained", nodes - 1, JOB_S)
        trusted.run("stop", EARLIER)
        yield _time(members, log, timed)


def _time(members: Sequence[Machine], log: EventLog, words: Words) -> TimedJob:
    trusted, share = members[0], share_of(len(members))
    for member in members:
        member.change_link(Speed())
        member.limit(share)
    began, before = time.time(), [each.node.cpu_s() for each in members]
    log.keep_only(TIMED)
    training = trusted.start("train", *words, "--allow-strangers")
    log.wait_for("round_begun", 1, JOB_S)
    steps = trusted.run("status", TIMED)["job"]["steps"]
    log.wait_for_step("committed", steps)
    seconds = log.steps("committed")[-1][0] - began
    used = [each.node.cpu_s() - then for each, then in zip(members, before, strict=True)]
    trusted.limit(None)  # one machine's validation is not timed either
    printed = read_until(training, lambda line: line.get("event") == "done", JOB_S)
    timeline = trusted.run("status", TIMED)["timeline"]

    busy = [cpu_s / share / seconds for cpu_s in used]
    remarks = [
        _describe_rounds(log.events, began),
        f"each node had {share:.2f} cores: the trusted one was busy for {busy[0]:.0%} of the time, "
        f"and volunteers for {statistics.mean(busy[1:] or [0]):.0%}",
        *timeline_lines(timeline),
    ]
    training_cpu_s = share * timeline["activities"]["training"]
    return TimedJob(trusted, steps, seconds, sum(used), training_cpu_s, printed, remarks)


def _describe_rounds(events: Sequence[Event], began: float) -> str:
    begun = [each["wall_ms"] / 1e3 - began for each in events if each["event"] == "round_begun"]
    counted = [len(each["counted"]) for each in events if each["event"] == "round_over"]
    left_out = sum(each["event"] == "left_out" for each in events)
    return (
        f"{len(counted)} rounds with {statistics.mean(counted):.1f} updates each, and {left_out} "
        f"left out; the first began after {begun[0]:.0f} s, and the last after {begun[-1]:.0f} s"
    )
