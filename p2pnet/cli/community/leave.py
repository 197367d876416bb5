"""`p2pnet community leave`, which ends a membership."""

from __future__ import annotations

import time
from contextlib import closing, suppress
from pathlib import Path

import click

from p2pnet.base.datadir import DataDir
from p2pnet.base.text import counted, printable
from p2pnet.base.units import format_size
from p2pnet.cli.node.leave import confirm, warn, yes_option
from p2pnet.cli.options import Command, data_dir_option, json_option, query
from p2pnet.cli.output import print_result
from p2pnet.errors import P2PNetError, ResourceError, UsageError
from p2pnet.node.timings import DRAIN_WAIT_S
from p2pnet.platforms.permissions import why_inaccessible

EXIT_POLL_S = 0.2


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
    _stop_node(path)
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


def _stop_node(data_dir: Path) -> None:
    """Returns once no node runs in the data dir; raises ResourceError."""
    from p2pnet.base.waits import waiting
    from p2pnet.v1 import control_pb2

    deadline, is_asked = time.monotonic() + DRAIN_WAIT_S, False
    with waiting("the node to stop"):
        while _is_locked(data_dir):
            if time.monotonic() > deadline:
                raise ResourceError(
                    f"the node in {data_dir} does not stop: end its process, then run `p2pnet "
                    "community leave` again"
                )
            if not is_asked:
                # A node that is starting or stopping has no control socket.
                with suppress(P2PNetError), query(data_dir) as client:
                    client.run(client.session.ask_node(control_pb2.LeaveRequest()), DRAIN_WAIT_S)
                    is_asked = True
            time.sleep(EXIT_POLL_S)


def _is_locked(data_dir: Path) -> bool:
    with closing(DataDir(data_dir)) as data:
        try:
            data.open()
        except ResourceError:
            return True
    return False
