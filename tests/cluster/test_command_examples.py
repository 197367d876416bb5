"""The examples in the table of commands in docs/cli.md work."""

from __future__ import annotations

from pathlib import Path

import pytest
from command_examples import run_all

pytestmark = pytest.mark.more


def test_each_example_succeeds_and_prints_its_result(tmp_path: Path) -> None:
    for example, output in run_all(tmp_path):
        assert output.strip(), example
        assert example.shows in output, example
