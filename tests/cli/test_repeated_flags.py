"""An option that takes one value refuses several, in every verb."""

from __future__ import annotations

import click
import pytest
from click.testing import CliRunner
from test_public_api import verbs

from p2pnet.cli import cli
from p2pnet.cli.options import refuse_repeats

VERBS = dict(verbs(cli))


@pytest.mark.parametrize("words", VERBS)
def test_two_values_are_a_usage_error_unless_repeatable(words: str) -> None:
    verb = VERBS[words]
    for option in verb.params:
        if not isinstance(option, click.Option) or option.is_flag:
            continue
        flag = max(option.opts, key=len)
        twice = [flag, "1", f"{flag}=2"]
        if option.multiple:
            refuse_repeats(click.Context(verb), twice)
            continue
        # With --help no verb runs, even if the check is missing.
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
def test_what_drops_nothing_is_accepted(args: list[str]) -> None:
    refuse_repeats(click.Context(VERBS["train"]), args)
