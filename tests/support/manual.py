"""The examples of the documentation, for the tests that try them."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import click

from p2pnet.cli import cli

ROOT = Path(__file__).resolve().parents[2]
PAGES = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").glob("*.md"))]
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", flags=re.DOTALL | re.MULTILINE)
SHELL = ("console", "sh", "")
VERBS = ROOT / "docs" / "cli.md"
VERBS_BEGIN = "<!-- verbs: written by `python tests/cluster/command_examples.py` -->\n"
VERBS_END = "<!-- end of verbs -->"


@dataclass(frozen=True)
class Command:
    """A line of a console block, without its comment; `says`: the lines below it."""

    words: tuple[str, ...]
    says: str = ""

    def __str__(self) -> str:
        return shlex.join(self.words)


def blocks(page: Path, *languages: str) -> list[str]:
    """The page's code blocks in these languages."""
    return [text for language, text in _BLOCK.findall(page.read_text()) if language in languages]


def commands(page: Path) -> Iterator[Command]:
    """What the page has people type into a shell."""
    for text in blocks(page, *SHELL):
        prompt = "$ " if text.startswith("$ ") else ""
        for line in re.split(rf"^{re.escape(prompt)}", text, flags=re.MULTILINE)[1:]:
            typed, _, says = line.replace("\\\n", "").partition("\n")
            if words := shlex.split(typed, comments=True):
                yield Command(tuple(words), says)


def inline(page: Path) -> Iterator[Command]:
    """Commands of p2pnet within the page's sentences: `p2pnet VERB …`, or `VERB --flag …`."""
    prose = _BLOCK.sub("", page.read_text()).replace("\\|", "|")
    for code in re.findall(r"`([a-z][^`]*)`", prose):
        first, *rest = code.split()
        if first == "p2pnet" and rest:
            yield Command((first, *rest))
        elif first in cli.commands and any(word.startswith("--") for word in rest):
            yield Command(("p2pnet", first, *rest))


def verbs(group: click.Group = cli, path: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
    """Each verb, and how its help begins."""
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from verbs(command, (*path, name))
        elif not command.hidden:
            help_text = command.get_short_help_str(1000).rstrip(".")
            yield " ".join((*path, name)), re.split("[,:;]", help_text)[0]


def verb_of(example: str) -> str:
    """The verb that an example begins with."""
    words = example.split()
    found = (verb for verb, _ in verbs() if words[: len(verb.split())] == verb.split())
    return max(found, key=len, default="")


def table_of_verbs() -> str:
    """What `python tests/cluster/command_examples.py` has written into the manual."""
    return VERBS.read_text().partition(VERBS_BEGIN)[2].partition(VERBS_END)[0]
