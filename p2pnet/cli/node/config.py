"""`p2pnet config show`: what `join` would use, and where that is said."""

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
    """Show the value of each of `join`'s flags, and where it comes from.

    The first that has a value counts: flag, environment, the configuration file, remembered (from
    the last run; `join --forget` drops it), default.

    JSON: a list of {"key", "value", "from"}; `from` is one of these words, or the file's path.
    """
    refuse_repeats(click.Context(join, info_name="p2pnet join"), list(flags))
    context = join.make_context("p2pnet join", list(flags))
    found = [it for it in settings_of(context) if it.key != "json"]
    if context.params["as_json"]:
        print_json([{"key": it.key, "value": it.value, "from": it.source} for it in found])
        return
    for it in found:
        value = " ".join(map(str, it.value)) if isinstance(it.value, list | tuple) else it.value
        shown = "" if value is None else str(value).lower() if value in (True, False) else value
        click.echo(f"{it.key:15} {shown!s:32} {it.source}")
