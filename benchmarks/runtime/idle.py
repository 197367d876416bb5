"""What an idle community costs its members: traffic as the kernel counts it, and CPU time.

A trusted node and two volunteers start as in docs/community/community.md. For each of `--rounds`, a
small model is trained and released. Then they are left alone.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.community import workload
from benchmarks.processes import Failed, Process, Processes, Skipped
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize
from benchmarks.systems import LOOPBACK, ROOT

VOLUNTEER, TRUSTED = "volunteer", "trusted node"
SETTLE_S, WATCH_S = 240.0, 120.0
COMMAND_S = 900.0
_P2PNET = (sys.executable, "-m", "p2pnet")


def measure(directory: Path, run: Run) -> Results:
    """Measures once. Raises `processes.Failed` and `Skipped`."""
    if shutil.which("ss") is None:
        raise Skipped("it needs `ss`, of iproute2")
    model = workload.write_model(directory / "model")
    data = f"text:{workload.write_corpus(directory / 'corpus.txt', 128)}"
    ann, watch_s = directory / "ann", run.size(WATCH_S, 2.0)
    with Processes(directory) as processes:

        def join(home: Path, *flags: str) -> Process:
            command = [*_P2PNET, "join", *flags, "--json", "--until-eof", "--listen", LOOPBACK]
            node = processes.start([*command, "--no-port-mapping", "--data-dir", str(home)], ROOT)
            node.line()
            return node

        trusted = join(ann, "--no-lan", "--dedicated")
        link = _run(ann, "community", "create", "atlas")["link"]
        flags = run.size([link], [link, "--dedicated"])  # at low priority, other tests starve them
        volunteers = [join(directory / name, *flags) for name in ("bob", "cy")]
        for number in range(run.rounds):
            name = f"job{number}"
            _run(ann, "import", str(model), "--from-scratch", "--name", name)
            _run(ann, "train", name, "--data", data, "--max-length", str(workload.LENGTH))
            _run(ann, "propose", "--release", "latest", "--of", name, "--no-compare")
        time.sleep(run.size(SETTLE_S, 0.0))
        nodes = [trusted, *volunteers]
        before = [(_socket_bytes(node), node.cpu_s()) for node in nodes]
        time.sleep(watch_s)
        after = [(_socket_bytes(node), node.cpu_s()) for node in nodes]
    kb_per_s, percent = [], []
    for (old, old_s), (new, new_s) in zip(before, after, strict=True):
        kb_per_s.append(sum(new[ends] - old.get(ends, 0) for ends in new) / watch_s / 1000)
        percent.append(100 * (new_s - old_s) / watch_s)
    lines = [
        _line("traffic, both directions", "kB/s", kb_per_s, 2.0),
        _line("CPU time, of one core", "%", percent, 1.0),
    ]
    return Results(lines, [f"After {run.rounds} jobs and releases, over {watch_s:g} s."])


def _line(name: str, unit: str, values: Sequence[float], most: float) -> Line:
    figures = {VOLUNTEER: summarize(values[1:]), TRUSTED: summarize(values[:1])}
    return Line(name, unit, figures, rival="", goal=Goal(value_max=most), ours=VOLUNTEER)


def _run(home: Path, *arguments: str) -> Any:
    """Runs a command, and returns its last line of JSON."""
    command = [*_P2PNET, *arguments, "--json", "--data-dir", str(home)]
    try:
        done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=COMMAND_S)
    except subprocess.TimeoutExpired as error:
        raise Failed(str(error)) from None
    if done.returncode:
        raise Failed(f"p2pnet {' '.join(arguments)}: {done.stderr.strip()}")
    return json.loads(done.stdout.splitlines()[-1])


def _socket_bytes(node: Process) -> dict[tuple[str, ...], int]:
    """The bytes that each open TCP socket of a node has sent and received, by its two ends."""
    listed = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout
    owners = [f"pid={pid}," for pid in node.pids()]
    return {
        tuple(row.split()[3:5]): sum(map(int, re.findall(r"bytes_(?:sent|received):(\d+)", row)))
        for row in listed.splitlines()
        if any(owner in row for owner in owners)
    }
