"""`p2pnet leave`, which stops the node, and the warnings of commands that take a node away."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pnet.base.datadir import DataDir
from p2pnet.base.text import printable
from p2pnet.cli import still_working
from p2pnet.cli.options import Command, data_dir_option, query
from p2pnet.errors import ResourceError, UsageError

if TYPE_CHECKING:
    from p2pnet.cli.node.membership import Membership

logger = logging.getLogger(__name__)

yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@click.command(cls=Command, example="leave")
@data_dir_option
def leave(data_dir: Path) -> None:
    """Stop the local node gracefully, after relocating its VNodes.

    This returns when the node has stopped, so its files can then be copied. They stay: see `p2pnet
    community leave`. If a community depends on the node, this says so.
    """
    from p2pnet.cli.node.stopping import stop_node

    with query(data_dir) as client:
        if member := membership_or_warn(DataDir(data_dir).path):
            alive = {each.peer_id for each in client.run(client.session.live_member_records())}
            warn(member.outage(alive))
    stop_node(DataDir(data_dir).path)
    click.echo("The node has stopped.")


def membership_or_warn(data_dir: Path) -> Membership | None:
    """Like `Membership.read`, for commands that must also work on a damaged data dir."""
    from p2pnet.cli.node.membership import Membership

    try:
        return Membership.read(data_dir)
    except ResourceError as error:
        logger.warning("cannot tell whether a community depends on this node: %s", error)
        return None


def warn(warnings: Iterable[str]) -> list[str]:
    """Prints warnings on standard error, and returns them."""
    lines = list(warnings)
    for line in lines:
        click.echo(printable(line), err=True)
    return lines


def confirm(question: str, otherwise: str) -> None:
    """Asks on standard error. Unless the user agrees, raises UsageError with `otherwise`."""
    try:
        agreed = still_working.confirm(question)
    except click.Abort:  # standard input is closed
        click.echo("", err=True)
        agreed = False
    if not agreed:
        raise UsageError(f"{otherwise}; --yes skips the confirmation")
