"""`p2pnet explain`: a network's placements and commits, from its signed log."""

from __future__ import annotations

import sys
from typing import Any

import click

from p2pnet.base.text import counted, printable
from p2pnet.cli.options import Command, CommonOptions, client_options
from p2pnet.cli.output import print_json

_MOVES_SHOWN = 6
_WIDTH = 160


@click.command(cls=Command, example="explain digits/fc1")
@click.argument("name", metavar="NETWORK[/VNODE]")
@client_options
def explain(name: str, common: CommonOptions) -> None:
    """Show a network's log: who placed its VNodes where and why, and its commits.

    \b
    JSON: network_id, name, history; with a VNode also vnode and now.
    In history:
    slot: the position in the log
    kind: claim, commit, access, verdict, job, closing or checkpoint; most entries
        before the last checkpoint have been compacted away
    epoch, orchestrator, reason: the term, who signed the entry, and why
    keepers: the log replicas for the next entry
    signature_ok: whether the signature is valid
    counts, void: whether the entry is valid, and if not, why
    host, from, commits: for a VNode: its host, its previous host if it moved, and the
        steps committed in this term
    feeder, kept, undone: for a commit: the peer that trained it (null if unknown),
        whether `p2pnet revert` can return to it, and whether it was reverted
    hosts, moved: for a claim: its hosts and relocations {"vnode", "from", "to"}
    step: the step of a commit or verdict
    lifted: only in a verdict that ends its host's quarantine

    `now` is {"host", "epoch", "expires_in_s", "committed_step", "state_digest"}; unknown values are
    null.
    """
    from p2pnet.inspection.explain import explain as ask

    with common.connect() as client:
        shown = client.run(ask(client.session, name))
    if common.as_json:
        print_json(shown)
        return
    _print_table(shown)
    if "vnode" in shown:
        _print_now(shown)


def _print_table(shown: dict[str, Any]) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    of_vnode = "vnode" in shown
    title = f"{shown['name']}/{shown['vnode']}" if of_vnode else shown["name"]
    table = Table(title=f"{title} ({shown['network_id']})", title_justify="left")
    for head in ("Slot", "Entry", "Claim", "Decided by", "Signed"):
        table.add_column(head, no_wrap=True)
    for head in ("Host", "Why", "Committed") if of_vnode else ("What", "Why"):
        table.add_column(head)
    for row in shown["history"]:
        cells = [
            str(row["slot"]),
            row["kind"],
            "" if row["epoch"] is None else str(row["epoch"]),
            _peer(row["orchestrator"]),
            "yes" if row["signature_ok"] else "NO",
            _host(row) if of_vnode else _what(row),
            row["reason"] if row["counts"] else f"does not count: {row['void']}",
        ]
        if of_vnode:
            cells.append(_steps(row["commits"]))
        table.add_row(*(Text(printable(word)) for word in cells))
    # Use the terminal's width, or a wide fixed one for a pipe or file, to limit wrapping.
    Console(width=None if sys.stdout.isatty() else _WIDTH).print(table)


def _print_now(shown: dict[str, Any]) -> None:
    now = shown["now"]
    if now["host"] is None:
        click.echo("Now: the DHT has no host for it.")
    else:
        click.echo(
            f"Now: on {now['host']}, claim {now['epoch']}, lease expires in "
            f"{now['expires_in_s']:.0f} s."
        )
    if now["committed_step"] is None:
        click.echo("No commit yet.")
    else:
        state = now["state_digest"] or "unknown"
        click.echo(f"Last commit: step {now['committed_step']}, state {state}.")


def _host(row: dict[str, Any]) -> str:
    if row["kind"] != "claim":
        return ""
    if row["host"] is None:
        return "unknown"
    return _peer(row["host"]) + (f", from {_peer(row['from'])}" if row["from"] else "")


def _what(row: dict[str, Any]) -> str:
    if row["kind"] == "commit":
        feeder = f", by {_peer(row['feeder'])}" if row["feeder"] else ""
        now = ", undone" if row["undone"] else ", kept" if row["kept"] else ""
        return f"step {row['step']}{feeder}{now}"
    if row["kind"] == "access":
        return "access changed"
    if row.get("lifted"):
        return f"the quarantine of {_peer(row['host'])} was lifted"
    if row["kind"] == "verdict":
        return f"{_peer(row['host'])} returned a wrong result in step {row['step']}"
    if row["kind"] == "job":
        return f"job {row['state']}"
    if row["kind"] != "claim":
        return "closed"
    moved = [f"{move['vnode']} to {_peer(move['to'])}" for move in row["moved"] if move["from"]]
    if len(moved) > _MOVES_SHOWN:
        moved[_MOVES_SHOWN:] = [f"and {len(moved) - _MOVES_SHOWN} more"]
    hosts = counted(len(row["hosts"]), "host")
    return hosts + (f"; moved {', '.join(moved)}" if moved else "")


def _steps(steps: list[int]) -> str:
    if len(steps) <= 4:
        return ", ".join(str(step) for step in steps)
    return f"{steps[0]}, {steps[1]} … {steps[-1]} ({len(steps)} commits)"


def _peer(peer_id: str | None) -> str:
    from p2pnet.base.keys import short

    return "" if peer_id is None else short(peer_id)
