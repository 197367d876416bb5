"""Plots step time against link delay, with matplotlib (the extra `p2pnet[plot]`)."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any


def plot(row: Mapping[str, Any], path: Path) -> None:
    """Draws one curve per learning rule. The file's suffix selects the format.

    Args:
        row: the JSON of `runtime.delays`. Nothing is drawn if that row failed.
    """
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    if "samples" not in row:
        return
    samples = dict(row["samples"])
    delays_ms = samples.pop("delay")
    figure = Figure(figsize=(5.6, 3.6), layout="constrained")
    axes = figure.add_subplot()
    for rule, took_ms in samples.items():
        axes.plot(delays_ms, took_ms, marker="o", label=rule)
    axes.set_xlabel("delay added to each hop, ms")
    axes.set_ylabel("step time, ms")
    axes.set_ylim(bottom=0.0)
    axes.grid(alpha=0.3)
    axes.legend()
    FigureCanvasAgg(figure).print_figure(path)
