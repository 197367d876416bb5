"""Placement and `plan` count the compute workers that a network's shape can use."""

from __future__ import annotations

from dataclasses import replace

import pytest
from split_specs import tagger

from p2pnet.graph.spec import load_spec
from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator.placement.cost_model import HostView, predict
from p2pnet.orchestrator.placement.placer import place
from p2pnet.orchestrator.placement.report import plan_json

SPLIT, WHOLE = load_spec(tagger(batch_max=32)), load_spec(tagger(batch_max=32, micro_batches=1))


def host(name: str, workers: int, gflops: float = 50.0, machine: str = "") -> HostView:
    return HostView(name, workers, 1 << 34, gflops, machine=machine, workers=workers)


@pytest.mark.parametrize(("workers", "factor"), [(2, 2), (3, 8 / 3), (8, 8), (16, 8)])
def test_workers_share_the_micro_batches(workers: int, factor: float) -> None:
    placed = dict.fromkeys(SPLIT.vnodes(), "a")
    one, many = (predict(SPLIT, [host("a", n)], placed, batch_size=32) for n in (1, workers))
    assert one.step_s / many.step_s == pytest.approx(factor)


def test_many_slow_cores_win_only_if_the_shape_can_use_them() -> None:
    hosts = [host("fast", 1, 80.0), host("wide", 8)]
    assert place(SPLIT, hosts)["a"] == "wide"
    assert place(WHOLE, hosts)["a"] == "fast"


def test_nodes_that_share_their_cores_form_no_pipeline() -> None:
    hosts = [host(name, 2, machine="one") for name in "ab"]
    assert len(set(place(SPLIT, hosts).values())) == 1


def test_plan_says_how_to_use_idle_cores_and_chooses_no_shape_by_them() -> None:
    member = replace(MemberView("a", True, True, (), 4.0, 1 << 34, 0, 50.0, 0), workers=4)
    found = plan_json(WHOLE, [member], batch_size=32)
    advice = "write `micro_batches: 8` in its spec to use more"
    assert found["workers"] == {"used": 1, "offered": 4, "advice": advice}
    assert found["predicted"]["pipelined"] is None
    assert plan_json(SPLIT, [member], batch_size=32)["workers"]["used"] == 4
