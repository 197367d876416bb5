"""Invalid numbers and paths in any command's options are refused in one sentence."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from p2pnet import AsyncClient
from p2pnet.cli import cli
from p2pnet.cli.input_options import apply_table_options, table_options
from p2pnet.cli.options import FiniteFloat, Integer, data_dir_option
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


def test_data_dir_may_begin_with_a_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path))

    @click.command()
    @data_dir_option
    def show(data_dir: Path) -> None:
        click.echo(data_dir)

    shown = CliRunner().invoke(show, ["--data-dir=~/node"])
    assert shown.stdout.strip() == str(tmp_path / "node")
    assert AsyncClient(data_dir="~/node").runs == tmp_path / "node" / "runs"


def test_all_numeric_options_use_our_types() -> None:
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
def test_non_numbers_are_refused(path: tuple[str, ...], option: str, value: str) -> None:
    message = refusal(*path, f"{option}={value}")
    assert option in message
    assert "number" in message or "is not in the range" in message


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("train x --data digits:train --epochs 0", "0 is not in the range 1 or more."),
        ("train x --data digits:train --batch-size 5000", "5000 is not in the range 1 to 1024."),
        ("train x --data digits:train --seed=-1", "-1 is not in the range 0 or more."),
        ("infer x --input digits:test --output {0}/no/y.npy", "{0}/no: create it first"),
        ("trace x --output {0}/no/trace.json", "{0}/no: create it first"),
    ],
)
def test_invalid_values_are_explained_before_any_work(
    line: str, message: str, tmp_path: Path
) -> None:
    assert refusal(*line.format(tmp_path).split()).endswith(message.format(tmp_path))


@pytest.mark.parametrize(
    "line",
    [
        "train x --data digits:train --seed 99999999999999999999999",
        "train x --data digits:train --epochs 99999999999999999999999 --detach",
    ],
)
def test_numbers_too_large_for_protobuf_are_usage_errors(line: str) -> None:
    result = CliRunner().invoke(cli, line.split())
    assert isinstance(result.exception, UsageError), result.output
    assert "use fewer digits" in str(result.exception)


@pytest.mark.parametrize("group", ["data", "ticket", "state"])
def test_command_summaries_are_not_truncated(group: str) -> None:
    shown = CliRunner().invoke(cli, [*group.split(), "--help"], terminal_width=80).output
    assert "..." not in shown.partition("Commands:")[2]
    assert max(map(len, shown.splitlines())) <= 80


@pytest.mark.parametrize("words", ["join", "members", "train"])
def test_an_unset_variable_is_not_the_current_directory(words: str) -> None:
    assert "is a variable unset?" in refusal(words, "--data-dir=")


def test_empty_paths_are_refused() -> None:
    assert not [found for found in options_of(cli) if type(found[1].type) is click.Path]
    assert "is a variable unset?" in refusal("export", "digits", "--output=")


@pytest.mark.parametrize("words", ["service show", "join --dedicated --service", "train x --data"])
def test_overlong_file_names_are_usage_errors(words: str, tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, [*words.split(), "a" * 5000, f"--data-dir={tmp_path}"])
    assert isinstance(result.exception, UsageError)


def test_errors_point_to_the_right_help() -> None:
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
def test_table_options_are_added_to_the_data_reference(given: list[str], ref: str) -> None:
    @click.command()
    @table_options
    @click.option("--data", callback=apply_table_options)
    def command(data: str) -> None:
        click.echo(data)

    assert CliRunner().invoke(command, given).output == f"{ref}\n"
