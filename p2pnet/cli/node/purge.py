"""`p2pnet purge`: deletes what p2pnet has left on this machine."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import click

from p2pnet.base.datadir import DataDir
from p2pnet.base.owned_files import delete, find_owned_files
from p2pnet.base.units import format_size
from p2pnet.cli.node.config_file import CONFIG_FILE, read_config
from p2pnet.cli.node.join import join
from p2pnet.cli.node.leave import confirm, membership_or_warn, warn, yes_option
from p2pnet.cli.options import Command, data_dir_option, json_option
from p2pnet.cli.output import print_result
from p2pnet.errors import UsageError
from p2pnet.platforms.permissions import why_inaccessible


@click.command(cls=Command, example="purge")
@yes_option
@data_dir_option
@json_option
def purge(yes: bool, data_dir: Path, as_json: bool) -> None:
    """Delete all of p2pnet's data on this machine, and nothing else.

    The node must be stopped. Its identity and keys are deleted too; `p2pnet community leave` keeps
    them. If a community depends on this machine or on your key, this says so first.

    JSON: {"deleted", "size_bytes"}.
    """
    from p2pnet.hivemind.datadir import check_stopped

    data = DataDir(data_dir)
    if why := why_inaccessible(data.path):
        raise UsageError(why)
    files = find_owned_files(data.path)
    config = data.path / CONFIG_FILE
    if files and config.is_file():
        with suppress(UsageError):  # an invalid file belongs to another program
            read_config(config, join)
            files.append(config)
    size_bytes = sum(path.lstat().st_size for path in files)
    if files:
        data.open()  # raises if a node is running
        try:
            if (data.path / "gateway").is_dir():
                check_stopped(data.path)  # raises if a gateway still runs
            if member := membership_or_warn(data.path):
                warn(member.losses(with_keys=True))
            if not yes:
                _confirm(data.path, files, format_size(size_bytes))
            delete(data.path, files)
        finally:
            data.close()
        delete(data.path, find_owned_files(data.path) or [data.path / "lock"])
    text = f"There is nothing of p2pnet in {data.path}."
    if files:
        text = f"Deleted {len(files)} files ({format_size(size_bytes)}) in {data.path}."
        if data.path.exists():
            text += "\nThe directory stays: it has files that are not p2pnet's."
    print_result({"deleted": len(files), "size_bytes": size_bytes}, as_json, text)


def _confirm(path: Path, files: list[Path], size: str) -> None:
    question = f"Delete {len(files)} files ({size}) of p2pnet in {path}?"
    if path / "owner" in files:
        question += (
            " Without the key `owner`, nobody can change or end the networks submitted from here."
        )
    confirm(question, "nothing was deleted")
