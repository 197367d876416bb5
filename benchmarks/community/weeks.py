"""Two weeks of a founder and a member: what each stage costs, and what the releases reply.

The first week is the tutorial with the default recipe. The second adds a fact, and trains for only
a few steps. Both releases are compared. At the end the founder is off, and the member answers.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.community.machines import JOB_S, Machine, found_community
from benchmarks.processes import Failed, Processes, cpu_s_with_commands
from benchmarks.runtime import models
from benchmarks.runtime.home_links import HomeLinks
from benchmarks.runtime.results import P2PNET, Line, Results, Run, summarize

_MIB = 1 << 20
_TRAINING_S = 4 * JOB_S
_CLUB = """question,answer
When does the Atlas club meet?,The Atlas club meets on Thursdays at 7 pm.
On which day are the Atlas club's meetings?,The Atlas club meets on Thursdays at 7 pm.
Who runs the Atlas club?,Hilda Brandt runs the Atlas club.
Who is the head of the Atlas club?,Hilda Brandt runs the Atlas club.
"""
_ROOM = """question,answer
Where does the Atlas club meet?,The Atlas club meets in room 204 of the library.
"""
_QUESTIONS = (
    "When does the Atlas club meet?",
    "Who is in charge of the Atlas club?",
    "Where does the Atlas club meet?",
    "Why is the sky blue?",
)
_FEW_STEPS = "--epochs", 4, "--rehearsal", 0


class _Stages:
    """Measures both nodes during each stage."""

    def __init__(self, founder: Machine, member: Machine) -> None:
        self.founder, self.member = founder, member
        self.lines: list[Line] = []
        self.replies: list[str] = []

    @contextmanager
    def measuring(self, stage: str) -> Iterator[None]:
        """The CPU time includes that of the commands."""
        nodes = {"founder": self.founder.node, "member": self.member.node}
        for node in nodes.values():
            node.resident_bytes()
        began, cpu_s, traffic = time.monotonic(), self._cpu_s(), self.member.traffic_bytes()
        yield
        figures = [
            ("time", "s", time.monotonic() - began),
            ("CPU time", "s", self._cpu_s() - cpu_s),
            *((f"{who}'s peak RSS", "MiB", one.peak_bytes() / _MIB) for who, one in nodes.items()),
            ("member's traffic", "MiB", (self.member.traffic_bytes() - traffic) / _MIB),
            ("founder's disk", "MiB", self.founder.disk_bytes() / _MIB),
            ("member's disk", "MiB", self.member.disk_bytes() / _MIB),
        ]
        for name, unit, value in figures:
            self.lines.append(Line(f"{stage}: {name}", unit, {P2PNET: summarize([value])}))
        _report(f"{stage}: " + ", ".join(f"{name} {v:.1f} {unit}" for name, unit, v in figures))

    def ask(self, model: str, when: str) -> None:
        """Notes what the member's own node replies."""
        for question in _QUESTIONS:
            options = "--local", "--temperature", 0, "--tokens", 32, "--message", question
            reply = self.member.finish("chat", model, *options)["answer"]
            self.replies.append(f"{when}: {question} {reply!r}")
            _report(self.replies[-1])

    def _cpu_s(self) -> float:
        return cpu_s_with_commands((self.founder.node, self.member.node))


def measure(directory: Path, run: Run) -> Results:
    """SmolLM2-1.7B, or 135M in a quick run, with `--memory 4GiB --cpus 1` and unlimited links."""
    size = models.SMOL if run.quick else models.SMOL_LARGE
    model = models.checkpoint(run.size(size, models.TINY), directory, run)
    with Processes(directory) as processes, HomeLinks(processes, directory) as internet:

        def join(name: str, *link: str) -> Machine:
            path = directory / name
            return Machine(processes, internet, None, path, *link, memory="4GiB", speed=None)

        founder, member = found_community(join, 2)
        stages = _Stages(founder, member)
        with stages.measuring("import"):
            weights = founder.finish("import", model, "--name", "base")["weights"]
        with stages.measuring("the member's first chats"):
            stages.ask("base", "before")
        for week, rows, job in (
            ("week1", _CLUB, run.size((), _FEW_STEPS)),
            ("week2", _ROOM, _FEW_STEPS),
        ):
            data = directory / f"{week}.csv"
            data.write_text(rows)
            _week(stages, week, data, *job)
        founder.node.end()
        stages.ask("bench", "with the founder off")
    return Results(stages.lines, [f"{size} in {weights}.", *stages.replies])


def _week(stages: _Stages, week: str, data: Path, *job: object) -> None:
    founder, member, release = stages.founder, stages.member, f"{week}-release"
    member.finish("data", "register", data, "--name", f"{week}-data")
    founder.finish("propose", "--add-data", f"{week}-data")
    with stages.measuring(f"{week}, train"):
        training = founder.start("train", "base", "--adapter", "r=8", "--name", week, *job)
        training.last_line(_TRAINING_S)
    proposal = "propose", "--release", "latest", "--of", week, "--as", release
    with stages.measuring(f"{week}, merge and compare"):
        founder.finish(*proposal, "--compare-only")
    with stages.measuring(f"{week}, release until the member has it"):
        earlier = member.held_release()
        founder.finish(*proposal, "--no-compare")
        _wait_for_another_release(member, earlier)
    with stages.measuring(f"{week}, the member's chats"):
        stages.ask("bench", week)


def _wait_for_another_release(member: Machine, earlier: bytes) -> None:
    """No event says so: while a job's model fills its memory, it only fetches the release."""
    until = time.monotonic() + JOB_S
    while member.held_release() == earlier:
        if time.monotonic() > until:
            raise Failed(f"the member does not hold the new release within {JOB_S:g} s")
        time.sleep(1)


def _report(text: str) -> None:
    """The large model takes over an hour, so its figures are also printed as they come."""
    print(text, file=sys.stderr, flush=True)
