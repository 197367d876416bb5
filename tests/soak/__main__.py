"""`make soak ARGS='--for 2h --seed 1'`: runs a soak, or judges an earlier one."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

import click

from p2pnet.base.units import parse_duration
from p2pnet.cli.options import Parsed
from soak import recording, report, verdict
from soak.driver import soak

DURATION_S_MIN = 60.0
RUNS = Path("build/soak")


@click.command("soak")
@click.option(
    "--for",
    "duration_s",
    type=Parsed("duration", parse_duration),
    default="30m",
    help="Default: 30m.",
)
@click.option("--seed", default=1, help="Determines the faults. Default: 1.")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=RUNS,
    help=f"Each run gets a folder here, for its recording and its nodes. Default: {RUNS}.",
)
@click.option(
    "--judge",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Run nothing, but judge this recording, which may still be growing.",
)
@click.option(
    "--plot",
    type=click.Path(dir_okay=False, path_type=Path),
    help="An .svg or .png file. Default: soak.svg beside the recording.",
)
def main(
    duration_s: float, seed: int, directory: Path, judge: Path | None, plot: Path | None
) -> None:
    """Run six nodes under load and faults. Exits with 1 on a leak, lost commit or failure."""
    if duration_s < DURATION_S_MIN:
        raise click.UsageError(f"--for must be at least {DURATION_S_MIN:g}s")
    if judge is None:
        directory.mkdir(parents=True, exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix=f"seed{seed}-", dir=directory)).absolute()
        judge = folder / "recording.jsonl"
        click.echo(f"Recording to {judge} for {duration_s / 60:g} min")
        with judge.open("w") as file:
            asyncio.run(soak(folder, recording.Recorder(file), duration_s, seed))
    records = recording.read(judge)
    failures = verdict.failures(records)
    for line in (*report.summary(records), *(f"FAILED: {failure}" for failure in failures)):
        click.echo(line)
    report.plot(records, plot := plot or judge.with_name("soak.svg"))
    click.echo(f"{'Failed' if failures else 'Passed'}. The plot is {plot}")
    raise SystemExit(1 if failures else 0)


if __name__ == "__main__":
    main()
