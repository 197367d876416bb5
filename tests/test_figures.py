"""The README's figures equal their sources."""

from __future__ import annotations

import re

import pytest
from manual import ROOT

FIGURE = re.compile(r"(?<![\w.])\d+(?:[.,]\d+)*[MB]?\b(?: [KMG]iB)?")


def section(page: str, title: str) -> str:
    return (ROOT / page).read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]


def cited_figures() -> list[tuple[str, str, list[str]]]:
    """The rows of the README's table: the page and section that each links to, and its figures."""
    rows = re.findall(r"^\| \[.*", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert len(rows) >= 5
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
