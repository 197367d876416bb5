"""`replicas: auto` adds replicas only where predictions or measurements show a speedup."""

from __future__ import annotations

from dataclasses import replace

import pytest
from split_specs import tagger

from p2pnet.gossip.vivaldi import Coordinate
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import compile_graph
from p2pnet.graph.settings import AUTO, Draft, Settings, TensorSpec
from p2pnet.graph.spec import load_spec
from p2pnet.orchestrator.controller_events import MakePlan, Planned, Purpose
from p2pnet.orchestrator.placement.cost_model import HostView, batch_size_of
from p2pnet.orchestrator.placement.planner import PlacementPlanner
from p2pnet.orchestrator.placement.replicas import (
    ReplicatedStep,
    fastest_replication,
    full_replicas,
    place_replicas,
)

HOME, LAN = (2_400_000, 12_000_000), (110_000_000, 110_000_000)


def wide(exchange: str = "raw") -> CompiledGraph:
    """8.4 million parameters; a step of 1024 samples takes 21 s at 2.5 GFLOP/s."""
    linear = {"in_features": 1024, "out_features": 1024}
    return compile_graph(
        name="wide",
        inputs={"x": TensorSpec((1024,))},
        nodes=[Draft(f"fc{n}", "Linear", linear, (f"fc{n - 1}" if n else "x",)) for n in range(8)],
        loss=Draft("loss", "MSELoss", {}, ("fc7",)),
        optimizer="SGD",
        optimizer_config={},
        settings=Settings(
            batch_max=1024, micro_batches=4, lanes=4, replicas=AUTO, exchange=exchange
        ),
    )


def hosts(line: tuple[int, int], count: int = 2, apart_s: float = 0.05) -> list[HostView]:
    up, down = line
    return [
        HostView(
            f"p{n}", 1.0, 8 << 30, 2.5, ip_group=f"g{n}", up_bytes_per_s=up, down_bytes_per_s=down,
            near_bytes_per_s=up, coordinate=Coordinate((apart_s * n, 0.0, 0.0, 0.0), 1e-5, 0.1),
        )
        for n in range(count)
    ]  # fmt: skip


def chosen(graph: CompiledGraph, there: list[HostView]) -> ReplicatedStep:
    return fastest_replication(graph, there, current={})


@pytest.mark.parametrize(
    ("exchange", "line", "apart_s", "replicas"),
    [
        ("raw", HOME, 0.05, 1),
        ("raw", LAN, 0.05, 2),
        ("raw", LAN, 0.0, 2),
        ("raw", (0, 0), 0.05, 1),  # not measured yet
    ],
)
def test_replicas_are_added_only_if_links_can_carry_the_gradients(
    exchange: str, line: tuple[int, int], apart_s: float, replicas: int
) -> None:
    found = chosen(wide(exchange), hosts(line, apart_s=apart_s))
    assert found.count == replicas
    alone = chosen(wide(exchange), hosts(line)[:1])
    assert found.step_s <= alone.step_s


def test_replica_placement_prefers_a_fast_all_reduce_to_a_fast_host() -> None:
    near, home = hosts(LAN, apart_s=0.0), replace(hosts(HOME, 3)[2], gflops=5.0)
    there = [replace(near[0], gflops=5.2), near[1], home]
    assert {*place_replicas(wide(), there, current={}, count=2).values()} == {("p0", "p1")}


def planned(
    planning: PlacementPlanner, before: Planned, pace: tuple[float, int], now: float
) -> Planned:
    asked = MakePlan(Purpose.IMPROVE, before.replicas or {}, (), pace=pace)
    return planning.plan(asked, hosts(LAN), now)


def copies_in(found: Planned) -> int:
    assert found.replicas is not None
    return full_replicas(found.replicas)


def test_replica_that_slows_steps_is_dropped_and_not_retried_soon() -> None:
    planning = PlacementPlanner(wide())
    two = planning.plan(MakePlan(Purpose.PLACE, {}, ()), hosts(LAN), 0.0)
    assert copies_in(two) == 2
    assert planned(planning, two, (11.5, 1024), 60.0).replicas is None, "as forecast"
    # Other traffic makes steps five times slower. A single host would take 21 s.
    slow = PlacementPlanner(wide())
    one = slow.plan(MakePlan(Purpose.PLACE, {}, ()), hosts(LAN)[:1], 0.0)
    assert copies_in(planned(slow, one, (21.5, 1024), 30.0)) == 2
    back = planned(slow, two, (53.0, 1024), 90.0)
    assert copies_in(back) == 1
    assert "costs more time than it saves" in back.reason
    assert planned(slow, back, (21.5, 1024), 120.0).replicas is None
    again = planned(slow, back, (21.5, 1024), 4000.0)
    assert copies_in(again) == 2, "after an hour it is tried again"


def test_small_batches_get_no_replicas() -> None:
    planning = PlacementPlanner(wide())
    one = planning.plan(MakePlan(Purpose.PLACE, {}, ()), hosts(LAN)[:1], 0.0)
    assert planned(planning, one, (0.3, 8), 30.0).replicas is None


def test_tokens_of_a_step_are_not_taken_for_its_batch_size() -> None:
    """With 64 times the samples, the all-reduce would be worth its time."""
    graph = load_spec(tagger(tokens=64, width=2048, batch_max=4, lanes=2, replicas="auto"))
    planning = PlacementPlanner(graph)
    one = planning.plan(MakePlan(Purpose.PLACE, {}, ()), hosts(HOME), 0.0)
    assert copies_in(one) == 1
    again = MakePlan(Purpose.IMPROVE, one.replicas or {}, (), pace=(2.5, 4 * 64))
    assert planning.plan(again, hosts(HOME), 30.0).replicas is None


@pytest.mark.parametrize(("predictions", "samples"), [(0, 0), (1, 1), (256, 4), (250, 4)])
def test_batch_size_follows_from_the_predictions(predictions: int, samples: int) -> None:
    assert batch_size_of(load_spec(tagger(tokens=64)), predictions) == samples
    assert batch_size_of(wide(), predictions) == predictions
