"""The README's figures and replies equal their sources."""

from __future__ import annotations

import re

import pytest
from manual import ROOT, commands

FIGURE = re.compile(r"(?<![\w.])\d+(?:[.,]\d+)*[MB]?\b(?: [KMG]iB)?")


def section(page: str, title: str) -> str:
    return (ROOT / page).read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]


def cited_figures() -> list[tuple[str, str, list[str]]]:
    """The rows of the README's table: the page and section that each links to, and its figures."""
    rows = re.findall(r"^\| \[.*", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert len(rows) >= 4
    found = []
    for row in rows:
        [(page, anchor)] = re.findall(r"\]\((.+?)#(.+?)\)", row)
        found.append((page, anchor, FIGURE.findall(re.sub(r"\]\(.+?\)", "", row))))
    return found


@pytest.mark.parametrize(("page", "anchor", "figures"), cited_figures())
def test_the_readme_copies_its_figures(page: str, anchor: str, figures: list[str]) -> None:
    source = section(page, anchor.replace("-", " ").capitalize())
    assert figures
    assert set(figures) <= set(FIGURE.findall(source))


def test_the_readme_copies_the_replies_of_the_tutorial() -> None:
    chats = (each for each in commands(ROOT / "docs/start/tutorial.md") if "chat" in each.words)
    before, after, *_ = chats
    assert before.words[-1] == after.words[-1]
    for cell in (before.words[-1], before.output, after.output):
        assert f"| {cell.strip()} |" in (ROOT / "README.md").read_text()
