"""Every test is run by exactly one of `make test`, `make more` and `make release-check`."""

from __future__ import annotations

import argparse
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
TARGETS = ("test", "more", "release-check")


def selections(target: str) -> list[str]:
    """The marker expressions of a target's pytest commands, which must not select otherwise."""
    command = ["make", "--dry-run", "--no-print-directory", "MAKE=true", target]
    env = {**os.environ, "MAKEFLAGS": ""}
    recipe = subprocess.check_output(command, cwd=ROOT, env=env, text=True)
    parser = argparse.ArgumentParser()
    for option in ("-m", "-n", "--dist"):
        parser.add_argument(option)
    found = []
    for arguments in re.findall(r"^\S*/pytest (.*)", recipe, re.MULTILINE):
        known, others = parser.parse_known_args(shlex.split(arguments))
        assert set(others) <= {"--no-loadscope-reorder"}, f"make {target} selects by {others}"
        found.append(known.m)
    return found


def test_every_collected_test_belongs_to_one_target(collected: list[pytest.Item]) -> None:
    expressions = [compile(one, target, "eval") for target in TARGETS for one in selections(target)]
    for item in collected:
        runs = sum(
            eval(code, {name: bool(item.get_closest_marker(name)) for name in code.co_names})
            for code in expressions
        )
        assert runs == 1, f"{item.nodeid} is selected {runs} times"


def test_every_file_with_tests_is_collected() -> None:
    for file in (ROOT / "tests").rglob("*.py"):
        if re.search(r"^(async )?def test_", file.read_text(), re.MULTILINE):
            assert file.name.startswith("test_"), file


def test_ci_runs_the_first_two_targets() -> None:
    assert {"test", "more"} <= set(
        re.findall(r"\bmake ([\w-]+)$", (ROOT / ".ci/run").read_text(), re.M)
    )
