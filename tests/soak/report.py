"""Summarizes a soak run's recording as text and as a plot."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from soak.recording import Record
from soak.schedule import MORTAL, NODES
from soak.verdict import EVENTS, LOGS, MEASURES, MIB, Measure, growths, lives, of_kind

POINTS_MAX = 120  # per node and panel, which keeps an SVG small
PANELS = (
    *MEASURES,
    Measure("network logs, MiB", lambda sample: sample["disk"].get(LOGS, 0) / MIB),
    Measure("event files, MiB", lambda sample: sample["disk"].get(EVENTS, 0) / MIB),
    Measure("standard error, KiB", lambda sample: sample["output"] / 1024),
)


def summary(records: Sequence[Record]) -> Iterator[str]:
    """The figures of docs/design/reliability.md."""
    last, operations = records[-1], of_kind(records, "operation")
    cores = f", on {last['cpu_s'] / last['at_s']:.2f} cores" if "cpu_s" in last else ""
    yield f"seed {records[0]['seed']}: {last['at_s'] / 60:.0f} min{cores}"
    yield f"faults: {_listed(Counter(fault['fault'] for fault in of_kind(records, 'fault')))}"
    yield f"operations: {_listed(Counter(operation['name'] for operation in operations))}"
    yield f"  retried: {_listed(Counter(o['name'] for o in operations if o['retried']))}"
    steps = {commit["network"]: commit["step"] for commit in of_kind(records, "commit")}
    yield f"committed steps: {_listed(steps)}"
    grown = list(growths(records))
    for measure in MEASURES:
        if ours := [growth for growth in grown if growth.measure is measure]:
            most = max(ours, key=lambda growth: growth.amount)
            yield (
                f"{measure.name}: grew by at most {most.amount:.1f} in {most.over_s / 60:.0f} min "
                f"(node {most.node}; allowed: {most.allowed:.1f})"
            )


def _listed(counts: dict[str, int]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in sorted(counts.items())) or "none"


def plot(records: Sequence[Record], path: Path) -> None:
    """Draws a panel per series and a line per process; the suffix determines the format."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 8), layout="constrained")
    panels = figure.subplots(len(PANELS) // 2, 2, sharex=True)
    stride = -(-len(of_kind(records, "sample")) // (NODES * POINTS_MAX))
    lines = {}
    for axes, measure in zip(panels.flat, PANELS, strict=True):
        for life in lives(records):
            node = life[0]["node"]
            shown = [sample for sample in life[::stride] if measure.of(sample) is not None]
            minutes = [sample["at_s"] / 60 for sample in shown]
            style = {"linewidth": 0.7, "alpha": 0.5} if node in MORTAL else {"zorder": 3}
            [lines[node]] = axes.plot(minutes, [*map(measure.of, shown)], f"C{node}", **style)
        axes.set_title(measure.name, fontsize="medium", loc="left")
        axes.set_ylim(bottom=0)
    for axes in panels[-1]:
        axes.set_xlabel("minutes")
    names = {node: f"node {node}{' (restarts)' * (node in MORTAL)}" for node in sorted(lines)}
    handles = [lines[node] for node in names]
    figure.legend(handles, names.values(), loc="outside lower center", ncols=NODES, frameon=False)
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(path)
