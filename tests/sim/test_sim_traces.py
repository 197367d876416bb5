"""Golden traces: one small run of each scenario, to detect unintended changes of behavior.

After an intended change to what a core decides, or when, regenerate them with `python
tests/sim/test_sim_traces.py`, and explain why in the commit.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from p2pnet.sim.scenarios import SCENARIOS

TRACES = Path(__file__).parent / "traces.json"
SEED = 7
RUNS: dict[str, tuple[int, dict[str, float]]] = {
    "accusers": (20, {"lasts_s": 2, "colluders": 4}),
    "all-reduce": (6, {}),
    "blackout": (3, {"nights": 1, "steps": 10}),
    "churn": (10, {"duration_s": 5}),
    "detection": (12, {"dead": 2}),
    "diloco": (6, {"steps": 4, "lasts_s": 600}),
    "distribution": (6, {"mbytes": 10}),
    "eclipse": (60, {"sybils": 16, "reads": 10}),
    "jobs": (8, {"duration_s": 30, "steps": 10}),
    "log": (5, {"storm_s": 4}),
    "lookups": (40, {"lookups": 10}),
    "orchestration": (6, {"storm_s": 6}),
    "partition": (8, {"apart_s": 20, "steps": 10}),
    "pauses": (12, {"lasts_s": 10}),
    "race": (5, {}),
    "relocation": (8, {"jobs": 1, "steps": 10}),
    "spread": (20, {"watched_s": 5}),
    "stalls": (6, {"steps": 10}),
    "standing": (50, {"false": 10, "rounds": 10}),
    "swarm": (8, {}),
    "takeover": (5, {"point": 3}),
    "year": (3, {"days": 2, "steps": 2, "last_day_s": 1}),
}


def trace(name: str) -> str:
    nodes, options = RUNS[name]
    return SCENARIOS[name].play(nodes, SEED, options).trace


def test_every_scenario_has_its_trace() -> None:
    names = list(SCENARIOS)
    names.remove("community")  # its DHT keys follow from weights, and so from the CPU's rounding
    assert sorted(RUNS) == sorted(names) == sorted(json.loads(TRACES.read_text()))


@pytest.mark.skipif(
    sys.version_info[:2] != (3, 11), reason="asyncio runs tasks in another order in each version"
)
@pytest.mark.parametrize("name", RUNS)
def test_trace_is_unchanged(name: str) -> None:
    assert trace(name) == json.loads(TRACES.read_text())[name]


if __name__ == "__main__":
    TRACES.write_text(json.dumps({name: trace(name) for name in RUNS}, indent=1) + "\n")
