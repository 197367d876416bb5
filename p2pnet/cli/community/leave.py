"""`p2pnet community leave`, which ends a membership."""

from __future__ import annotations

from pathlib import Path

import click

from p2pnet.base.datadir import DataDir
from p2pnet.base.text import counted, printable
from p2pnet.base.units import format_size
from p2pnet.cli.node.leave import confirm, warn, yes_option
from p2pnet.cli.options import Command, data_dir_option, json_option
from p2pnet.cli.output import print_result
from p2pnet.errors import UsageError
from p2pnet.platforms.permissions import why_inaccessible


@click.command("leave", cls=Command, example="community leave")
@yes_option
@data_dir_option
@json_option
def leave_community(yes: bool, data_dir: Path, as_json: bool) -> None:
    """Leave your community, and delete its weights and data from this machine.

    This stops the node if it runs. It stays off, also at a plain `p2pnet join` or at boot, until
    you join by a link. Keys and settings stay. If the community depends on this machine or on your
    key, this says so, and asks first. If it is interrupted, run it again.

    JSON: {"charter", "name", "link", "deleted", "size_bytes", "warnings"}.
    """
    from p2pnet.cli.node.membership import Membership, how_to_return, size_of
    from p2pnet.cli.node.stopping import stop_node

    path = DataDir(data_dir).path
    if why := why_inaccessible(path):
        raise UsageError(why)
    if (member := Membership.read(path)) is None:
        raise UsageError(
            f"the node in {path} is not a member of a community: `p2pnet leave` stops a node, and "
            "`p2pnet purge` deletes its files"
        )
    name, files = member.community.name, member.files()
    warnings = warn(member.losses(with_keys=False))
    if warnings and not yes:
        question = f"Leave {name}, and delete its {format_size(size_of(files))} here?"
        confirm(printable(question), "nothing was changed")
    member.mark_left()
    stop_node(path)
    deleted, size_bytes = member.free()
    kept = "Your keys and settings stay"
    if member.keeps_logs:
        kept += ", and so do this trusted node's votes, without which it could not return safely"
    freed = f"{format_size(size_bytes)} in {counted(deleted, 'file')}"
    lines = [
        f"This machine has left {name}, and freed {freed}.",
        f"{kept}. `p2pnet purge` deletes them.",
        *how_to_return(member.link),
    ]
    row = {
        "charter": member.link.community_id, "name": name, "link": str(member.link),
        "deleted": deleted, "size_bytes": size_bytes, "warnings": warnings,
    }  # fmt: skip
    print_result(row, as_json, lines)
