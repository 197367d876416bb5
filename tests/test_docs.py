"""Every file, section, command and key that the documentation names exists."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import click
import pytest
import yaml
from manual import PAGES, ROOT, blocks, commands, inline

from p2pnet.cli import cli
from p2pnet.cli.node.config_file import read_config
from p2pnet.cli.node.join import join
from p2pnet.graph.spec import load_spec

# Defaults for the keys that excerpts of specs omit.
REST = {
    "name": "excerpt",
    "nodes": [{"id": "fc", "type": "Linear", "config": {"in_features": 64, "out_features": 10}}],
    "optimizer": {"type": "SGD", "lr": 0.1},
}
VECTOR = {"inputs": {"x": {"shape": [64]}}, "loss": {"id": "loss", "type": "CrossEntropyLoss"}}
IMAGE = {"inputs": {"x": {"shape": [16, 8, 8]}}, "loss": {"id": "loss", "type": "MSELoss"}}


def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as GitHub generates them."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    titles = re.findall(r"^#+ (.+)$", text, flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).strip().replace(" ", "-") for title in titles}


def found(pattern: str) -> list[tuple[Path, Any]]:
    """All matches in the manual, with their pages. Fails if there is none to check."""
    texts = ((page, page.read_text()) for page in PAGES)
    matches = [
        (page, each) for page, text in texts for each in re.findall(pattern, text, re.MULTILINE)
    ]
    assert matches
    return matches


def test_every_link_resolves() -> None:
    for page, (target, anchor) in found(r"\]\((?!https?:)([^)#\s]*)(?:#([^)\s]+))?\)"):
        file = page.parent / target if target else page
        assert file.exists(), f"{page.name}: {target}"
        if anchor:
            assert anchor in anchors(file), f"{page.name}: {target}#{anchor}"


def test_every_module_and_test_that_is_named_exists() -> None:
    named = found(r"\b(?:p2pnet|tests|benchmarks|examples)/[a-z0-9_/]+\.py\b")
    assert [(page.name, path) for page, path in named if not (ROOT / path).exists()] == []


def test_every_test_that_is_named_exists() -> None:
    files = {file.stem for file in (ROOT / "tests").rglob("test_*.py")}
    named = {name for _, name in found(r"`(?:tests/[\w/]*)?(test_\w+)(?:\.py)?`")}
    assert named - files <= {"test_x", "test_x_what", "test_rNN_name"}


def test_every_page_that_the_source_names_exists() -> None:
    folders = ("p2pnet", "benchmarks", "examples")
    files = [ROOT / "Makefile", *(file for name in folders for file in (ROOT / name).rglob("*.py"))]
    named = {
        page
        for file in files
        if file.parent.name != "v1"  # generated, perhaps from an earlier commit
        for page in re.findall(r"(?<![\w/])docs/[\w/]+\.md", file.read_text())
    }
    assert named
    assert {page for page in named if not (ROOT / page).exists()} == set()


def test_the_readme_lists_every_page() -> None:
    """The site's table of contents is generated from this list."""
    rows = re.findall(r"^\| \*\*.*", (ROOT / "README.md").read_text(), flags=re.MULTILINE)
    pages = {page.relative_to(ROOT).as_posix() for page in (ROOT / "docs").rglob("*.md")}
    assert pages - {*re.findall(r"docs/[\w/]+\.md", "".join(rows))} == set()


def test_names_of_test_files_are_unique() -> None:
    names = [file.name for file in (ROOT / "tests").rglob("test_*.py")]
    assert sorted(names) == sorted({*names})  # pytest imports them by name


def unknown_words(words: tuple[str, ...]) -> list[str]:
    """The subcommand or flags in a command line that p2pnet does not have."""
    command: click.Command = cli
    rest = [*words[1:]]
    while isinstance(command, click.Group) and rest and rest[0] in command.commands:
        command = command.commands[rest.pop(0)]
    if isinstance(command, click.Group) and rest and rest[0][0].islower():
        return rest[:1]
    flags = {"-h", "--help", *(flag for param in command.params for flag in param.opts)}
    flags.update(flag for param in command.params for flag in param.secondary_opts)
    return [word for word in rest if word.startswith("-") and word.partition("=")[0] not in flags]


def test_every_command_exists_with_its_flags() -> None:
    targets = re.findall(r"^(\w+):", (ROOT / "Makefile").read_text(), flags=re.MULTILINE)
    for command in (each for page in PAGES for each in (*commands(page), *inline(page))):
        match command.words:
            case ("p2pnet", *_):
                assert unknown_words(command.words) == [], command
            case ("make", target, *_):
                assert target in targets, command


@pytest.mark.parametrize(
    "text", [text for page in PAGES for text in blocks(page, "yaml") if "scrape" not in text]
)
def test_every_spec_is_valid(text: str) -> None:
    load_spec({**REST, **(IMAGE if "Conv2d" in text else VECTOR), **yaml.safe_load(text)})


def test_the_configuration_is_valid(tmp_path: Path) -> None:
    [text] = blocks(ROOT / "docs/machines/resources.md", "toml")
    (tmp_path / "config.toml").write_text(text)
    assert read_config(tmp_path / "config.toml", join)["memory"] == "4GiB"


def test_every_program_can_be_parsed() -> None:
    for page in PAGES:
        for text in blocks(page, "python"):
            compile(text, page.name, "exec")
