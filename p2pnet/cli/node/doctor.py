"""`p2pnet doctor`: diagnoses problems with a node on this machine."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pnet.cli.options import Command, CommonOptions, client_options, query
from p2pnet.errors import P2PNetError, UsageError
from p2pnet.node.torch_check import why_cannot_compute

if TYPE_CHECKING:
    from p2pnet.inspection.doctor import Finding


@click.command(cls=Command, example="doctor")
@click.option(
    "--benchmark", is_flag=True,
    help="Skip the checks, and measure training on the CPU and the GPU, and whether other machines "
    "get the same results. It takes up to two minutes, needs no node, and prints nothing private.",
)  # fmt: skip
@client_options
def doctor(common: CommonOptions, benchmark: bool) -> None:
    """Check this machine, its bootstrap peers and the running node.

    Checks the clock, disk, memory, ports and compute device, and suggests fixes. If a node is
    running, the clock is compared with members', members dial its ports, and it sends test
    connections through its relays and to the peers that it relays for. The bootstrap peers checked
    are those of --bootstrap, else the running node's, else those that `join` would use. Exits with
    1 if a problem prevents a node from working.

    JSON: a list of {"check", "ok", "fatal", "detail", "advice"}. With --benchmark, the checks
    "training", "update" and "kernels" also have a "value": tokens/s, a relative distance, a digest.
    """

    found = _benchmark() if benchmark else _examine(common)
    lines = (
        f"{'✗' if finding.fatal else '!' if finding.advice else '✓'} "
        f"{finding.check}: {finding.detail}" + (f" → {finding.advice}" if finding.advice else "")
        for finding in found
    )
    common.print([finding.json() for finding in found], lines)
    if any(finding.fatal for finding in found):
        raise click.exceptions.Exit(1)


def _benchmark() -> list[Finding]:
    if why := why_cannot_compute(thorough=True):
        raise UsageError(why)
    from p2pnet.cli.node.machine_benchmark import benchmark

    return benchmark()


def _examine(common: CommonOptions) -> list[Finding]:
    from p2pnet.inspection import doctor as examine
    from p2pnet.inspection.describe import member_json
    from p2pnet.node.private_swarm import read_key
    from p2pnet.v1.control_pb2 import CheckReachRequest

    found: list[examine.Finding] = []
    sources, alive, clocks = None, [], None
    try:
        with query(common.data_dir) as client:
            info = client.run(client.session.info())
            members = [member_json(row) for row in client.run(client.session.members())]
            found += examine.of_program(info)
            alive = [row["peer_id"] for row in members if row["state"] == "alive"]
            clocks = client.run(examine.compare_clocks(client.session))
            checked = client.run(client.session.ask_node(CheckReachRequest()))
            sources = list(checked.bootstrap)
            found += examine.of_swarm(info.peer_id, members, announces=checked.announces)
            found += examine.of_reach(checked)
    except UsageError:
        found.append(examine.Finding("node", "none runs here", "start one with `p2pnet join`"))
    except P2PNetError as error:
        found.append(examine.unreachable(error))
    found[:0] = examine.of_machine(common.data_dir, clocks)
    try:
        if common.bootstrap or sources is None:
            sources = list(common.bootstrap or _sources_of_join(common.data_dir))
        key = None if common.bootstrap else read_key(common.data_dir)
        found += examine.of_bootstrap(sources, alive, key)
    except P2PNetError as error:
        found.append(examine.Finding("config", str(error), "`p2pnet join` refuses it", fatal=True))
    return found


def _sources_of_join(data_dir: Path) -> tuple[str, ...]:
    """Returns the bootstrap sources that a plain `join` would use: configured or remembered."""
    from p2pnet.cli.node.join import join

    params = join.make_context("p2pnet join", ["--data-dir", str(data_dir)]).params
    link = params["community"]
    return (*params["bootstrap"], *(link.hints if link else ()))
