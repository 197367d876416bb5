"""Plots held-out loss against time, with matplotlib (the extra `p2pnet[plot]`)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

Curves = Mapping[str, Sequence[Sequence[float]]]  # the time and final loss of jobs, by label
SEED = ", seed "  # labels that differ only after this have one colour


def plot(panels: Mapping[str, Curves], path: Path) -> None:
    """Draws a panel for each label of a time axis. The file's suffix selects the format."""
    from matplotlib import rc_context
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(5.6 * len(panels), 3.6), layout="constrained")
    for number, (time_axis, curves) in enumerate(panels.items(), start=1):
        axes = figure.add_subplot(1, len(panels), number)
        colours, legend = dict[str, str](), {}
        for label, points in curves.items():
            name = label.partition(SEED)[0]
            colour = colours.setdefault(name, f"C{len(colours)}")
            (legend[name],) = axes.plot(*zip(*points, strict=True), marker="o", color=colour)
        axes.set_xlabel(time_axis)
        axes.set_ylabel("held-out loss at the end of a job")
        axes.set_xlim(left=0.0)
        axes.grid(alpha=0.3)
        axes.legend(legend.values(), legend.keys())
    with rc_context({"svg.fonttype": "none"}):  # text as text keeps the file small
        FigureCanvasAgg(figure).print_figure(path)
