"""`p2pnet config show`: the settings that `join` would use, and their sources."""

from __future__ import annotations

import click

from p2pnet.cli.node.config_file import settings_of
from p2pnet.cli.node.join import join
from p2pnet.cli.options import CommandGroup, refuse_repeats
from p2pnet.cli.output import print_json


@click.group(cls=CommandGroup)
def config() -> None:
    """Show the node's configuration."""


@config.command(context_settings={"ignore_unknown_options": True})
@click.argument("flags", nargs=-1, type=click.UNPROCESSED, metavar="[FLAGS OF JOIN]")
def show(flags: tuple[str, ...]) -> None:
    """Show the value of each `join` flag, and its source.

    In order of precedence, the sources are: flag, environment, the configuration file, remembered
    (from the last run; `join --forget` drops it), default.

    JSON: a list of {"key", "value", "from"}; `from` is one of these words, or the file's path.
    """
    refuse_repeats(click.Context(join, info_name="p2pnet join"), list(flags))
    context = join.make_context("p2pnet join", list(flags))
    found = [setting for setting in settings_of(context) if setting.key != "json"]
    if context.params["as_json"]:
        print_json(
            [
                {"key": setting.key, "value": setting.value, "from": setting.source}
                for setting in found
            ]
        )
        return
    for setting in found:
        value = (
            " ".join(map(str, setting.value))
            if isinstance(setting.value, list | tuple)
            else setting.value
        )
        shown = "" if value is None else str(value).lower() if value in (True, False) else value
        click.echo(f"{setting.key:15} {shown!s:32} {setting.source}")
