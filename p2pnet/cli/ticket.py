"""`p2pnet ticket`: time-limited access to a network, granted by its owner."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pnet.base.clock import date_text, wall_ms
from p2pnet.base.datadir import read_whole
from p2pnet.base.text import decode_text
from p2pnet.base.units import parse_duration
from p2pnet.cli.options import (
    PEER,
    AnyPath,
    CommandGroup,
    CommonOptions,
    Parsed,
    client_options,
    data_dir_option,
    json_option,
)
from p2pnet.cli.output import print_result
from p2pnet.errors import MalformedError, UsageError, reraised

if TYPE_CHECKING:
    from p2pnet.log.tickets import Ticket

TICKET_FILE_BYTES_MAX = 1 << 16


@click.group(cls=CommandGroup, example="ticket issue digits PEER --may infer --for 7d")
def ticket() -> None:
    """Grant a peer time-limited access to your network."""


@ticket.command(example="ticket issue digits PEER --may infer --for 7d")
@click.argument("name")
@click.argument("peer_id", type=PEER, metavar="PEER")
@click.option(
    "--may", "uses", multiple=True, required=True, metavar="train|infer|export",
    help="What the ticket allows the peer to do; repeatable.",
)  # fmt: skip
@click.option(
    "--for", "for_s", type=Parsed("duration", parse_duration), default="7d", show_default=True,
    metavar="DURATION",
    help="How long the ticket is valid, such as 7d; up to a year.",
)  # fmt: skip
@client_options
def issue(
    name: str, peer_id: str, uses: tuple[str, ...], for_s: float, common: CommonOptions
) -> None:
    """Print a ticket, which the peer installs with `p2pnet ticket use FILE`.

    Issuing a ticket writes nothing to the network's log. JSON: {"network", "peer_id", "uses",
    "ticket"}.
    """
    with common.connect() as client:
        text = client.network(name).ticket(peer_id, uses, for_s)
    row = {"network": name, "peer_id": peer_id, "uses": sorted(set(uses)), "ticket": text}
    common.print(row, text)


@ticket.command(example="ticket revoke digits PEER")
@click.argument("name")
@click.argument("peer_id", type=PEER, metavar="PEER")
@client_options
def revoke(name: str, peer_id: str, common: CommonOptions) -> None:
    """Revoke all of a peer's tickets for a network.

    Hosts learn of it within seconds. JSON: {"network", "peer_id"}.
    """
    with common.connect() as client:
        client.network(name).revoke_tickets(peer_id)
    row = {"network": name, "peer_id": peer_id}
    common.print(row, f"The tickets of {peer_id} for {name} are revoked.")


@ticket.command(example="ticket use ticket.txt")
@click.argument("file", type=AnyPath(dir_okay=False, exists=True, path_type=Path))
@data_dir_option
@json_option
def use(file: Path, data_dir: Path, as_json: bool) -> None:
    """Install a ticket that you were given.

    All commands with the same --data-dir then present it, as do its node and gateway. JSON:
    {"network_id", "peer_id", "uses", "until_ms"}.
    """
    from p2pnet.client import tickets

    with reraised(MalformedError, as_=UsageError, prefix=file):
        text = decode_text(read_whole(file, TICKET_FILE_BYTES_MAX) or b"")
    found = _row(tickets.keep(data_dir, text, wall_ms()))
    print_result(found, as_json, _line(found))


@ticket.command("list", example="ticket list")
@data_dir_option
@json_option
def list_(data_dir: Path, as_json: bool) -> None:
    """List your installed tickets.

    JSON: a list of objects as in `p2pnet ticket use`.
    """
    from p2pnet.client import tickets

    rows = [_row(installed) for installed in tickets.kept(data_dir, wall_ms()).values()]
    none = "You have no tickets: `p2pnet ticket use FILE` adds one."
    print_result(rows, as_json, map(_line, rows), none)


def _row(found: Ticket) -> dict[str, Any]:
    from p2pnet.inspection.describe import fields

    return fields(found, "network_id peer_id uses until_ms") | {"uses": list(found.uses)}


def _line(row: dict[str, Any]) -> str:
    until = date_text(row["until_ms"])
    return f"{row['peer_id']} may {' and '.join(row['uses'])} {row['network_id']} until {until}."
