"""Compares p2pnet with plain torch on this machine's GPU, or on its CPU if it has none.

Nothing is downloaded: the networks are small, and the language model has random weights.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.figures import MIB
from benchmarks.processes import Processes
from benchmarks.runtime.data_parallel import SHARED
from benchmarks.runtime.nodes import OneCpu
from benchmarks.runtime.results import Goal, Line, Results, Run, summarize
from benchmarks.systems import ROOT
from p2pnet.base.units import CPU
from p2pnet.node.hardware import find_devices
from p2pnet.verification.comparison import TOLERANCE

_RUN_S = 500.0  # only reached if something hangs
_TEXTS, _IMAGES = 8, 64


class Mixed(OneCpu):
    """Two nodes, each with its own compute device."""

    def __init__(self, processes: Processes, directory: Path, devices: tuple[str, str]) -> None:
        self._devices = devices
        directory.mkdir()
        super().__init__(processes, directory, len(devices))
        command = (sys.executable, "-m", "benchmarks.peers.beside_torch", str(self.data_dir(0)))
        self.twin = processes.start([*command, devices[0]], ROOT)
        self.twin.line(120.0)

    def options(self, number: int) -> list[str]:
        options = super().options(number)
        options[options.index("--device") + 1] = self._devices[number]
        return options


def measure(directory: Path, run: Run) -> Results:
    """Runs each comparison once, since results are deterministic. Raises `processes.Failed`."""
    found = [name for name in find_devices() if name != CPU]
    device = found[0].split()[0] if found else CPU
    # torch is deterministic on one CPU thread, but not always on a GPU.
    near = 0.0 if device == CPU else TOLERANCE
    transformer: dict[str, Any] = {"kind": "text", "samples": _TEXTS, "settings": SHARED}
    with Processes(directory) as processes:
        same = Mixed(processes, directory / "same", (device, device))
        digits = _ask(same, "train", kind="digits", samples=_IMAGES, settings=SHARED)
        made = {
            "the demo's network, 2 replicas": digits,
            "a transformer, 2 replicas": _ask(same, "train", **transformer),
            "an imported model": _ask(same, "chat", directory=str(directory / "model")),
        }
        mixed = Mixed(processes, directory / "mixed", (device, CPU))
        made[unlike := f"the transformer, on {device} and on cpu"] = _ask(
            mixed, "train", **transformer
        )
        for first in (digits, made[unlike]):  # their memory includes loading torch
            del first["used_bytes"]
    lines = [line for what, result in made.items() for line in _lines(what, result, near)]
    where = f"computed on {found[0]}" if found else "no GPU is here: all of it ran on the CPU"
    return Results(lines, remarks=[where], samples=made)


def _ask(swarm: Mixed, do: str, **arguments: object) -> dict[str, Any]:
    """Runs a command. On a CPU, also measures the nodes' peak memory."""
    before = sum(node.resident_bytes() for node in swarm.nodes)
    made = swarm.twin.ask(do, _RUN_S, **arguments)
    if not made["used_bytes"]:
        made["used_bytes"] = sum(node.peak_bytes() for node in swarm.nodes) - before
    return made


def _lines(what: str, made: Mapping[str, Any], near: float) -> list[Line]:
    def line(name: str, unit: str, goal: Goal | None = None, **figures: float) -> Line:
        rival = "" if len(figures) == 1 else next(reversed(figures))
        return Line(
            name, unit, {who: summarize([value]) for who, value in figures.items()}, rival, goal
        )

    lines = [line(f"{what}: error against torch", "", Goal(value_max=near), p2pnet=made["away"])]
    if "same" in made:
        same = float(made["same"])
        lines.append(line("  the same answer in a chat", "", Goal(value_min=1.0), p2pnet=same))
    speeds = {"p2pnet": made["per_second"], "torch": made["torch_per_second"]}
    lines.append(line("  speed", "per second", **speeds))
    if "used_bytes" in made:
        memory = {"p2pnet": made["used_bytes"] / MIB, "counted": made["counted_bytes"] / MIB}
        lines.append(line("  memory", "MiB", Goal(ratio_max=1.0), **memory))
    return lines
