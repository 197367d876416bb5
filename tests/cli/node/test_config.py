"""The configuration file: its precedence, and its error messages."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from p2pnet.bootstrap.link import Link
from p2pnet.cli import cli
from p2pnet.cli.node.config_file import read_config
from p2pnet.cli.node.join import join
from p2pnet.errors import UsageError

FILE = """# A laptop
memory = "4GiB"
hours = "22:00-07:00"
threads = 2
cpus = 1.5
dedicated = true
api = true
bootstrap = ["/ip4/192.0.2.1/tcp/1", "peers.txt"]
listen = "/ip4/127.0.0.1/tcp/0"
"""


@pytest.fixture(autouse=True)
def no_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("P2PNET_DATA_DIR", "P2PNET_BOOTSTRAP", "P2PNET_DEDICATED", "P2PNET_KAD_PROTOCOL"):
        monkeypatch.delenv(name, raising=False)


def shown(*flags: str) -> dict[str, tuple[Any, str]]:
    """Returns the value and source of each key, from `config show`."""
    result = CliRunner().invoke(cli, ["config", "show", "--json", *flags])
    assert result.exit_code == 0, result.output
    return {row["key"]: (row["value"], row["from"]) for row in json.loads(result.output)}


def parsed(*flags: str) -> click.Context:
    return join.make_context("join", list(flags))


def test_flags_override_the_file_and_the_file_overrides_defaults(tmp_path: Path) -> None:
    file = tmp_path / "config.toml"
    file.write_text(FILE)
    context = parsed("--data-dir", str(tmp_path), "--threads", "1")
    assert context.params["memory"] == 4 << 30
    assert str(context.params["hours"]) == "22:00-07:00"
    assert context.params["threads"] == 1
    assert context.params["cpus"] == 1.5
    assert context.params["dedicated"] is True
    assert context.params["api"] == "127.0.0.1:8000"
    assert context.params["bootstrap"] == ("/ip4/192.0.2.1/tcp/1", "peers.txt")
    assert context.params["listen"] == ("/ip4/127.0.0.1/tcp/0",)
    assert context.params["relay_bytes_per_s"] == 1.25e6
    output = shown("--data-dir", str(tmp_path), "--threads", "1")
    assert output["memory"] == ("4GiB", str(file))
    assert output["threads"] == ("1", "flag")
    assert output["relay"] == ("10Mbit", "default")
    assert output["device"] == ("auto", "default")


def test_an_environment_variable_overrides_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "config.toml").write_text('bootstrap = "peers.txt"\ndedicated = true\n')
    monkeypatch.setenv("P2PNET_DATA_DIR", str(tmp_path))
    monkeypatch.setenv("P2PNET_BOOTSTRAP", "others.txt")
    monkeypatch.setenv("P2PNET_DEDICATED", "0")
    output = shown()
    assert output["bootstrap"] == ("others.txt", "environment")
    assert output["data-dir"] == (str(tmp_path), "environment")
    assert output["dedicated"] == (False, "environment")
    assert parsed().params["bootstrap"] == ()  # `join` reads the variable


def test_a_file_elsewhere_may_name_the_data_dir(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(f'data-dir = "{tmp_path / "node"}"\n')
    assert parsed("--config", str(file)).params["data_dir"] == tmp_path / "node"
    file.rename(tmp_path / "config.toml")
    with pytest.raises(UsageError, match="only be in a file that --config names"):
        parsed("--data-dir", str(tmp_path))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_file_may_have_any_common_encoding(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes(FILE.replace("\n", "\r\n").encode(encoding))
    assert read_config(file, join)["memory"] == "4GiB"


@pytest.mark.parametrize(
    ("text", "output"),
    [
        ("memroy = 1", "there is no 'memroy'; the nearest key is 'memory'"),
        ("grpc_port = 1", "the nearest key is 'grpc-port'"),
        ("until-eof = true", "there is no 'until-eof'"),
        ("memory = 4GiB", "strings need quotes"),
        ('memory = "much"', "memory: 'much' is not a size"),
        ("threads = 0", "threads: 0 is not in the range"),
        ("threads = [1]", "threads takes what --threads takes"),
        ("memory = true", "memory takes what --memory takes"),
        ("dedicated = 1", "dedicated is either true or false"),
        ("[memory]\nsize = 1", "memory takes what --memory takes"),
        ("bootstrap = [[1]]", "bootstrap takes what --bootstrap takes"),
        ("name = 'K\xf6ln'", "line 1 is not UTF-8"),
    ],
)
def test_mistakes_in_the_file_are_reported(tmp_path: Path, text: str, output: str) -> None:
    file = tmp_path / "node.toml"
    file.write_bytes(text.encode("latin-1"))
    with pytest.raises(UsageError) as error:
        parsed("--config", str(file))
    assert str(error.value).startswith(str(file))
    assert output in str(error.value)
    assert "\n" not in str(error.value)


def test_a_missing_file_is_an_error_only_if_named(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        parsed("--config", str(tmp_path / "none.toml"))
    parsed("--data-dir", str(tmp_path))  # the default file is optional


def test_help_needs_no_valid_file(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("?")
    result = CliRunner().invoke(cli, ["join", "--data-dir", str(tmp_path), "--help-all"])
    assert result.exit_code == 0
    assert "--config" in result.output


def test_help_fits_one_screen() -> None:
    result = CliRunner().invoke(cli, ["join", "--help"], terminal_width=78)
    assert len(result.output.splitlines()) <= 30


def test_the_name_can_be_in_the_file(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text('name = "attic"')
    assert join.make_context("join", ["--data-dir", str(tmp_path)]).params["name"] == "attic"


def test_an_invitations_secret_is_not_shown(tmp_path: Path) -> None:
    secret = "5e" * 16
    link = Link("0" * 32, ("/dnsaddr/lab.example",)).with_secret(secret)
    (tmp_path / "config.toml").write_text(f'bootstrap = ["{link}"]')
    for flags in ([], ["--json"]):
        result = CliRunner().invoke(cli, ["config", "show", "--data-dir", str(tmp_path), *flags])
        assert "0" * 32 in result.output
        assert secret not in result.output
