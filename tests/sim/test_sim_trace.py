"""The same seed gives the same run, across processes and values of PYTHONHASHSEED."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from p2pnet.sim import scenarios
from p2pnet.sim.scenarios import SCENARIOS

# The R26 tests do the same for the scenarios swarm and orchestration.
CHURN = ["--scenario", "churn", "--nodes", "12", "--seed", "5", "--option", "duration_s=10"]


def _trace(arguments: list[str], hash_seed: str) -> str:
    output = subprocess.run(
        [sys.executable, "-m", "p2pnet", "sim", "--json", *arguments],
        env=os.environ | {"PYTHONHASHSEED": hash_seed},
        stdout=subprocess.PIPE,
        check=True,
        timeout=120,
    ).stdout
    trace: str = json.loads(output)["trace"]
    return trace


@pytest.mark.more
def test_the_trace_does_not_depend_on_the_hash_seed() -> None:
    assert _trace(CHURN, "1") == _trace(CHURN, "2")


@pytest.mark.more
def test_the_trace_depends_on_the_seed_and_not_on_what_ran_before() -> None:
    swarm = SCENARIOS["swarm"]
    first, other, again = (swarm.play(8, seed).trace for seed in (1, 2, 1))
    assert first == again != other


def test_every_scenario_is_listed_under_its_own_name() -> None:
    here = Path(scenarios.__file__).parent
    names = {path.stem.replace("_", "-") for path in here.glob("[a-z]*.py")}
    assert {name: scenario.name for name, scenario in SCENARIOS.items()} == {
        name: name for name in names
    }
