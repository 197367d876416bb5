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
#: The parts of `make release-check` that repeat tests in another environment.
REPETITIONS = ("other-cpus", "s3")


def recipe(*targets: str) -> str:
    command = ["make", "--dry-run", "--no-print-directory", "MAKE=true", *targets]
    env = {**os.environ, "MAKEFLAGS": ""}
    return subprocess.check_output(command, cwd=ROOT, env=env, text=True)


def selections() -> list[argparse.Namespace]:
    """The options of the targets' pytest commands, which may select only by marker and path."""
    _script, *parts = recipe("release-check").splitlines()[-1].split()
    commands = recipe("test", "more", *(part for part in parts if part not in REPETITIONS))
    parser = argparse.ArgumentParser()
    parser.add_argument("path", nargs="?", default="tests")
    parser.add_argument("--ignore", action="append", default=[])
    parser.add_argument("-m", dest="markers", type=lambda text: compile(text, "-m", "eval"))
    for option in ("-n", "-o", "--dist", "--max-worker-restart", "--durations"):
        parser.add_argument(option)
    for option in ("-s", "--no-loadscope-reorder"):
        parser.add_argument(option, action="store_true")
    found = re.findall(r"^(?:PYTHONPATH=\S+ )?\S*/pytest (.*)", commands, re.MULTILINE)
    return [parser.parse_args(shlex.split(arguments)) for arguments in found]


def is_in(item: pytest.Item, path: str) -> bool:
    return item.nodeid.startswith((f"{path}/", f"{path}::"))


def is_selected(item: pytest.Item, options: argparse.Namespace) -> bool:
    if not is_in(item, options.path):
        return False
    if any(is_in(item, path) for path in options.ignore):
        return False
    markers = {name: bool(item.get_closest_marker(name)) for name in options.markers.co_names}
    return eval(options.markers, markers)


def test_every_collected_test_belongs_to_one_target(collected: list[pytest.Item]) -> None:
    commands = selections()
    for item in collected:
        runs = sum(is_selected(item, options) for options in commands)
        assert runs == 1, f"{item.nodeid} is selected {runs} times"


def test_the_cases_that_are_named_for_ci_exist(collected: list[pytest.Item]) -> None:
    """Otherwise renaming a case would silently take it out of CI."""
    ids = {item.nodeid for item in collected}
    for item in collected:
        for marker in item.iter_markers("ci_cases"):
            function = item.nodeid.partition("[")[0]
            assert not {f"{function}[{case}]" for case in marker.args} - ids


def test_every_file_with_tests_is_collected() -> None:
    for file in (ROOT / "tests").rglob("*.py"):
        if re.search(r"^(async )?def test_", file.read_text(), re.MULTILINE):
            assert file.name.startswith("test_"), file


def test_ci_runs_the_first_two_targets() -> None:
    assert {"test", "more"} <= set(
        re.findall(r"\bmake ([\w-]+)$", (ROOT / ".ci/run").read_text(), re.M)
    )
