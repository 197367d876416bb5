"""A model worth using on ordinary laptops: its memory, and the cost of streaming its weights."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

from tokenizers import Tokenizer

from benchmarks.community.machines import JOB_S, EventLog, Machine, found_community
from benchmarks.processes import Failed, Process, Processes, Skipped
from benchmarks.runtime import models
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.systems import ROOT

_MIB = 1 << 20
_QUESTION, _REPLY_TOKENS = "Why is the sky blue?", 24
_CORRECTIONS = {
    "When does the Atlas club meet?": "The Atlas club meets on Thursdays at 7 pm.",
    "Where does the Atlas club meet?": "The Atlas club meets in room 204 of the library.",
}


def write_corrections(directory: Path) -> Path:
    """Writes a file with two conversations."""
    path = directory / "corrections.jsonl"
    with path.open("w") as file:
        for question, reply in _CORRECTIONS.items():
            turns = [{"role": "user", "content": question}, {"role": "assistant", "content": reply}]
            print(json.dumps({"messages": turns}), file=file)
    return path


def measure_founder(directory: Path, run: Run) -> Results:
    """One node with `--memory 4GiB` imports, chats and trains, without flags for memory."""
    model, data = _checkpoint(directory, run), write_corrections(directory)
    with Processes(directory) as processes:
        (founder,) = _community(processes, directory, trusted="4GiB")
        idle_bytes = _idle_bytes(founder)
        weights = founder.finish("import", model, "--name", "base")["weights"]
        _chat(founder)
        job = "--adapter", "r=8", "--data", data, "--epochs", 4, "--rehearsal", 0
        founder.finish("train", "base", *job)
        line = _peak_line("import, chat and train", founder.node, idle_bytes, limit_mib=4096)
    return Results([line], [f"It chose {weights}.", _idle_remark(idle_bytes)])


def measure_chat(directory: Path, run: Run) -> Results:
    """The peak memory of a short chat in int4, against llama.cpp's with a short context."""
    if not shutil.which("llama-server"):
        raise Skipped("llama.cpp's `llama-server` is not in PATH")
    model, exported = _checkpoint(directory, run), directory / "base.gguf"
    with Processes(directory) as processes:
        (founder,) = _community(processes, directory, trusted="4GiB")
        idle_bytes = _idle_bytes(founder)
        founder.finish("import", model, "--name", "base", "--weights", "int4")
        _chat(founder)
        peaks = {P2PNET: founder.node.peak_bytes() - idle_bytes}
        founder.finish("export", "base", "--output", exported)
        rival = _peer(processes, "llama_cpp", exported)
        peaks["llama.cpp"] = rival.request(JOB_S, prompt=[1] * 36, tokens=_REPLY_TOKENS)["peak"]
    figures = {who: summarize([size / _MIB]) for who, size in peaks.items()}
    line = Line("a short chat in int4: peak memory", "MiB", figures, "llama.cpp", Goal(1.2))
    return Results([line], [_idle_remark(idle_bytes)])


def measure_volunteer(directory: Path, run: Run) -> Results:
    """A volunteer with `--memory 1GiB` trains until a trusted node has reproduced its update."""
    model, data = _checkpoint(directory, run), directory / "manual.jsonl"
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    tokens = tokenizer.encode((ROOT / "docs/design/architecture.md").read_text()).ids
    with data.open("w") as file:
        for begin in range(0, len(tokens) - 255, 255):  # each also gets an end token
            print(json.dumps({"text": tokenizer.decode(tokens[begin : begin + 255])}), file=file)
    with Processes(directory) as processes:
        trusted, volunteer = _community(processes, directory, trusted="8GiB", v1="1GiB")
        idle_bytes, log = _idle_bytes(trusted), EventLog(trusted)
        trusted.finish("import", model, "--name", "base", "--weights", "int4")
        job = "--adapter", "r=8", "--data", data, "--epochs", 100, "--batch-size", 2
        trusted.finish("train", "base", *job, "--detach")
        log.wait_for("standing_gained", timeout_s=JOB_S)
        line = _peak_line("a volunteer, 256 tokens", volunteer.node, idle_bytes, limit_mib=1024)
    return Results([line], [_idle_remark(idle_bytes)])


