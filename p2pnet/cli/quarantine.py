"""`p2pnet quarantine`: hosts that verification has found faulty."""

from __future__ import annotations

from typing import Any

import click

from p2pnet.base.clock import date_text
from p2pnet.cli.options import PEER, CommandGroup, CommonOptions, client_options


@click.group(cls=CommandGroup, example="quarantine list")
def quarantine() -> None:
    """Show hosts that are barred from a network for wrong results."""


@quarantine.command("list", example="quarantine list")
@click.argument("name", required=False)
@client_options
def list_(name: str | None, common: CommonOptions) -> None:
    """List quarantined hosts, of one network or of all.

    JSON: a list of {"network", "peer_id", "step", "until_step", "times"}. A community's
    volunteers also have "until_ms"; their `until_step` is null, and so is `step` without a
    verdict in this network.
    """
    rows = []
    with common.connect() as client:
        for of in [name] if name else [row["network_id"] for row in client.networks()]:
            network = client.network(of)
            rows += [{"network": network.name, **row} for row in network.quarantined()]
    lines = (f"{row['peer_id']}  {row['network']}: {_penalty(row)}" for row in rows)
    common.print(rows, lines, "No host is in quarantine.")


def _penalty(row: dict[str, Any]) -> str:
    if "until_ms" not in row:
        return f"wrong result at step {row['step']}, quarantined until step {row['until_step']}"
    return f"false update, quarantined with its subnet until {date_text(row['until_ms'])}"


@quarantine.command(example="quarantine show digits PEER")
@click.argument("name")
@click.argument("peer_id", type=PEER)
@client_options
def show(name: str, peer_id: str, common: CommonOptions) -> None:
    """Show a host's wrong results, and which hosts contradict them.

    JSON: a list of {"step", "witnesses", "differs"}.
    """
    with common.connect() as client:
        rows = client.network(name).lies(peer_id)
    lines: list[str] = []
    for row in rows:
        what = ", ".join(row["differs"][:8]) or "its state after the step"
        lines += [f"Step {row['step']}: {what}"]
        lines += [f"    contradicted by {witness}" for witness in row["witnesses"]]
    common.print(rows, lines)


@quarantine.command(example="quarantine lift digits PEER")
@click.argument("name")
@click.argument("peer_id", type=PEER)
@client_options
def lift(name: str, peer_id: str, common: CommonOptions) -> None:
    """End a host's quarantine; only the network's owner can do this.

    In a community, any governor can end a volunteer's, for its subnet and for all networks.

    JSON: {"peer_id"}.
    """
    with common.connect() as client:
        client.network(name).pardon(peer_id)
        is_member = client.run(client.session.community()) is not None
    what = "take part" if is_member else f"host VNodes of {name}"
    common.print({"peer_id": peer_id}, f"{peer_id} may {what} again.")
