"""The manual's commands can be pasted into an interactive zsh, which is the Mac's shell.

Unlike bash, it passes a comment on as arguments, and refuses a pattern that matches no file.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from manual import PAGES, ROOT, commands

FIRST_PAGES = ROOT / "README.md", ROOT / "docs/start/tutorial.md"
EXPANDS = re.compile(r"\$[\w(]|\{\w+,")  # on purpose: a variable, a substitution, or braces


def pasted(lines: list[str], folder: Path) -> list[tuple[str, ...]]:
    """The words that zsh makes of each line. They are printed, and no command is run."""
    zsh = shutil.which("zsh")
    if zsh is None:
        pytest.skip("needs zsh")
    quoted = (re.sub(r" (\||>>?|&&) ", r" '\1' ", line) for line in lines)
    done = subprocess.run(
        [zsh, "--no-rcs", "--interactive", "--no-zle", "--no-monitor", "--shin-stdin"],
        input="".join(f"printf '%s\\t' {line}\necho\n" for line in quoted),
        env={"HOME": "~", "PATH": str(folder), "LC_ALL": "C.UTF-8"},  # ~ expands to itself
        cwd=folder,
        capture_output=True,
        encoding="utf-8",
        timeout=60,
        check=True,
    )
    return [tuple(line.split("\t")[:-1]) for line in done.stdout.splitlines()]


def test_no_command_has_a_comment() -> None:
    """Windows's Command Prompt has no such comments either."""
    for page in PAGES:
        for command in commands(page):
            assert not any(word.startswith("#") for word in command.words), (page, command.typed)


def test_zsh_passes_on_the_words_that_the_page_shows(tmp_path: Path) -> None:
    shown = [
        command
        for page in PAGES
        for command in commands(page)
        if page in FIRST_PAGES or not EXPANDS.search(command.typed)
    ]
    assert len(shown) > 100
    assert pasted([each.typed for each in shown], tmp_path) == [each.words for each in shown]


def test_this_zsh_stumbles_over_comments_and_patterns(tmp_path: Path) -> None:
    lines = ["make test # lint", "pip install .[hivemind]"]
    assert pasted(lines, tmp_path) == [("make", "test", "#", "lint"), ()]
