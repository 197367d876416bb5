"""Every number and path that a verb takes: what is none ends in one sentence."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from p2pnet.cli import cli
from p2pnet.cli.options import FiniteFloat, Integer, apply_table_options, table_options
from p2pnet.errors import UsageError


def options_of(
    command: click.Command, path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], click.Option]]:
    if isinstance(command, click.Group):
        for name, inner in command.commands.items():
            yield from options_of(inner, (*path, name))
    for param in command.params:
        if isinstance(param, click.Option):
            yield path, param


NUMBERS = [
    (path, max(option.opts, key=len))
    for path, option in options_of(cli)
    if isinstance(option.type, Integer | FiniteFloat)
]


def refusal(*arguments: str) -> str:
    result = CliRunner().invoke(cli, arguments)
    assert result.exit_code == 2, result.output
    return result.output.splitlines()[-1]


def test_no_verb_takes_numbers_of_another_type() -> None:
    others = [
        (path, option.name)
        for path, option in options_of(cli)
        if isinstance(option.type, click.types.IntParamType | click.types.FloatParamType)
        and not isinstance(option.type, Integer | FiniteFloat)
    ]
    assert not others
    assert len(NUMBERS) > 15


@pytest.mark.parametrize(("path", "option"), NUMBERS)
@pytest.mark.parametrize("value", ["", "x", "nan", "1e999", "3 4"])
def test_what_is_no_number_is_refused(path: tuple[str, ...], option: str, value: str) -> None:
    said = refusal(*path, f"{option}={value}")
    assert option in said
    assert "number" in said or "is not in the range" in said


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("train x --data digits:train --epochs 0", "0 is not in the range 1 or more."),
        ("train x --data digits:train --batch-size 5000", "5000 is not in the range 1 to 1024."),
        ("train x --data digits:train --seed=-1", "-1 is not in the range 0 or more."),
        ("infer x --input digits:test --output {0}/no/y.npy", "{0}/no: create it first"),
        ("trace x --output {0}/no/trace.json", "{0}/no: create it first"),
    ],
)
def test_what_is_wrong_is_said_in_words_and_before_the_work(
    line: str, said: str, tmp_path: Path
) -> None:
    assert refusal(*line.format(tmp_path).split()).endswith(said.format(tmp_path))


@pytest.mark.parametrize(
    "line",
    [
        "train x --data digits:train --seed 99999999999999999999999",
        "train x --data digits:train --epochs 99999999999999999999999 --detach",
    ],
)
def test_a_number_that_no_message_holds_is_no_error_of_ours(line: str) -> None:
    result = CliRunner().invoke(cli, line.split())
    assert isinstance(result.exception, UsageError), result.output
    assert "use fewer digits" in str(result.exception)


@pytest.mark.parametrize("group", ["data", "ticket", "state"])
def test_the_list_of_verbs_has_whole_sentences(group: str) -> None:
    shown = CliRunner().invoke(cli, [*group.split(), "--help"], terminal_width=80).output
    assert "..." not in shown.partition("Commands:")[2]
    assert max(map(len, shown.splitlines())) <= 80


@pytest.mark.parametrize("verb", ["join", "members", "train"])
def test_an_unset_variable_is_not_the_current_directory(verb: str) -> None:
    assert "is a variable unset?" in refusal(verb, "--data-dir=")


def test_no_path_of_any_verb_may_be_empty() -> None:
    assert not [it for it in options_of(cli) if type(it[1].type) is click.Path]
    assert "is a variable unset?" in refusal("export", "digits", "--output=")


@pytest.mark.parametrize("verb", ["service show", "join --service", "train x --data"])
def test_a_name_that_is_too_long_for_a_file_is_no_error_of_ours(verb: str) -> None:
    result = CliRunner().invoke(cli, [*verb.split(), "a" * 5000])
    assert isinstance(result.exception, UsageError)


def test_the_help_that_is_named_exists() -> None:
    result = CliRunner().invoke(cli, ["config", "show", "--memory", "much"])
    assert result.exit_code == 2
    assert "Try 'p2pnet join --help'" in result.output


@pytest.mark.parametrize(
    ("given", "ref"),
    [
        (["--data", "a.csv"], "a.csv"),
        (["--data", "a.csv", "--label", "to pay"], "a.csv#label=to%20pay"),
        (["--columns", 'x, "a,b"', "--data", "a.csv[:9]"], "a.csv#columns=x,a%2Cb[:9]"),
    ],
)
def test_columns_become_a_part_of_the_data(given: list[str], ref: str) -> None:
    @click.command()
    @table_options
    @click.option("--data", callback=apply_table_options)
    def verb(data: str) -> None:
        click.echo(data)

    assert CliRunner().invoke(verb, given).output == f"{ref}\n"
