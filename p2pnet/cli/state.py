"""`p2pnet state`: what networks have stored in a shared directory or bucket."""

from __future__ import annotations

import click

from p2pnet.cli.options import CommandGroup, CommonOptions, client_options, json_option
from p2pnet.cli.output import print_result


@click.group(cls=CommandGroup)
def state() -> None:
    """Look after what a directory or bucket of `join --state URL` has, or copy a network there."""


@state.command("list")
@click.argument("url")
@json_option
def list_(url: str, as_json: bool) -> None:
    """List the networks in a directory or bucket, and the steps whose states they need.

    JSON: a list of {"network_id", "name", "closed", "steps", "states"}.
    """
    from p2pnet.storage.referenced_states import stored_networks

    _check(url)
    networks = stored_networks(url)
    rows = [
        {
            "network_id": it.network_id,
            "name": it.name,
            "closed": it.closed,
            "steps": list(it.steps),
            "states": len(it.digests),
        }
        for it in networks
    ]
    lines = (
        f"{it.name}  {it.network_id}  "
        + ("closed" if it.closed else f"steps {', '.join(map(str, it.steps))}")
        for it in networks
    )
    print_result(rows, as_json, lines, f"There are no networks in {url}.")


@state.command()
@click.argument("url")
@json_option
def verify(url: str, as_json: bool) -> None:
    """Read every state that networks need, and check it. Exits with 1 if one is damaged.

    JSON: a list of the missing and damaged ones, {"network_id", "name", "step", "vnode"}.
    """
    from p2pnet.storage.referenced_states import damaged, stored_networks

    _check(url)
    bad = [
        {"network_id": network.network_id, "name": network.name, "step": step, "vnode": vnode}
        for network in stored_networks(url)
        for step, vnode in damaged(url, network)
    ]
    lines = [f"{it['name']}: the state of {it['vnode']} after step {it['step']}" for it in bad]
    lines += [f"{len(bad)} states are missing or damaged." if bad else "All states are whole."]
    print_result(bad, as_json, lines)
    if bad:
        raise click.exceptions.Exit(1)


@state.command()
@click.argument("url")
@json_option
def clean(url: str, as_json: bool) -> None:
    """Delete states that no network needs any more. Nodes do so every hour.

    They keep what was needed within the last hour. JSON: {"deleted"}.
    """
    from p2pnet.storage.referenced_states import clean as delete

    _check(url)
    deleted = delete(url)
    print_result({"deleted": deleted}, as_json, f"{deleted} states were no longer needed.")


@state.command()
@click.argument("name")
@click.argument("to")
@click.option("--as", "new_name", metavar="NAME", help="The copy's name. Default: NAME-copy.")
@client_options
def copy(name: str, to: str, new_name: str | None, common: CommonOptions) -> None:
    """Copy a network to another place, where it goes on: TO is a URL, or `peers`.

    The copy is a network of its own, which begins with the last commit. Hosts must have been
    started with that URL. Needs a node, unlike the others. JSON: {"name", "network_id", "step"}.
    """
    new_name = new_name or f"{name}-copy"
    with common.connect() as client:
        copied = client.network(name).copy(new_name, "" if to == "peers" else to)
        step = copied.status().committed_step
    row = {"name": new_name, "network_id": copied.info.network_id, "step": step}
    text = f"{new_name} goes on from step {step}. `p2pnet cancel {name}` ends {name}."
    common.print(row, text)


def _check(url: str) -> None:
    from p2pnet.errors import UsageError
    from p2pnet.storage.blob_store import is_state_there

    if not is_state_there(url):
        raise UsageError(f"there is no directory {url}")
