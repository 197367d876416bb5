"""`p2pnet state`: manages the network states in a shared directory or bucket."""

from __future__ import annotations

import click

from p2pnet.cli.options import CommandGroup, CommonOptions, client_options, json_option
from p2pnet.cli.output import print_result
from p2pnet.errors import UsageError


@click.group(cls=CommandGroup, example="state list file:///mnt/shared")
def state() -> None:
    """Manage network states stored in a directory or bucket (`join --state URL`)."""


@state.command("list", example="state list file:///mnt/shared")
@click.argument("url")
@json_option
def list_(url: str, as_json: bool) -> None:
    """List the networks in a directory or bucket, and the steps whose states they reference.

    JSON: a list of {"network_id", "name", "closed", "steps", "states"}.
    """
    from p2pnet.storage.referenced_states import stored_networks

    _check(url)
    networks = stored_networks(url)
    rows = [
        {
            "network_id": network.network_id,
            "name": network.name,
            "closed": network.closed,
            "steps": list(network.steps),
            "states": len(network.digests),
        }
        for network in networks
    ]
    lines = (
        f"{network.name}  {network.network_id}  "
        + ("closed" if network.closed else f"steps {', '.join(map(str, network.steps))}")
        for network in networks
    )
    print_result(rows, as_json, lines, f"There are no networks in {url}.")


@state.command(example="state verify file:///mnt/shared")
@click.argument("url")
@json_option
def verify(url: str, as_json: bool) -> None:
    """Verify the digest of every referenced state. Exits with 1 if one is damaged.

    JSON: a list of the missing and damaged states, as {"network_id", "name", "step", "vnode"}.
    """
    from p2pnet.storage.referenced_states import damaged, stored_networks

    _check(url)
    bad = [
        {"network_id": network.network_id, "name": network.name, "step": step, "vnode": vnode}
        for network in stored_networks(url)
        for step, vnode in damaged(url, network)
    ]
    lines = [f"{row['name']}: the state of {row['vnode']} after step {row['step']}" for row in bad]
    lines += [f"{len(bad)} states are missing or damaged." if bad else "All states are intact."]
    print_result(bad, as_json, lines)
    if bad:
        raise click.exceptions.Exit(1)


@state.command(example="state clean file:///mnt/shared")
@click.argument("url")
@json_option
def clean(url: str, as_json: bool) -> None:
    """Delete unreferenced states. Nodes also do this every hour.

    States that were referenced within the last hour are kept. JSON: {"deleted"}.
    """
    from p2pnet.storage.referenced_states import clean as delete

    _check(url)
    deleted = delete(url)
    print_result({"deleted": deleted}, as_json, f"{deleted} states were no longer needed.")


@state.command(example="state copy digits file:///mnt/shared")
@click.argument("name")
@click.argument("to")
@click.option("--as", "new_name", metavar="NAME", help="The copy's name. Default: NAME-copy.")
@client_options
def copy(name: str, to: str, new_name: str | None, common: CommonOptions) -> None:
    """Copy a network to another store. TO is a URL, or `peers`.

    The copy is a separate network that starts from the last commit. Its hosts must have been
    started with that URL. Unlike the other `state` commands, this one needs a node. JSON: {"name",
    "network_id", "step"}.
    """
    new_name = new_name or f"{name}-copy"
    with common.connect() as client:
        copied = client.network(name).copy(new_name, "" if to == "peers" else to)
        step = copied.status().committed_step
    row = {"name": new_name, "network_id": copied.info.network_id, "step": step}
    text = f"{new_name} continues from step {step}. `p2pnet cancel {name}` ends {name}."
    common.print(row, text)


def _check(url: str) -> None:
    from p2pnet.storage.blob_store import store_exists

    if not store_exists(url):
        raise UsageError(f"there is no directory {url}")
