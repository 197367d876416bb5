"""`p2pnet config show`: the settings that `join` would use, and their sources."""

from __future__ import annotations

import click

from p2pnet.bootstrap.link import redacted
from p2pnet.cli.node.config_file import settings_of
from p2pnet.cli.node.join import join
from p2pnet.cli.options import CommandGroup, refuse_repeats
from p2pnet.cli.output import print_result


@click.group(cls=CommandGroup, example="config show")
def config() -> None:
    """Show the node's configuration."""


@config.command(context_settings={"ignore_unknown_options": True}, example="config show")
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
    rows = [
        {"key": item.key, "value": _without_secrets(item.value), "from": item.source}
        for item in found
    ]
    lines = (f"{item.key:15} {redacted(_text_of(item.value)):32} {item.source}" for item in found)
    print_result(rows, context.params["as_json"], lines)


def _without_secrets(value: object) -> object:
    if isinstance(value, list | tuple):
        return list(map(_without_secrets, value))
    return redacted(value) if isinstance(value, str) else value


def _text_of(value: object) -> str:
    if isinstance(value, list | tuple):
        return " ".join(map(str, value))
    return "" if value is None else str(value).lower() if isinstance(value, bool) else str(value)
