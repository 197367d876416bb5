"""Scenarios and their reports."""

from __future__ import annotations

import math
import shlex
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from p2pnet.errors import UsageError
from p2pnet.testing.environment.world import World


@dataclass
class Report:
    """The result of one run.

    `figures` are scalar results. `series` are for plots: each is drawn as a distribution, or
    against the series "x" if its name is "y over x". `failures` lists the checks that failed.
    """

    name: str
    nodes: int
    seed: int
    figures: dict[str, float | int | str] = field(default_factory=dict)
    series: dict[str, list[float]] = field(default_factory=dict)
    trace: str = ""
    failures: list[str] = field(default_factory=list)
    options: Mapping[str, float] = field(default_factory=dict)

    @property
    def replay(self) -> str:
        """The command that repeats exactly this run."""
        words = ["p2pnet", "sim", "--scenario", self.name, "--nodes", str(self.nodes)]
        words += ["--seed", str(self.seed)]
        for key, value in self.options.items():
            words += ["--option", f"{key}={value:g}"]
        return shlex.join(words)

    def expect(self, holds: bool, otherwise: str) -> None:
        """Records the failure message `otherwise` unless `holds`."""
        if not holds:
            self.failures.append(otherwise)

    def add_quantiles(self, name: str, values: Sequence[float]) -> None:
        """Adds the median and 99th percentile as figures; "{}" in `name` becomes p50 or p99."""
        self.figures[name.format("p50")] = quantile(values, 0.5)
        self.figures[name.format("p99")] = quantile(values, 0.99)

    @contextmanager
    def catching(self, world: World) -> Iterator[None]:
        """Records any exception as a failure, with its virtual time and source line."""
        try:
            yield
        except Exception as error:
            where = traceback.extract_tb(error.__traceback__)[-1]
            self.failures.append(
                f"at {world.now:.3f} s: {type(error).__name__}: {error} "
                f"({where.filename.rpartition('p2pnet/')[2]}:{where.lineno})"
            )

    def as_dict(self) -> dict[str, Any]:
        """The report as JSON."""
        return {
            "scenario": self.name,
            "nodes": self.nodes,
            "seed": self.seed,
            "options": dict(self.options),
            "figures": self.figures,
            "series": self.series,
            "trace": self.trace,
            "failures": self.failures,
            "replay": self.replay,
        }

    def text(self) -> str:
        width = max((len(name) for name in self.figures), default=0)
        lines = [f"{self.name}, {self.nodes} nodes, seed {self.seed}"]
        lines += [
            f"  {name:{width}}  {_format_figure(value)}" for name, value in self.figures.items()
        ]
        lines.append(f"trace {self.trace}")
        lines += [f"FAILED: {failure}" for failure in self.failures]
        if self.failures:
            lines.append(f"to reproduce: {self.replay}")
        return "\n".join(lines)


def _format_figure(value: float | int | str) -> str:
    """Formats a figure with four significant digits."""
    if isinstance(value, float):
        return f"{value:.4g}" if abs(value) < 1e4 else f"{value:,.0f}"
    return f"{value:,}" if isinstance(value, int) else value


def quantile(values: Sequence[float], q: float) -> float:
    """The nearest-rank `q`-quantile, or NaN if there are no values."""
    if not values:
        return math.nan
    ordered = sorted(values)
    return ordered[max(0, math.ceil(q * len(ordered)) - 1)]


def share(part: int, whole: int) -> float:
    """`part` / `whole`; 1 if `whole` is 0."""
    return part / whole if whole else 1.0


class Simulation:
    """Base class for a scenario's state. Subclasses create `world` in their constructor."""

    world: World

    def __init__(self, nodes: int, seed: int, options: Mapping[str, float]) -> None:
        raise NotImplementedError

    def play(self, report: Report) -> None:
        """Runs the scenario, and adds its figures and failures to the report."""
        raise NotImplementedError

    @classmethod
    def run(cls, report: Report, options: Mapping[str, float]) -> None:
        """The function for `Scenario.run`."""
        simulation = cls(report.nodes, report.seed, options)
        simulation.evaluate(report)
        report.trace = simulation.world.trace

    def evaluate(self, report: Report) -> None:
        """Calls `play`. Subclasses add the checks that their scenarios share."""
        self.play(report)


@dataclass(frozen=True)
class Scenario:
    """A named simulation. `run` performs it and fills a `Report`.

    `options` has the keys and defaults of --option, and `nodes` is the default of --nodes.
    """

    name: str
    summary: str
    run: Callable[[Report, Mapping[str, float]], None]
    nodes: int = 100
    nodes_min: int = 2
    nodes_max: int = 20_000
    options: Mapping[str, float] = field(default_factory=dict)

    def play(self, nodes: int, seed: int, options: Mapping[str, float] | None = None) -> Report:
        """Runs it once. Raises UsageError for an invalid number of nodes or an unknown option."""
        if not self.nodes_min <= nodes <= self.nodes_max:
            raise UsageError(
                f"scenario {self.name} takes from {self.nodes_min} to {self.nodes_max} nodes, "
                f"not {nodes}"
            )
        given = dict(options or {})
        for key in given:
            if key not in self.options:
                known = ", ".join(self.options) or "none"
                raise UsageError(f"scenario {self.name} has no option {key!r}; it has: {known}")
        report = Report(self.name, nodes, seed, options=given)
        self.run(report, {**self.options, **given})
        return report
