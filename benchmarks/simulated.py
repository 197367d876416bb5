"""Scaling with the number of nodes, measured by `p2pnet sim` on the real cores."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.processes import Failed
from benchmarks.systems import ROOT

NODES = (100, 1000, 10_000)
_SEED = 7
_PLAY_S = 3600.0
# By scenario and number of nodes: the figures, or the reason why there are none.
SimulationResult = dict[str, dict[int, dict[str, float] | str]]


@dataclass(frozen=True)
class Simulation:
    """A scenario, and the figures of its report to show.

    Above `nodes_max` it takes many minutes.
    """

    scenario: str
    options: tuple[str, ...]
    figures: tuple[str, ...]
    nodes_max: int = 10_000


SIMULATIONS = (
    Simulation(
        "lookups",
        ("lookups=200", "silent=0", "accomplices=0", "inventors=0"),
        ("hops p50", "hops p99", "requests p50", "requests p99"),
    ),
    # Every member learns of every other, so the cost is quadratic in the nodes. Run only long
    # enough to measure idle traffic.
    Simulation("detection", ("dead=2", "limit_s=0.1"), ("idle bytes/s a node",), 1000),
)


def simulate(one: Simulation, nodes: int) -> dict[str, float]:
    """Runs a scenario and returns its figures. Raises `processes.Failed`."""
    command = [sys.executable, "-m", "p2pnet", "sim", "--json"]
    command += ["--scenario", one.scenario, "--nodes", str(nodes), "--seed", str(_SEED)]
    for option in one.options:
        command += ["--option", option]
    try:
        done = subprocess.run(
            command, cwd=ROOT, capture_output=True, text=True, timeout=_PLAY_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise Failed(f"{one.scenario} did not end within {_PLAY_S:.0f} s") from None
    try:
        figures: dict[str, float] = json.loads(done.stdout)["figures"]
    except (ValueError, KeyError):
        raise Failed(f"{one.scenario} gave no report: {done.stderr}") from None
    return {name: figures[name] for name in one.figures}


def simulate_all(sizes: Sequence[int], *, long: bool) -> SimulationResult:
    """Runs all of PLAYS; the slow sizes only if `long`."""
    return {
        one.scenario: {
            nodes: simulate(one, nodes) if long or nodes <= one.nodes_max else "with --long"
            for nodes in sizes
        }
        for one in SIMULATIONS
    }
