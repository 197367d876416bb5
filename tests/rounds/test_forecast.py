"""The predicted speedup of DiLoCo on home connections."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from small_network import SMALL
from tiny_language import CONTEXT, language_graph

import p2pnet
from p2pnet.cli.plan import _rounds_text, _text
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec
from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator.placement.cost_model import HostView, PlannedJob, Samples
from p2pnet.orchestrator.placement.report import plan_json
from p2pnet.rounds.planning.forecast import forecast

DIGITS = load_spec(Path(p2pnet.__file__).parent / "data" / "digits.yaml")
GRAPH = replace(DIGITS, rounds=30)
BATCH, STEP_S = 320, 2.0


def home(number: int, **what: int) -> HostView:
    return HostView(f"p{number}", cpus=2.0, memory_free_bytes=1 << 30, gflops=20.0, **what)  # type: ignore[arg-type]


def times(hosts: list[HostView], graph: CompiledGraph = GRAPH) -> float:
    found = forecast(graph, hosts, batch_size=BATCH, step_s=STEP_S, me="p0", job=PlannedJob())
    assert found is not None
    assert found["step_ms"] == STEP_S * 1e3
    return float(found["times"])


def test_more_peers_are_faster_until_bandwidth_runs_out() -> None:
    homes = [home(number) for number in range(8)]
    assert times(homes[:1]) == 1.0
    assert 3.8 < times(homes[:4]) < 4
    slow = [home(number, up_bytes_per_s=1_000) for number in range(8)]
    assert times(slow) < 1
    assert times(slow, replace(GRAPH, rounds=3000)) > 6


def test_peer_without_enough_memory_does_not_count() -> None:
    full = replace(home(1), memory_free_bytes=1 << 20)
    assert times([home(0), full]) == 1.0
    assert forecast(GRAPH, [full], batch_size=BATCH, step_s=0, me="p0", job=PlannedJob()) is None


def test_forecast_of_a_community_names_its_limit() -> None:
    graph = language_graph(max_length=CONTEXT, rounds={"steps": "auto"})

    def found(volunteers: int, samples: int, replays: float = 1.0, **link: int) -> dict[str, Any]:
        others = [home(1 + number) for number in range(volunteers)]
        job = PlannedJob(samples, Samples(CONTEXT), STEP_S, replays, True, others)
        return forecast(graph, [home(0, **link)], batch_size=8, step_s=0, me="p0", job=job) or {}

    eight = found(7, 10**6)
    assert (eight["trainers"], eight["machines"], eight["limit"]) == (4.23, 8, "verification")
    assert eight["seconds"] == pytest.approx(10**6 / 8 * STEP_S / 4.25, rel=0.05)
    assert found(7, 10**6, replays=0.0)["limit"] == "machines"
    assert (found(199, 0)["limit"], found(199, 0)["seconds"]) == ("slots", None)
    assert found(7, 10**4, up_bytes_per_s=10)["outlook"].endswith("alone; the limit is bandwidth")
    *_, outlook, advice, time = _rounds_text({"rounds": found(99, 40_000)})
    assert advice.endswith("--batch-size 64 would use 100, in 625 steps instead of 5000.")
    assert outlook.endswith("of 100 machines help; the limit is the job's length.")
    assert time.startswith("An epoch takes about ")
    *needs, outlook, advice, time = _rounds_text({"rounds": eight})
    assert "Each node's process takes about 370.0 MiB of memory besides." in needs
    assert advice.endswith("`p2pnet invite --machines N --registered`.")
    assert outlook.endswith("the limit is verification.")
    assert time.startswith("An epoch takes about ")


def test_plan_reports_how_many_peers_can_train_in_rounds() -> None:
    members = [
        MemberView(
            peer_id=name, alive=True, hosting=True, addrs=(), cpus=2.0, memory_bytes=1 << 30,
            memory_used_bytes=0, gflops=20.0, vnodes=0, ip_group=name,
        )
        for name in ("p0", "p1")
    ]  # fmt: skip
    graph = load_spec({**SMALL, "cut_every": 10, "rounds": {"steps": 10}})
    report = [*_text(plan_json(graph, members, batch_size=32))]
    assert any(line.startswith("Peers that can train it in rounds: 2.") for line in report)
    measured = plan_json(graph, members, batch_size=32, me="p0", step_s=STEP_S)
    assert measured["rounds"]["step_ms"] == STEP_S * 1e3
