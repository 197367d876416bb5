"""Extracts the documentation's examples, for the tests that run or check them."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import click

from p2pnet.cli import cli

ROOT = Path(__file__).resolve().parents[2]
PAGES = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md"))]
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", flags=re.DOTALL | re.MULTILINE)
SHELL = ("console", "sh", "")


@dataclass(frozen=True)
class Command:
    """A command in a console block. `typed` is its text, and `output` has the lines below it."""

    words: tuple[str, ...]
    output: str = ""
    typed: str = ""

    def __str__(self) -> str:
        return shlex.join(self.words)


def blocks(page: Path, *languages: str) -> list[str]:
    """The page's code blocks in these languages."""
    return [text for language, text in _BLOCK.findall(page.read_text()) if language in languages]


def commands(page: Path) -> Iterator[Command]:
    """The shell commands in a page's code blocks."""
    for text in blocks(page, *SHELL):
        prompt = "$ " if text.startswith("$ ") else ""
        for line in re.split(rf"^{re.escape(prompt)}", text, flags=re.MULTILINE)[1:]:
            typed, _, output = line.replace("\\\n", "").partition("\n")
            if words := shlex.split(typed):
                yield Command(tuple(words), output, typed)


def inline(page: Path) -> Iterator[Command]:
    """The p2pnet commands in a page's prose: `p2pnet COMMAND …`, or `COMMAND --flag …`."""
    prose = _BLOCK.sub("", page.read_text()).replace("\\|", "|")
    for code in re.findall(r"`([a-z][^`]*)`", prose):
        first, *rest = code.split()
        if first == "p2pnet" and rest:
            yield Command((first, *rest))
        elif first in cli.commands and any(word.startswith("--") for word in rest):
            yield Command(("p2pnet", first, *rest))


def all_commands(group: click.Group = cli, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    """Each command and group of commands, with its full name."""
    for name, command in group.commands.items():
        yield prefix + name, command
        if isinstance(command, click.Group):
            yield from all_commands(command, f"{prefix}{name} ")
