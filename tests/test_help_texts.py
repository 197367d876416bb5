"""The help of all commands serves a user who has installed p2pnet, and has no manual."""

from __future__ import annotations

import ast
import re
import shlex
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from manual import ROOT, all_commands, commands, inline

from p2pnet.bootstrap.link import Link
from p2pnet.cli import cli
from p2pnet.cli.help_layout import UNGROUPED_OPTIONS_MAX
from p2pnet.cli.options import SectionedCommand
from p2pnet.net import identity

MANUAL_PAGE = re.compile(r"docs/[\w/]+\.md|SECURITY\.md")


def full_help(name: str, command: click.Command) -> str:
    has_more = any(param.name == "help_all" for param in command.params)
    result = CliRunner().invoke(cli, [*name.split(), "--help-all" if has_more else "--help"])
    assert result.exit_code == 0, name
    return result.output


def visible_options(command: click.Command) -> list[click.Option]:
    return [each for each in command.params if isinstance(each, click.Option) and not each.hidden]


def test_help_lists_every_command_of_the_readme() -> None:
    readme = ROOT / "README.md"
    lines = [command.words for command in (*commands(readme), *inline(readme))]
    used = {words[1] for words in lines if words[0] == "p2pnet"} & set(cli.commands)
    shown = CliRunner().invoke(cli, ["--help"]).output
    assert "propose" in used
    assert used - set(re.findall(r"^  ([a-z-]+)  ", shown, re.MULTILINE)) == set()


def test_each_flag_is_listed_once_and_long_lists_are_grouped() -> None:
    for name, command in all_commands():
        sections = [
            re.findall(r"^  (--[\w-]+)", paragraph, re.MULTILINE)
            for paragraph in full_help(name, command).split("\n\n")
            if not paragraph.startswith(" ")  # descriptions are indented, and headings are not
        ]
        listed = [flag for section in sections for flag in section if flag != "--help"]
        assert sorted(listed) == sorted(each.opts[0] for each in visible_options(command)), name
        assert max(map(len, sections)) <= UNGROUPED_OPTIONS_MAX, name


def test_help_begins_with_an_example_that_parses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PNET_DATA_DIR", str(tmp_path))
    for file in ("ticket.txt", "club.json"):
        Path(file).touch()
    peer_id = identity.load_or_create(tmp_path / "key").peer_id
    values = {"PEER": peer_id, "KEY": peer_id, "LINK": str(Link("0" * 32, ()))}
    for name, _ in [("", cli), *all_commands()]:
        shown = CliRunner().invoke(cli, [*name.split(), "--help"]).output
        line = shown.split("\n\n")[0].splitlines()[-1]
        assert line.startswith(f"Example: p2pnet {name}")
        assert len(line) <= 80
        # bash, zsh and Windows's Command Prompt all read these words alike.
        assert re.fullmatch(r'(?:[\w./:= -]|"[^"$`!%\\]*")+', line)
        command, words = cli, [values.get(word, word) for word in shlex.split(line)[2:]]
        while isinstance(command, click.Group):
            command = command.commands[words.pop(0)]
        command.make_context(name, words).close()


def test_only_help_all_has_the_json_keys() -> None:
    for name, command in all_commands():
        shown = CliRunner().invoke(cli, [*name.split(), "--help"]).output
        assert not re.search(r'\{"|JSON[:,]|JSON (of|with)', shown), name
        keys = set(re.findall(r'"\w+"', command.help))
        assert keys <= set(re.findall(r'"\w+"', full_help(name, command))), name


def test_sections_name_only_existing_flags() -> None:
    for name, command in all_commands():
        if isinstance(command, SectionedCommand):
            named = {flag for flags in command.sections.values() for flag in flags}
            assert named <= {each.opts[0] for each in visible_options(command)}, name


def test_no_flag_is_explained_only_by_another() -> None:
    for name, command in all_commands():
        for each in visible_options(command):
            assert each.help, (name, each.opts)
            assert not re.match("Likewise|Both|As for|See |Default", each.help), (name, each.opts)


def test_no_help_cites_the_manual() -> None:
    for name, command in all_commands():
        assert not MANUAL_PAGE.search(full_help(name, command)), name


def test_no_message_cites_the_manual() -> None:
    for file in (ROOT / "p2pnet").rglob("*.py"):
        source = file.read_text()
        if not MANUAL_PAGE.search(source):
            continue
        nodes = list(ast.walk(ast.parse(source)))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Constant) and node not in docstrings:
                assert not MANUAL_PAGE.search(str(node.value)), f"{file}:{node.lineno}"


def test_commands_in_messages_can_be_pasted_into_zsh() -> None:
    """Interactive zsh has no comments, and refuses an unquoted pattern that matches no file."""
    command = re.compile(r"(?:`|\"    )(?:p2pnet|pip|uv|sudo|\w+ctl) [^`\"\n]*")
    for file in (ROOT / "p2pnet").rglob("*.py"):
        for line in command.findall(re.sub(r"\{.*?\}", "", file.read_text())):
            assert not re.search(r"[#\[*?!]", re.sub("'.*?'", "", line)), (file, line)
