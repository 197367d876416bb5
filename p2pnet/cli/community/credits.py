"""`p2pnet credits`: shows how much each host has contributed to a network or community."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from p2pnet.base.keys import short
from p2pnet.base.text import counted
from p2pnet.cli.options import Command, CommonOptions, client_options
from p2pnet.errors import UsageError


@click.command(cls=Command, example="credits --call-me Ann")
@click.argument("name", required=False)
@click.option(
    "--call-me", "called", metavar="TEXT",
    help="Publish the name under which the local node is credited from now on.",
)  # fmt: skip
@click.option("--leave-me-out", is_flag=True, help="Omit the local node from all credits.")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV.")
@client_options
def credits(
    name: str | None, called: str | None, leave_me_out: bool, as_csv: bool, common: CommonOptions
) -> None:
    """Show how much each host has computed for a network, according to its log.

    Without NAME, or with your community's, it adds up all networks that the community has trained.

    `steps` is the number of steps that the host took part in. `flops_per_sample` is its total
    operations, assuming one sample per step; replicas of a VNode share them. `stored_bytes` is the
    size of all states that it has saved. Only committed steps count. A fork includes the work done
    before it.

    JSON: a list of {"peer_id", "steps", "flops_per_sample", "stored_bytes", "name"}, largest first.
    `name` is the host's display name, or null. Hosts that opted out are omitted, but remain in the
    network's log. After a community's rounds there are also "updates" that counted, their
    "samples", and "replays" of others' updates.
    """
    from p2pnet.client.machine_names import machine_names
    from p2pnet.community.membership import credits as credited

    if called is not None and leave_me_out:
        raise UsageError("--call-me and --leave-me-out exclude each other")
    with common.connect() as client:
        session, community = client.session, client.run(client.session.community())
        if name is None and community is None:
            raise click.UsageError("Missing argument 'NAME': this node is in no community.")
        is_whole = community is not None and name in (None, community.name, community.community_id)
        network = None if name is None or is_whole else client.network(name)
        if called is not None or leave_me_out:
            client.run(credited.choose_name(session, common.data_dir, called or ""))
        if network is None:
            rows = client.run(credited.community_credits(session))
        else:
            rows = client.run(credited.credits(session, common.data_dir, network.info))
        me = client.run(session.info()).peer_id
        names = {} if community is None else client.run(machine_names(session))
    if as_csv and not common.as_json:
        click.echo(credited.as_csv(rows), nl=False)
        return
    lines = (
        f"{_who(row, names, me)}  {share:.1%}: {_work(row)}"
        for row, share in zip(rows, credited.shares_of(rows), strict=True)
    )
    whom = name or "the community"
    common.print(rows, lines, f"No host has computed for {whom} yet: only commits count.")


def _who(row: Mapping[str, Any], names: Mapping[str, str], me: str) -> str:
    peer = row["peer_id"]
    name, you = row["name"] or names.get(peer), ", you" if peer == me else ""
    return f"{name} ({short(peer)}{you})" if name else peer + (" (you)" if you else "")


def _work(row: Mapping[str, Any]) -> str:
    if row.get("updates") or row.get("replays"):
        return ", ".join(counted(row[key], key[:-1]) for key in ("samples", "updates", "replays"))
    return (
        f"{row['steps']} steps, {row['flops_per_sample'] / 1e9:.3g} GFLOP per sample, "
        f"{row['stored_bytes'] / 1e6:.3g} MB stored"
    )
