"""--help and --help-all."""

from __future__ import annotations

import re

import click
import pytest
from click.testing import CliRunner, Result

from p2pnet.cli import cli
from p2pnet.cli.options import CommandGroup, Integer, option


@click.group(cls=CommandGroup)
def group() -> None:
    """A group."""


@group.command()
@option("--draft-model", required=True, help="A name.")
@option("--replicas", advanced=True, type=Integer(1), default=2, help="A count.")
@option("--faulty", advanced=True, is_flag=True, help="A flag.")
def run(draft_model: str, replicas: int, faulty: bool) -> None:
    """Print the options."""
    click.echo(f"{draft_model} {replicas} {faulty}")


def invoke(line: str) -> Result:
    return CliRunner().invoke(group, ["run", *line.split()])


@pytest.mark.parametrize(
    ("flag", "listed"),
    [
        ("--help", ["--draft-model", "--help-all", "--help"]),
        ("--help-all", ["--draft-model", "--replicas", "--faulty", "--help-all", "--help"]),
    ],
)
def test_only_help_all_lists_advanced_options(flag: str, listed: list[str]) -> None:
    result = invoke(flag)
    assert result.exit_code == 0
    assert [word for word in result.output.split() if word.startswith("--")] == listed


def test_advanced_options_are_parsed() -> None:
    assert invoke("--draft-model a --replicas 3 --faulty").output == "a 3 True\n"


def listed_commands(flag: str) -> tuple[list[str], list[str]]:
    """The lines of the top-level help on a terminal of 80 columns, and the commands in them."""
    result = CliRunner().invoke(cli, [flag], terminal_width=78)  # click leaves 2 columns free
    assert result.exit_code == 0
    return result.output.splitlines(), re.findall(r"^  ([a-z][\w-]*)  ", result.output, re.M)


def test_help_has_one_line_for_each_command() -> None:
    lines, commands = listed_commands("--help")
    assert [line for line in lines if line.startswith("   ")] == []
    assert max(map(len, lines)) <= 80
    assert {"join", "train"} < set(commands) < set(cli.commands)


def test_help_all_lists_each_command_once() -> None:
    assert sorted(listed_commands("--help-all")[1]) == sorted(cli.commands)
