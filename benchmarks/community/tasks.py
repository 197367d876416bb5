"""SmolLM2-135M learns published tasks, by the guide's commands and with the default flags.

Each row is one run in a new community, whose nodes have one core each unless it says otherwise.
Scores are the share of whole replies that are right, on the whole test file. CPU times include the
commands. `task_tables` says where the data comes from.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from benchmarks.community.machines import (
    EARLIER_COMMAND,
    JOB_S,
    P2PNET_COMMAND,
    Event,
    Machine,
    found_community,
)
from benchmarks.community.task_tables import BANKING, VIGGO, Row, Task, percent_right
from benchmarks.processes import Process, Processes, Skipped, cpu_s_with_commands
from benchmarks.runtime import models
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.systems import ROOT
from p2pnet.graph.adapters import NARROW_LR
from p2pnet.training.task_recipe import TASK_BATCH_SIZE, task_epochs, task_lr

PEFT, TRANSFORMERS, FEW_SHOT, EARLIER = "peft", "transformers", "five examples", "earlier"
FEW_ROWS, PROMPT_EXAMPLES, STEP_ROWS = 2000, 5, (1, 2, 8, 32)
_LONG_S = 4 * JOB_S
_ADAPTER, _LABEL_TOKENS, _FIELDS_TOKENS = "tuned", 24, 128
_WARM_UP_ROWS = 8
_TIMED_ROWS = 320  # of a job that shows the time of a step
_ROWS_PER_LABEL, _LABELLED_ROWS = 6, 400  # after so few, replies have the length of labels
_PROMPTED_ROWS = 200  # of the test file; with examples, a prompt is several times as long


class _Community:
    """A trusted node with the model, and its registered volunteers."""

    def __init__(
        self,
        processes: Processes,
        directory: Path,
        run: Run,
        nodes: int,
        cpus: int,
        version: Sequence[str],
    ) -> None:
        self.processes, self.directory, self._cpus = processes, directory, cpus
        self.model = models.checkpoint(run.size(models.SMOL, models.TINY), directory, run)
        join = partial(self._join, version)
        self.members = found_community(join, nodes, is_invited=True, is_registered=nodes > 1)
        self.command("import", self.model, "--name", "smol")

    def _join(self, version: Sequence[str], name: str, *link: str) -> Machine:
        given = self.processes, None, None, self.directory / name, *link
        return Machine(*given, memory="4GiB", cpus=self._cpus, version=version)

    def upgrade(self) -> None:
        """Restarts the trusted node with the version that is being measured."""
        self.members[0].node.last_line()
        self.members[0] = self._join(P2PNET_COMMAND, "trusted")
        self.members[0].wait_for("ready")

    def command(self, *words: object) -> tuple[Event, float]:
        """Runs it on the trusted node, and returns its last line and the CPU seconds of all."""
        before_s = self._cpu_s()
        found: Event = json.loads(self.members[0].start(*words).last_line(_LONG_S))
        used_s = self._cpu_s() - before_s
        print(f"{words[0]} took {used_s:.0f} s of CPU", file=sys.stderr, flush=True)
        return found, used_s

    def train(self, task: Task, rows: Sequence[Row], *flags: object, name: str = _ADAPTER) -> float:
        """Returns the CPU seconds."""
        data = task.write(self.directory / f"{name}.csv", rows)
        job = "smol", "--adapter", "r=8", "--name", name, "--data", data, *task.flags
        return self.command("train", *job, *flags)[1]

    def evaluate(self, task: Task, rows: Sequence[Row]) -> tuple[float, float]:
        """The percentage of right replies, and the CPU seconds."""
        data = task.write(self.directory / "test.csv", rows)
        found, used_s = self.command("evaluate", _ADAPTER, "--data", data)
        print(json.dumps(found["replies"] | {"wrong": None}), file=sys.stderr, flush=True)
        return float(100 * found["replies"]["share"]), used_s

    def infer(
        self, name: str, task: Task, rows: Sequence[Row], *flags: object
    ) -> tuple[list[str], float]:
        """The replies, and the CPU seconds."""
        given, output = task.write(self.directory / "new.csv", rows), self.directory / "output.csv"
        files = "--input", given, "--output", output, "--overwrite"
        _, used_s = self.command("infer", name, *files, *flags)
        return task.added_replies(output), used_s

    def peer(self, name: str, *arguments: object) -> Process:
        """Starts one of `benchmarks.peers`."""
        command = [sys.executable, "-m", f"benchmarks.peers.{name}", *map(str, arguments)]
        process = self.processes.start(command, ROOT)
        process.line(JOB_S)
        return process

    def _cpu_s(self) -> float:
        return cpu_s_with_commands(member.node for member in self.members)


@contextmanager
def _community(
    directory: Path, run: Run, nodes: int = 1, cpus: int = 1, version: Sequence[str] = ()
) -> Iterator[_Community]:
    with Processes(directory) as processes:
        yield _Community(processes, directory, run, nodes, cpus, version or P2PNET_COMMAND)


def _line(name: str, unit: str, goal: Goal | None = None, **figures: float) -> Line:
    """The second figure is the rival's."""
    summaries = {who: summarize([value]) for who, value in figures.items()}
    return Line(name, unit, summaries, rival=[*figures, ""][1], goal=goal)


