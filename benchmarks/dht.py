"""DHT benchmarks against other systems, with node start-up, simulator and placement figures."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from benchmarks import complete_nodes, placing, simulated, table
from benchmarks.figures import Row, verdict
from benchmarks.outcomes import Outcomes
from benchmarks.rounds import Round, Size, measure
from benchmarks.systems import HIVEMIND, P2PNET, System

IDLE_S = 25.0  # a node's first bandwidth probes are over by then
QUICK = Size(keys=48, survivors=4, later=1, phase_s=6.0, hung_s=15.0)
SMOKE = Size(peers=4, keys=4, hung=1, killed=1, survivors=1, later=1, phase_s=1.0, hung_s=1.0)


def run(
    console: Console,
    wanted: Sequence[System],
    size: Size,
    rounds: int,
    directory: Path,
    outcomes: Outcomes,
    *,
    long: bool,
) -> dict[str, Any]:
    """Runs and prints the benchmarks; returns their JSON."""
    nodes: dict[str, complete_nodes.NodeFootprint] = {}
    plays: simulated.SimulationResult = {}
    placed: list[placing.Placed] = []
    measured = _rounds(wanted, size, rounds, directory, outcomes)
    rows = table.figures(measured)
    table.show_swarms(console, rows, size.peers)
    if size is not QUICK:
        nodes = _complete_nodes(wanted, size, directory, outcomes)
        table.show_complete_nodes(console, nodes)
    if P2PNET in wanted:
        with outcomes.measuring("the simulator"):
            sizes = simulated.NODES[:1] if size in (QUICK, SMOKE) else simulated.NODES
            plays = simulated.simulate_all(sizes, long=long)
            table.show_simulated(console, plays)
        with outcomes.measuring("placement"):
            placed = placing.place_all(placing.SIZES[:1] if size is SMOKE else placing.SIZES)
            table.show_placed(console, placed)
    return {
        "table": [_row_as_json(row, by_system) for row, by_system in rows],
        "shipped": _plain(nodes),
        "simulated": plays,
        "placed": placing.as_rows(placed),
        "rounds": _plain(measured),
    }


def _rounds(
    wanted: Sequence[System], size: Size, count: int, temporary: Path, outcomes: Outcomes
) -> dict[str, list[Round]]:
    """Measurements by system. Systems alternate, so that background load affects all equally."""
    rounds: dict[str, list[Round]] = {system.name: [] for system in wanted}
    for number in range(1, count + 1):
        for system in wanted:
            has_failed = len(rounds[system.name]) < number - 1
            if number > system.rounds_max or has_failed:
                continue
            logs = temporary / f"{system.name} {number}"
            logs.mkdir()
            with outcomes.measuring(f"{system.name}, round {number}"):
                rounds[system.name].append(measure(system, size, logs))
    return rounds


def _complete_nodes(
    wanted: Sequence[System], size: Size, temporary: Path, outcomes: Outcomes
) -> dict[str, complete_nodes.NodeFootprint]:
    nodes: dict[str, complete_nodes.NodeFootprint] = {}
    for system, start in (
        (P2PNET, partial(complete_nodes.p2pnet_nodes, idle_s=0.0 if size is SMOKE else IDLE_S)),
        (HIVEMIND, complete_nodes.hivemind_nodes),
    ):
        if system not in wanted:
            continue
        directory = temporary / system.name[0]
        directory.mkdir()
        with outcomes.measuring(f"{system.name}, the shipped command"):
            nodes[system.name] = start(size.peers, directory)
    return nodes


def _row_as_json(row: Row, by_system: table.Figures) -> dict[str, Any]:
    out: dict[str, Any] = {"name": row.name.strip(), "unit": row.unit}
    out["figures"] = {name: _plain(figure) for name, figure in by_system.items() if figure}
    if row.goal:
        figures = (by_system.get(system.name) for system in (P2PNET, HIVEMIND))
        out["goal"] = verdict(row.goal, *(one.value if one else None for one in figures))
    return out


def _plain(value: Any) -> Any:
    """Converts dataclasses to JSON values."""
    if isinstance(value, dict):
        return {key: _plain(one) for key, one in value.items()}
    if isinstance(value, list):
        return [_plain(one) for one in value]
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return dataclasses.asdict(value)
    return value
