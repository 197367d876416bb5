"""Lays out --help and --help-all. Imported on demand, so that a running node does not load it."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping, Sequence

import click

UNGROUPED_OPTIONS_MAX = 15  # a longer list in a help text needs headings
_JSON_SENTENCE = re.compile(r"(?:\n\n(?:\x08\n)?|(?<=\.)\s)(?:In )?JSON\b")

#: The commands that --help lists, by who needs them. Each summary must fit on one line.
_COMMON = {
    "Volunteer your machine": "join status top pause resume leave doctor",
    "Found a community and train its model": "community invite data import train propose",
    "Use a model": "chat api export",
    "Try a swarm without a community": "demo members submit whereis infer dashboard",
}
#: The commands that --help-all lists.
_ALL = {
    "Run a swarm": "demo join members top dashboard doctor",
    "Manage the local node": "pause resume drain leave config service-file purge",
    "Train": "plan submit train status whereis evaluate jobs attach stop revert cancel",
    "Data and weights": "data export merge state",
    "Run inference": "infer import chat api generate serve",
    "Inspect": "networks explain events trace dht audit credits",
    "Permissions and trust": "access ticket trust quarantine service",
    "Governance": "community invite charter propose proposals sign object releases prune fork",
    "Other": "gateway sim",
}


def main_sections(*, with_all: bool) -> dict[str, list[str]]:
    """The commands that the help of `p2pnet` itself lists, by heading."""
    return {heading: names.split() for heading, names in (_ALL if with_all else _COMMON).items()}


def write_description(
    formatter: click.HelpFormatter, example: str, docstring: str, *, with_json: bool
) -> None:
    """Writes a command's example, and then what it does."""
    if example:
        formatter.write(f"Example: p2pnet {example}\n")  # never wrapped, so that it can be pasted
    text = inspect.cleandoc(docstring)
    formatter.write_paragraph()
    with formatter.indentation():
        formatter.write_text(text if with_json else _JSON_SENTENCE.split(text)[0])


def write_options(
    formatter: click.HelpFormatter, context: click.Context, sections: Mapping[str, Sequence[str]]
) -> None:
    """Lists a command's options; many of them under the headings of `sections`."""
    rows = {
        param.opts[0]: row
        for param in context.command.get_params(context)
        if (row := param.get_help_record(context)) is not None
    }
    if len(rows) <= UNGROUPED_OPTIONS_MAX:
        click.Command.format_options(context.command, context, formatter)
        return
    for heading, flags in sections.items():
        if listed := [rows.pop(flag) for flag in flags if flag in rows]:
            with formatter.section(heading):
                formatter.write_dl(listed)
    with formatter.section("Other options"):
        formatter.write_dl(list(rows.values()))


def write_commands(
    formatter: click.HelpFormatter,
    commands: Mapping[str, click.Command],
    sections: Mapping[str, Sequence[str]],
) -> None:
    """Lists a group's commands with their summaries, aligned across all headings."""
    width = max(len(name) for names in sections.values() for name in names)
    for heading, names in sections.items():
        rows = [(name.ljust(width), commands[name].get_short_help_str(1000)) for name in names]
        with formatter.section(heading):
            formatter.write_dl(rows)