def measure_few_rows(directory: Path, run: Run) -> Results:
    """2,000 random rows of Banking77. peft trains at the same time, with the same recipe.

    It gets all rows, while a community holds out 5 % of them for the comparison of releases.
    """
    rows, test = BANKING.rows("train", run)[:FEW_ROWS], BANKING.rows("test", run)
    steps = round(task_epochs(len(rows)) * len(rows) / TASK_BATCH_SIZE)
    with _community(directory, run) as community:
        rival = community.peer("peft_task", community.model)
        recipe = {"steps": steps, "batch": TASK_BATCH_SIZE, "lr": task_lr(NARROW_LR, len(rows))}
        rival.send(do="train", rows=rows, **recipe)
        train_s = community.train(BANKING, rows)
        trained = json.loads(rival.line(_LONG_S))  # until then, a full pipe would block this side
        rival.send(do="answer", questions=[text for text, _ in test], tokens=_LABEL_TOKENS)
        right, _ = community.evaluate(BANKING, test)
        labels, infer_s = community.infer(_ADAPTER, BANKING, test)
        answered = json.loads(rival.line(_LONG_S))
    theirs = percent_right(test, answered["replies"])
    speeds = {P2PNET: len(test) / infer_s, TRANSFORMERS: len(test) / answered["cpu_s"]}
    lines = [
        _line(
            "right replies", "%", Goal(value_min=max(82, theirs - 1.5)), p2pnet=right, peft=theirs
        ),
        _line("right labels of infer", "%", p2pnet=percent_right(test, labels)),
        _line("training", "CPU min", p2pnet=train_s / 60, peft=trained["cpu_s"] / 60),
        _line("labelling", "rows/CPU s", Goal(ratio_min=2), **speeds),
    ]
    return Results(lines)


def measure_labelling(directory: Path, run: Run) -> Results:
    """`infer` and `evaluate` on Banking77, against transformers with the same weights.

    If `BENCH_EARLIER` is an earlier release's command, that trains and answers first, and its node
    is then upgraded. Loading the model is left out.
    """
    by_label = defaultdict[str, list[Row]](list)
    for row in BANKING.rows("train", run):
        by_label[row[1]].append(row)
    rows = [row for own in by_label.values() for row in own[:_ROWS_PER_LABEL]]
    test = BANKING.rows("test", run)[:_LABELLED_ROWS]
    labels, inferred, evaluated = dict[str, list[str]](), dict[str, float](), dict[str, float]()
    with _community(directory, run, version=EARLIER_COMMAND) as community:

        def measure(who: str) -> None:
            community.infer(_ADAPTER, BANKING, rows[:_WARM_UP_ROWS])
            labels[who], used_s = community.infer(_ADAPTER, BANKING, test)
            inferred[who] = len(test) / used_s
            evaluated[who] = len(test) / community.evaluate(BANKING, test)[1]

        community.train(BANKING, rows, "--epochs", 1, "--batch-size", 8)
        if EARLIER_COMMAND:
            measure(EARLIER)
            community.upgrade()
        measure(P2PNET)
        community.command("export", _ADAPTER, "--merge", "--output", merged := directory / "merged")
        rival, questions = community.peer("peft_task", merged), [text for text, _ in test]
        theirs = rival.ask("answer", JOB_S, questions=questions, tokens=_LABEL_TOKENS)
    speeds = {P2PNET: inferred[P2PNET], TRANSFORMERS: len(test) / theirs["cpu_s"]}
    lines = [_line("infer", "rows/CPU s", Goal(ratio_min=2), **speeds)]
    if EARLIER_COMMAND:
        same = 100 * sum(map(str.__eq__, labels[P2PNET], labels[EARLIER])) / len(test)
        lines += [
            _line("its gain", "rows/CPU s", Goal(ratio_min=4), **dict(reversed(inferred.items()))),
            _line("the same labels", "%", Goal(value_min=100), p2pnet=same),
        ]
    return Results([*lines, _line("evaluate", "rows/CPU s", **dict(reversed(evaluated.items())))])


