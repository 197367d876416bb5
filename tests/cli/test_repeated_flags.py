"""In every command, an option that takes one value refuses several."""

from __future__ import annotations

import click
import pytest
from click.testing import CliRunner
from manual import all_commands

from p2pnet.cli import cli
from p2pnet.cli.options import refuse_repeats

COMMANDS = dict(all_commands(cli))


@pytest.mark.parametrize("words", COMMANDS)
@pytest.mark.more
def test_two_values_are_a_usage_error_unless_repeatable(words: str) -> None:
    command = COMMANDS[words]
    for option in command.params:
        if not isinstance(option, click.Option) or option.is_flag:
            continue
        flag = max(option.opts, key=len)
        twice = [flag, "1", f"{flag}=2"]
        if option.multiple:
            refuse_repeats(click.Context(command), twice)
            continue
        # --help keeps the command from running, even if the check were missing.
        result = CliRunner().invoke(cli, [*words.split(), *twice, "--help"])
        assert result.exit_code == 2, flag
        assert f"{flag} takes one value, but is given 2 times" in result.stderr


@pytest.mark.parametrize(
    "args",
    [
        ["--data", "a", "--data", "a"],
        ["--json", "--json"],
        ["--keep", "--data", "--data", "a"],
        ["--data", "a", "--", "--data", "b"],
    ],
)
def test_harmless_repeats_are_accepted(args: list[str]) -> None:
    refuse_repeats(click.Context(COMMANDS["train"]), args)