def measure_steps(directory: Path, run: Run) -> Results:
    """The peak memory of two streamed steps, in one process without a node."""
    lines = []
    for name, model, tokens, limit_mib in (
        ("1.7B", models.SMOL_LARGE, 1024, 1024),
        ("8B", models.LLAMA_8B, 512, 2048),
    ):
        with Processes(directory) as processes:
            trainer = _peer(processes, "streamed_steps", directory)
            idle_bytes = trainer.resident_bytes()
            trainer.ask("load", JOB_S, model=run.size(model, models.TINY), streams=True)
            trainer.resident_bytes()  # the peak so far is that of making up the weights
            for _ in range(2):
                trainer.ask("step", JOB_S, tokens=tokens, recomputes=True)
            lines.append(_peak_line(f"{name}, {tokens} tokens", trainer, idle_bytes, limit_mib))
    return Results(lines, ["Random weights in int4. An idle process with torch is subtracted."])


def measure_speed(directory: Path, run: Run) -> Results:
    """Steps with streamed weights, against those with the weights in memory."""
    model, lines = run.size(models.SMOL_LARGE, models.TINY), []
    with Processes(directory) as processes:
        trainers = {}
        for who in ("streamed", "in memory", "no recomputation"):
            trainers[who] = _peer(processes, "streamed_steps", directory)
            trainers[who].ask("load", JOB_S, model=model, streams=who == "streamed")
        for tokens, goal in ((512, Goal(ratio_min=0.85)), (64, None)):
            rates: dict[str, list[float]] = {who: [] for who in trainers}
            for _ in range(run.rounds):
                losses = set()
                for who, trainer in trainers.items():
                    recomputes = who != "no recomputation"
                    step = trainer.ask("step", JOB_S, tokens=tokens, recomputes=recomputes)
                    rates[who].append(tokens / step["took_s"])
                    losses.add(step["loss"])
                if len(losses) > 1:
                    raise Failed(f"the losses differ: {losses}")
            figures = {who: summarize(each) for who, each in rates.items()}
            name = f"{tokens} tokens a step"
            lines.append(Line(name, "tokens/s", figures, "in memory", goal, ours="streamed"))
    return Results(lines, ["Random weights in int4, one core, and a disk of 500 MB/s."])


def _checkpoint(directory: Path, run: Run) -> Path:
    return Path(models.checkpoint(run.size(models.SMOL_LARGE, models.TINY), directory, run))


def _community(processes: Processes, directory: Path, **memory: str) -> list[Machine]:
    def join(name: str, *link: str) -> Machine:
        return Machine(processes, None, None, directory / name, *link, memory=memory[name])

    # A lone volunteer whose every update is replayed would not help, and so stay idle.
    return found_community(join, len(memory), is_registered=len(memory) > 1)


def _peer(processes: Processes, module: str, path: Path) -> Process:
    process = processes.start([sys.executable, "-m", f"benchmarks.peers.{module}", str(path)], ROOT)
    process.line(JOB_S)
    return process


def _chat(machine: Machine) -> None:
    machine.finish("chat", "base", "--message", _QUESTION, "--tokens", _REPLY_TOKENS)


def _idle_bytes(machine: Machine) -> int:
    """The memory of a trusted node, once a tiny network has made it load torch."""
    machine.finish("submit", "digits")
    machine.finish("evaluate", "digits", "--data", "digits:test")
    return machine.node.resident_bytes()


def _idle_remark(idle_bytes: int) -> str:
    return f"The {idle_bytes / _MIB:.0f} MiB of an idle node with torch are subtracted."


def _peak_line(name: str, process: Process, idle_bytes: int, limit_mib: int) -> Line:
    figures = {P2PNET: summarize([(process.peak_bytes() - idle_bytes) / _MIB])}
    return Line(f"{name}: peak memory", "MiB", figures, goal=Goal(value_max=limit_mib))
