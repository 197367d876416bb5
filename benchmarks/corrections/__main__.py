"""Releases a model week by week, as in docs/community/corrections.md, and judges each release.

One real node is the community's governor, trusted node and only trainer. The third week corrects an
earlier correction. A last job repeats the first week's corrections without rehearsal.

A week's CPU time is that of the node and the commands, for training, comparing and releasing. To
measure another version, run a copy of `benchmarks` with the Python in which that is installed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.corrections import questions
from benchmarks.corrections.faq import faq_rows
from benchmarks.corrections.questions import CORRECTED_AGAIN, FACTS, ORDINARY, Fact, Question
from benchmarks.processes import Process, Processes
from p2pnet import AsyncClient

COMMAND_S = 7200.0
CORRECTED_IN_WEEK = 3
_P2PNET = (sys.executable, "-m", "p2pnet")


class Community:
    """A node's community, and what its base model knows."""

    def __init__(self, folder: Path, node: Process, arc: Path | None) -> None:
        self._folder, self._node, self._arc = folder, node, arc
        self._known: Sequence[Question] = ORDINARY
        self._known_in_arc: set[int] = set()

    def run(self, *words: object) -> Any:
        """Runs a command. Returns the last line of its JSON."""
        command = [*_P2PNET, *map(str, words), "--json", "--data-dir", str(self._folder / "node")]
        began = time.perf_counter()
        output = subprocess.check_output(command, text=True, timeout=COMMAND_S)
        _say(f"{time.perf_counter() - began:.0f} s: p2pnet {' '.join(map(str, words))}")
        return json.loads(output.splitlines()[-1])

    def found(self, model: str) -> None:
        """Imports the base model, and judges it."""
        self.run("community", "create", "atlas")
        self.run("import", model, "--name", "base", "--context", 2048)
        replies = asyncio.run(self._replies("base", ORDINARY))
        self._known = [question for question in ORDINARY if question.accepts(replies[question])]
        _say(f"base: {len(self._known)} of {len(ORDINARY)} ordinary questions")

    def add(self, name: str, pairs: Sequence[tuple[str, str]]) -> None:
        """Adds questions and answers to the training mix."""
        file = self._folder / f"{name}.jsonl"
        rows = ({"question": question, "answer": answer} for question, answer in pairs)
        file.write_text("".join(json.dumps(row) + "\n" for row in rows))
        self.run("data", "register", file, "--name", name)
        self.run("propose", "--add-data", name)

    def release(self, name: str, *flags: object) -> None:
        """Trains and releases an adapter, and prints what that has cost."""
        began_s = self._cpu_s()
        steps = self.run("train", "base", "--adapter", "r=8", "--name", name, *flags)["steps"]
        trained_s = self._cpu_s() - began_s
        proposal = "propose", "--release", "latest", "--of", name
        compared = self.run(*proposal, "--compare-only")["comparison"]
        self.run(*proposal, "--no-compare")  # a worse model is measured too
        _say(
            f"{name}: {self._cpu_s() - began_s:.0f} CPU s, of which {trained_s:.0f} for {steps} "
            f"steps; warnings: {compared['replies']['worse'] or 'none'}"
        )

    def _cpu_s(self) -> float:
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return self._node.cpu_s() + commands.ru_utime + commands.ru_stime

    def judge(self, name: str, facts: Sequence[Fact]) -> None:
        """Prints the current release's wrong replies and its counts."""
        groups = {
            "learned": [Question(fact.question, fact.keys) for fact in facts],
            "in other words": [Question(fact.reworded, fact.keys) for fact in facts],
            "kept": self._known,
        }
        counts = []
        for group, asked in groups.items():
            replies = asyncio.run(self._replies("atlas", asked))
            wrong = [question for question in asked if not question.accepts(replies[question])]
            for question in wrong:
                _say(f"    not {group}: {question.text} {replies[question]!r}")
            counts.append(f"{group} {len(asked) - len(wrong)} of {len(asked)}")
        _say(f"{name}: {', '.join(counts)}")

    async def judge_by_arc(self, name: str) -> None:
        """Prints a model's score, and how many right answers of the first one it has kept."""
        if self._arc is None:
            return
        async with AsyncClient(data_dir=self._folder / "node") as client:
            right = await questions.right_in_arc(await client.network(name), self._arc)
        self._known_in_arc = self._known_in_arc or right
        kept = f"kept {len(right & self._known_in_arc)} of {len(self._known_in_arc)}"
        _say(f"{name}: ARC-Easy {len(right)} of {questions.ARC_QUESTIONS}, {kept}")

    async def _replies(self, name: str, asked: Sequence[Question]) -> dict[Question, str]:
        async with AsyncClient(data_dir=self._folder / "node") as client:
            return await questions.replies_to(await client.network(name), asked)


def _say(line: str) -> None:
    print(line, flush=True)


def measure(community: Community, options: argparse.Namespace) -> None:
    community.found(options.model)
    if options.faq:
        community.add("faq", faq_rows(options.faq))
    taught: dict[str, Fact] = {}
    for week in range(1, options.weeks + 1):
        facts = FACTS[len(taught) : options.first + (week - 1) * options.corrections]
        facts += [CORRECTED_AGAIN] * (week == CORRECTED_IN_WEEK)
        taught |= {fact.question: fact for fact in facts}
        community.add(f"corrections{week}", [fact[:2] for fact in facts])
        community.release(f"week{week}", "--seed", options.seed)
        if options.judge_all or week in (1, options.weeks):
            community.judge(f"week{week}", list(taught.values()))
    for name in ("base", "atlas"):
        asyncio.run(community.judge_by_arc(name))
    if options.harmful:
        flags = "--data", "corrections1", "--epochs", 40, "--rehearsal", 0
        community.release("harmful", *flags)
        community.judge("harmful", FACTS[: options.first])
        asyncio.run(community.judge_by_arc("atlas"))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.corrections", description=__doc__)
    add = parser.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    add("--weeks", type=int, default=5)
    add("--corrections", type=int, default=20, help="in each week")
    add("--first", type=int, metavar="CORRECTIONS", help="in the first week, if it has more")
    add("--judge-all", action=argparse.BooleanOptionalAction, default=True, help="or two weeks")
    add("--faq", type=int, default=0, metavar="ROWS", help="older data, of which five are wrong")
    add("--seed", type=int, default=0)
    add("--harmful", action=argparse.BooleanOptionalAction, default=True, help="the last job")
    add("--arc", type=Path, metavar="FILE", help="ARC-Easy as JSON lines of query, choices, gold")
    options = parser.parse_args()
    options.first = options.first or options.corrections
    if not 0 < options.first + (options.weeks - 1) * options.corrections <= len(FACTS):
        parser.error(f"there are {len(FACTS)} corrections")
    # In /tmp, because the data directory contains Unix sockets, whose paths must be short.
    with (
        tempfile.TemporaryDirectory(prefix="bench-", dir="/tmp") as temporary,
        Processes(folder := Path(temporary)) as processes,
    ):
        alone = "--listen", "/ip4/127.0.0.1/tcp/0", "--no-lan", "--no-port-mapping"
        join = "join", "--dedicated", "--memory", "10GiB", "--until-eof", "--json", *alone
        node = processes.start([*_P2PNET, *join, "--data-dir", str(folder / "node")], folder)
        node.line()
        measure(Community(folder, node, options.arc), options)


if __name__ == "__main__":
    main()
