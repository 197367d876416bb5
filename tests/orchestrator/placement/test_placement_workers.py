"""Placement and `plan` count the compute workers that a network's shape can use."""

from __future__ import annotations

from dataclasses import replace

import pytest
from split_specs import tagger
from tiny_language import language_graph

from p2pnet.graph import default_split, tiles
from p2pnet.graph.spec import load_spec
from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator.placement import cost_model, parallelism
from p2pnet.orchestrator.placement.cost_model import HostView, predict
from p2pnet.orchestrator.placement.parallelism import Parallelism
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


@pytest.mark.parametrize(
    ("packs", "workers", "time"), [(1, 1, 1), (1, 2, 0.6), (1, 16, 0.4), (2, 2, 1), (3, 2, 1.6)]
)
def test_only_idle_workers_take_tiles(packs: int, workers: int, time: float) -> None:
    step = Parallelism(packs, 8, tiles=4, serial=0.2)
    assert step.speedup(workers) == pytest.approx(packs / time)


def test_one_pack_uses_several_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(default_split, "CALL_FLOPS_MIN", 0)
    monkeypatch.setattr(tiles, "_COLUMNS", 1)
    monkeypatch.setattr(cost_model, "VNODE_NS", 0)
    monkeypatch.setattr(parallelism, "_SERIAL", 10**9)
    monkeypatch.setattr(parallelism, "_SERIAL_WIDTH", 4 * 10**9)
    member = MemberView("a", True, True, (), 4.0, 1 << 34, 0, 0.01, 0)
    alone, shared = (
        plan_json(language_graph(max_length=8), [replace(member, workers=workers)], batch_size=1)
        for workers in (1, 4)
    )
    assert (alone["workers"]["used"], shared["workers"]["used"]) == (1, 4)
    speedup = alone["predicted"]["step_ms"] / shared["predicted"]["step_ms"]
    assert speedup == pytest.approx(1 / (0.25 + 0.75 / 4), rel=0.01)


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
