"""The options that choose a table's columns, a model's release, and where it runs."""

from __future__ import annotations

import csv
from functools import wraps
from typing import Any

import click

from p2pnet.cli.options import F, Integer

_CHOICE = "p2pnet.choice"

local_option = click.option(
    "--local/--no-local", default=None, envvar="P2PNET_LOCAL", show_envvar=True,
    help="Never let a prompt or input leave this machine, or let a community's hosts answer when "
    "it cannot. In a community, all later chats and programs keep that choice, and the "
    "default is local unless this machine never could run the model. In a swarm, any host may "
    "answer by default.",
)  # fmt: skip


def table_options(command: F) -> F:
    """Adds --columns and --label. Data options use them through `apply_table_options`."""

    def keep(context: click.Context, param: click.Parameter, value: str) -> None:
        if value:
            context.meta.setdefault(_CHOICE, {})[str(param.name)] = value

    # Eager, so that they are processed before the data options.
    hidden: dict[str, Any] = {"callback": keep, "expose_value": False, "is_eager": True}
    command = click.option(
        "--label", default="", metavar="COLUMN", **hidden,
        help="The table column to predict; for a language model, the reply. Default: the one "
        "that the model remembers, or for numbers the one named y or label.",
    )(command)  # fmt: skip
    return click.option(
        "--columns", default="", metavar="A,B,...", **hidden,
        help="The table columns that are the input; one without --label is plain text. Default: "
        "those that the model remembers, or for numbers all others.",
    )(command)  # fmt: skip


def apply_table_options(context: click.Context, _: click.Parameter | None, given: Any) -> Any:
    """A click callback that adds --columns and --label to one or several data references."""
    if not (found := context.meta.get(_CHOICE)):
        return given
    from p2pnet.data.references import with_choice

    # A quoted column name may contain a comma.
    columns = next(csv.reader([found.get("columns", "")], skipinitialspace=True), [])
    names = [name.strip() for name in columns if name.strip()]
    if isinstance(given, tuple):
        return tuple(with_choice(ref, found.get("label", ""), names) for ref in given)
    return given and with_choice(given, found.get("label", ""), names)


def release_option(command: F) -> F:
    """Adds --step, for a command whose NAME may be a community's name or a charter's id."""

    @wraps(command)
    def ask(name: str, step: int | None, **given: Any) -> Any:
        return command(name=f"{name}@{step}" if step else name, **given)

    return click.option(
        "--step", type=Integer(1),
        help="If NAME is a community or a charter's id: use this step's release, not the latest.",
    )(ask)  # type: ignore[return-value]  # fmt: skip