def measure_all_rows(directory: Path, run: Run) -> Results:
    """All of Banking77, with a registered volunteer. llama.cpp scores the exported file.

    Build it for this processor: conda-forge's build needs two seconds for each row.
    """
    rows, test = BANKING.rows("train", run), BANKING.rows("test", run)
    if not shutil.which("llama-server"):
        raise Skipped("llama.cpp's llama-server is not on the PATH")
    with _community(directory, run, nodes=2) as community:
        train_s = community.train(BANKING, rows)
        community.command("export", _ADAPTER, "--output", exported := directory / "tuned.gguf")
        server = community.peer("llama_cpp", "--chat", exported)
        server.send(questions=[text for text, _ in test], tokens=_LABEL_TOKENS)
        right, _ = community.evaluate(BANKING, test)
        replies = json.loads(server.line(_LONG_S))["replies"]
    lines = [
        _line("right replies", "%", Goal(value_min=92), p2pnet=right),
        _line("those of its GGUF file in llama.cpp", "%", p2pnet=percent_right(test, replies)),
        _line("training", "CPU min", Goal(value_max=150), p2pnet=train_s / 60),
    ]
    return Results(lines)


def measure_fields(directory: Path, run: Run) -> Results:
    """ViGGO, from a sentence to its attributes, on one node with two cores.

    The base model, with examples in its prompt, gets only a random part of the test file.
    """
    rows, test = VIGGO.rows("train", run), VIGGO.rows("test", run)
    examples, prompted = rows[:PROMPT_EXAMPLES], test[:_PROMPTED_ROWS]
    prompts = [(_with_examples(examples, text), reply) for text, reply in prompted]
    length = "--reply-length", run.size(_FIELDS_TOKENS, 4)
    with _community(directory, run, cpus=2) as community:
        train_s = community.train(VIGGO, rows)
        right, _ = community.evaluate(VIGGO, test)
        replies, _ = community.infer("smol", VIGGO, prompts, "--columns", VIGGO.input, *length)
    first_lines = [
        reply.removeprefix("Attributes:").strip().partition("\n")[0] for reply in replies
    ]
    scores = {P2PNET: right, FEW_SHOT: percent_right(prompted, first_lines)}
    lines = [
        _line("right replies", "%", Goal(value_min=80), **scores),
        _line("training", "CPU min", p2pnet=train_s / 60),
    ]
    return Results(lines)


def _with_examples(examples: Sequence[Row], text: str) -> str:
    shown = "".join(f"Sentence: {given}\nAttributes: {reply}\n\n" for given, reply in examples)
    return f"Give the attributes of the last sentence.\n\n{shown}Sentence: {text}\nAttributes:"


def measure_steps(directory: Path, run: Run) -> Results:
    """A step of Banking77's rows on one node, against peft with its defaults.

    If `BENCH_EARLIER` is an earlier release's command, a node of that release runs the same jobs.
    """
    rows, lines = BANKING.rows("train", run), []
    versions = {P2PNET: P2PNET_COMMAND} | ({EARLIER: EARLIER_COMMAND} if EARLIER_COMMAND else {})
    with ExitStack() as running:
        communities = {}
        for who, version in versions.items():
            (directory / who).mkdir()
            communities[who] = running.enter_context(
                _community(directory / who, run, version=version)
            )
            communities[who].train(BANKING, rows[:8], "--epochs", 1, name="warm-up")
        rival = communities[P2PNET].peer("peft_task", communities[P2PNET].model)
        for batch in run.size(STEP_ROWS, STEP_ROWS[2:3]):
            steps = run.size(min(40, _TIMED_ROWS // batch), 1)
            own, name = rows[: min(steps * batch, 160)], f"batches of {batch}"
            rates = {who: _step_rate(each, own, batch, steps) for who, each in communities.items()}
            recipe = {"batch": batch, "lr": NARROW_LR, "is_plain": True}
            theirs = rival.ask("train", JOB_S, rows=own, steps=(few := -(-steps // 4)), **recipe)
            against_peft = {P2PNET: rates[P2PNET], PEFT: few / theirs["cpu_s"]}
            goal = Goal(ratio_min=2.8) if batch == 8 else None
            lines.append(_line(name, "steps/CPU s", goal, **against_peft))
            if EARLIER_COMMAND:
                lines.append(_line(f"{name}: its gain", "steps/CPU s", **rates))
    return Results(lines)


def _step_rate(community: _Community, rows: Sequence[Row], batch: int, steps: int) -> float:
    """Steps per CPU second. The difference of two jobs leaves out loading, but not rounds' ends."""
    flags, epochs = ("--batch-size", batch, "--epochs"), steps * batch // len(rows)
    short_s = community.train(BANKING, rows[:batch], *flags, 1, name=f"short-{batch}")
    long_s = community.train(BANKING, rows, *flags, epochs, name=f"long-{batch}")
    return max(1, steps - 1) / (long_s - short_s)
