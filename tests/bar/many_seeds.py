"""Runs many seeds of a scenario: on one process per core, or inline in a parallel test run."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from click.testing import CliRunner

from p2pnet.sim.commands import sim


def play(
    scenario: str, seeds: range, options: Sequence[str] = (), *, hash_seed: int | None = None
) -> list[dict[str, Any]]:
    """Returns each seed's report. With a `hash_seed`, subprocesses are always used."""

    def command(some: range) -> list[str]:
        which = ["--seed", str(some.start), "--seeds", str(len(some))]
        return ["--scenario", scenario, "--json", *which, *options]

    # Other test workers already occupy the cores, and starting a process costs a second.
    cores = 1 if "PYTEST_XDIST_WORKER" in os.environ else os.cpu_count() or 1
    if hash_seed is None and cores == 1:
        outputs = [CliRunner().invoke(sim, command(seeds), catch_exceptions=False).stdout]
    else:
        share = -(-len(seeds) // cores)
        parts = [seeds[at : at + share] for at in range(0, len(seeds), share)]
        outputs = _from_processes([command(some) for some in parts], hash_seed or 1)
    reports = [json.loads(line) for output in outputs for line in output.splitlines()]
    assert [report["seed"] for report in reports] == list(seeds)
    return reports


def _from_processes(commands: Sequence[Sequence[str]], hash_seed: int) -> list[str]:
    environment = os.environ | {"PYTHONHASHSEED": str(hash_seed)}
    started = [
        subprocess.Popen(
            [sys.executable, "-m", "p2pnet", "sim", *command],
            env=environment, stdout=subprocess.PIPE, text=True,
        )
        for command in commands
    ]  # fmt: skip
    try:
        return [process.communicate()[0] for process in started]
    finally:
        for process in started:
            process.kill()
            process.wait()


def failed(reports: Sequence[dict[str, Any]]) -> str:
    """All failures, each with its replay command, or ""."""
    return "\n".join(
        f"{report['replay']}: {report['failures']}" for report in reports if report["failures"]
    )


def total(reports: Sequence[dict[str, Any]], name: str) -> float:
    """The sum of a figure."""
    return float(sum(report["figures"].get(name, 0) for report in reports))


def values(reports: Sequence[dict[str, Any]], name: str) -> list[float]:
    """All values of a series."""
    return [float(value) for report in reports for value in report["series"].get(name, [])]
