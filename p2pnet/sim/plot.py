"""Draws a report with matplotlib (the extra `p2pnet[plot]`), which is imported only here."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from p2pnet.base.installation import install_command
from p2pnet.errors import UsageError, file_errors
from p2pnet.sim.scenario import Report

_COLUMNS_MAX = 3


def check_can_plot(path: Path) -> None:
    """Raises UsageError if matplotlib is missing or the format is unknown."""
    formats = sorted(_canvas().get_supported_filetypes())
    if path.suffix[1:].lower() not in formats:
        known = ", ".join(formats)
        raise UsageError(f"cannot plot to {path.name!r}: use one of the suffixes {known}")


def plot(report: Report, path: Path) -> None:
    """Draws all series into a file; its suffix determines the format.

    "y over x" is drawn as a curve over the series "x", others as cumulative distributions.

    Raises:
        UsageError: there is nothing to draw, or the file cannot be written.
    """
    drawn = {name: values for name, values in report.series.items() if _is_drawn(report, name)}
    if not drawn:
        raise UsageError(f"scenario {report.name} has nothing to draw")
    columns = min(len(drawn), _COLUMNS_MAX)
    rows = -(-len(drawn) // columns)
    figure = _canvas().figure
    figure.set_size_inches(4.6 * columns, 3.4 * rows)
    figure.set_layout_engine("constrained")
    for number, (name, values) in enumerate(drawn.items(), start=1):
        _draw(figure.add_subplot(rows, columns, number), report, name, values)
    figure.suptitle(f"{report.name}, {report.nodes} nodes, seed {report.seed}")
    with file_errors(f"cannot write {path}", as_=UsageError):
        figure.savefig(path)


def _canvas() -> Any:
    """Returns a headless canvas. Raises UsageError without matplotlib."""
    try:
        from matplotlib.backends.backend_agg import FigureCanvasAgg
        from matplotlib.figure import Figure
    except ImportError:
        raise UsageError(
            f"--plot needs the package matplotlib: run `{install_command('matplotlib')}`"
        ) from None
    return FigureCanvasAgg(Figure())


def _is_drawn(report: Report, name: str) -> bool:
    # A series that is only the x axis of another is not drawn separately.
    as_x = any(other.endswith(f" over {name}") for other in report.series)
    return bool(report.series[name]) and not as_x


def _draw(axes: Any, report: Report, name: str, values: list[float]) -> None:
    y, over, x = name.partition(" over ")
    if over and x in report.series:
        axes.plot(report.series[x], values)
        axes.set_xlabel(x)
        axes.set_ylabel(y)
        axes.set_ylim(bottom=min(0.0, *values))
    else:
        ordered = sorted(values)
        shares = [(n + 1) / len(ordered) for n in range(len(ordered))]
        axes.step([ordered[0], *ordered], [0.0, *shares], where="post")
        axes.set_xlabel(name)
        axes.set_ylabel(f"share of {len(ordered):,}")
        axes.set_ylim(0.0, 1.02)
    axes.grid(alpha=0.3)
