"""`p2pnet sim`: simulates thousands of nodes in one process, in virtual time."""

from __future__ import annotations

import gc
import sys
from pathlib import Path

import click

from p2pnet.base.output_files import check_output
from p2pnet.cli.options import Command, Integer, NewFile, json_option, overwrite_option
from p2pnet.cli.output import print_json
from p2pnet.errors import UsageError


def _list_scenarios(context: click.Context, _: click.Parameter, wanted: bool) -> None:
    if not wanted or context.resilient_parsing:
        return
    from p2pnet.sim.scenarios import SCENARIOS

    for scenario in SCENARIOS.values():
        click.echo(f"{scenario.name:14} {scenario.summary} ({scenario.nodes} nodes)")
        for key, value in scenario.options.items():
            click.echo(f"{'':14} --option {key}={value:g}")
    context.exit()


@click.command(cls=Command, example="sim --scenario takeover")
@click.option(
    "--scenario", "name", default="churn", show_default=True,
    help="The scenario to run; --list describes them.",
)  # fmt: skip
@click.option("--nodes", type=Integer(1), show_default="the scenario's", help="Number of nodes.")
@click.option(
    "--seed", type=Integer(0), default=0, show_default=True,
    help="The random seed. The same seed gives the same run.",
)  # fmt: skip
@click.option(
    "--seeds", type=Integer(1), default=1, show_default=True,
    help="Run this many consecutive seeds, starting at --seed, and show only failures.",
)  # fmt: skip
@click.option(
    "--option", "options", multiple=True, metavar="KEY=NUMBER",
    help="Set a parameter of the scenario, see --list; repeatable.",
)  # fmt: skip
@json_option
@click.option(
    "--plot", "plot_file", type=NewFile(), metavar="FILE",
    help="Plot a single run (except `swarm`) to a file such as sim.png. Needs matplotlib.",
)  # fmt: skip
@overwrite_option
@click.option(
    "--list", is_flag=True, is_eager=True, expose_value=False, callback=_list_scenarios,
    help="List the scenarios and their options.",
)  # fmt: skip
def sim(
    name: str,
    nodes: int | None,
    seed: int,
    seeds: int,
    options: tuple[str, ...],
    as_json: bool,
    plot_file: Path | None,
    overwrite: bool,
) -> None:
    """Run a fault scenario in the deterministic simulator.

    The same seed gives the same run, bit for bit, as the printed trace digest shows. Exits with 1
    if one of the scenario's checks fails.

    JSON, one line per seed: {"scenario", "nodes", "seed", "options", "figures", "series", "trace",
    "failures", "replay"}. `trace` is a digest of all events, `failures` is empty if all checks
    passed, and `replay` is the command that repeats the run.
    """
    from p2pnet.sim.plot import check_can_plot, plot
    from p2pnet.sim.scenarios import SCENARIOS

    scenario = SCENARIOS.get(name)
    if scenario is None:
        raise click.UsageError(f"unknown scenario {name!r}; choose one of {', '.join(SCENARIOS)}")
    if plot_file is not None and seeds > 1:
        raise click.UsageError("--plot draws a single run: omit --seeds")
    numbers = dict(map(_parse_option, options))
    count = scenario.nodes if nodes is None else nodes
    failed = 0
    try:
        if plot_file is not None:  # fail now, not after a run of minutes
            check_output(plot_file, overwrite=overwrite)
            check_can_plot(plot_file)
        gc.set_threshold(100_000)  # the default cycle collection costs a tenth of the run time
        for number in range(seed, seed + seeds):
            report = scenario.play(count, number, numbers)
            failed += bool(report.failures)
            if as_json:
                print_json(report.as_dict())
            elif seeds == 1 or report.failures:
                click.echo(report.text())
        if plot_file is not None:
            plot(report, plot_file)
    except UsageError as error:
        raise click.UsageError(str(error)) from error
    if seeds > 1 and not as_json:
        click.echo(f"{name}: {failed} of {seeds} seeds failed, starting at {seed}")
    if failed:
        sys.exit(1)


def _parse_option(option: str) -> tuple[str, float]:
    key, _, value = option.partition("=")
    try:
        return key, float(value)
    except ValueError:
        raise click.UsageError(f"--option takes KEY=NUMBER, not {option!r}") from None
