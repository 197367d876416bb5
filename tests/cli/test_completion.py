"""Shell completion of commands and flags, set up as in docs/machines/resources.md."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[2] / "docs/machines/resources.md"
P2PNET = [sys.executable, "-m", "p2pnet"]


@pytest.mark.parametrize(
    ("words", "found"), [("p2pnet purg", ["purge"]), ("p2pnet join --hou", ["--hours"])]
)
def test_words_are_completed(words: str, found: list[str]) -> None:
    (variable,) = set(re.findall(r"\w+(?==bash_source)", DOCS.read_text()))
    asked = {variable: "bash_complete", "COMP_WORDS": words, "COMP_CWORD": str(words.count(" "))}
    done = subprocess.run(
        P2PNET, env={**os.environ, **asked}, capture_output=True, text=True, check=True
    )
    assert [line.partition(",")[2] for line in done.stdout.splitlines()] == found
