"""`p2pnet credits`: shows how much each host has contributed to a network."""

from __future__ import annotations

import click

from p2pnet.cli.options import CommonOptions, client_options
from p2pnet.errors import UsageError


@click.command()
@click.argument("name")
@click.option(
    "--call-me", "called", metavar="TEXT",
    help="Sign, as the local node, by which name it wants to be credited from now on.",
)  # fmt: skip
@click.option("--leave-me-out", is_flag=True, help="Likewise, that it wants to be left out.")
@click.option("--csv", "as_csv", is_flag=True, help="Print a table for spreadsheets.")
@client_options
def credits(
    name: str, called: str | None, leave_me_out: bool, as_csv: bool, common: CommonOptions
) -> None:
    """Show how much each host has computed for a network, by its log.

    `steps`: in how many it took part. `flops_per_sample`: the operations that it has done, if each
    step had one sample; copies of a VNode share them. `stored_bytes`: all states that it has saved.
    Only committed steps count. A fork counts what was done before, too.

    JSON: a list, the most first, of {"peer_id", "steps", "flops_per_sample", "stored_bytes",
    "name"}; `name`: as the host wants to be called, or null. Who wants to be left out is not in the
    list, but stays in the network's log.
    """
    from p2pnet.base.keys import short
    from p2pnet.features.governance import credits as credited

    if called is not None and leave_me_out:
        raise UsageError("--call-me and --leave-me-out exclude each other")
    with common.connect() as client:
        network = client.network(name)
        if called is not None or leave_me_out:
            client.run(credited.choose_name(client.session, common.data_dir, called or ""))
        rows = client.run(credited.credits(client.session, common.data_dir, network.info))
    if as_csv and not common.as_json:
        click.echo(credited.as_csv(rows), nl=False)
        return
    lines = (
        (f"{row['name']} ({short(row['peer_id'])})" if row["name"] else row["peer_id"])
        + f"  {row['steps']} steps, {row['flops_per_sample'] / 1e9:.3g} GFLOP a sample, "
        f"{row['stored_bytes'] / 1e6:.3g} MB stored"
        for row in rows
    )
    common.print(rows, lines, f"No host has computed for {name} yet: the first commit counts.")
