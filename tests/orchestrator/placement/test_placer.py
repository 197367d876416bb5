"""Placement minimizes the step time within the available memory.

So a slow link never makes a network slower, and the same members give the same plan.
"""

from __future__ import annotations

import collections
import itertools
import os
import random
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from scale import examples
from tiny_language import CONTEXT, language_graph

import p2pnet
from p2pnet.base.units import parse_size
from p2pnet.errors import UsageError
from p2pnet.gossip.vivaldi import Coordinate
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import compile_graph
from p2pnet.graph.memory import headroom_bytes, host_bytes, vnode_bytes
from p2pnet.graph.settings import Draft, Settings, TensorSpec
from p2pnet.graph.spec import load_spec
from p2pnet.orchestrator.controller_events import MakePlan, Purpose
from p2pnet.orchestrator.placement.cost_model import HostView, predict
from p2pnet.orchestrator.placement.out_of_memory import SwarmTooSmallError
from p2pnet.orchestrator.placement.placer import place, rejected
from p2pnet.orchestrator.placement.planner import PlacementPlanner
from p2pnet.v1.records_pb2 import Limits

GIB = 1 << 30
BATCH_MAX = 32  # the batch size that memory is reserved for
DIGITS = replace(
    load_spec(Path(p2pnet.__file__).parent / "data" / "digits.yaml"), batch_max=BATCH_MAX
)


def host(name: str, memory: int = GIB, gflops: float = 20.0, vnodes: int = 0) -> HostView:
    return HostView(name, 2.0, memory, gflops, vnodes)


def at(*axes_s: float) -> Coordinate:
    """A coordinate, in seconds of round-trip time."""
    return Coordinate((*axes_s, 0.0, 0.0, 0.0)[:4], 0.001, 0.1)


def chain(widths: list[int]) -> CompiledGraph:
    """A chain of Linear layers with these widths."""
    drafts = [
        Draft(
            f"fc{number}",
            "Linear",
            {"in_features": widths[number], "out_features": widths[number + 1]},
            (f"fc{number - 1}" if number else "x",),
        )
        for number in range(len(widths) - 1)
    ]
    return compile_graph(
        name="chain",
        inputs={"x": TensorSpec((widths[0],))},
        nodes=drafts,
        loss=Draft("loss", "MSELoss", {}, (drafts[-1].id,)),
        optimizer="Adam",
        optimizer_config={},
        settings=Settings(batch_max=BATCH_MAX),
    )


def used(graph: CompiledGraph, placement: Mapping[str, str]) -> dict[str, int]:
    taken: dict[str, int] = collections.defaultdict(int)
    for vnode, peer in placement.items():
        taken[peer] += vnode_bytes(graph, vnode)
    return taken


def test_network_that_fits_goes_on_one_host() -> None:
    hosts = [host(f"p{number}") for number in range(5)]
    placement = place(DIGITS, hosts, batch_size=32)
    assert tuple(placement) == DIGITS.vnodes()
    assert len({*placement.values()}) == 1
    assert not any(rejected(DIGITS, [host("p0")]))


@pytest.mark.parametrize("hosts_min", [2, 3, 5, 6, 9])
@pytest.mark.parametrize("apart_s", [0.0, 0.05])
def test_network_is_spread_over_hosts_min_hosts(hosts_min: int, apart_s: float) -> None:
    hosts = [
        replace(host(f"p{number}", gflops=5.0 + 11 * number), coordinate=at(number * apart_s))
        for number in range(8)
    ]
    placement = place(DIGITS, hosts, batch_size=32, hosts_min=hosts_min)
    assert len({*placement.values()}) == min(hosts_min, len(DIGITS.vnodes()))


@pytest.mark.parametrize("seed", range(20))
def test_hosts_min_also_uses_slow_and_busy_hosts(seed: int) -> None:
    chosen = random.Random(seed)
    hosts = [
        host(f"p{number}", gflops=chosen.choice([1, 5, 85]), vnodes=chosen.choice([0, 1, 12, 40]))
        for number in range(chosen.randint(2, 6))
    ]
    placement = place(DIGITS, hosts, batch_size=32, hosts_min=len(hosts))
    assert len({*placement.values()}) == len(hosts)


def test_lost_host_is_replaced_to_keep_hosts_min() -> None:
    hosts = [host(f"p{number}") for number in range(5)]
    before = place(DIGITS, hosts, batch_size=32, hosts_min=4)
    for lost in {*before.values()}:
        left = [view for view in hosts if view.peer_id != lost]
        after = place(DIGITS, left, batch_size=32, current=before, hosts_min=4)
        assert {*after.values()} == {view.peer_id for view in left}
        last = place(DIGITS, left[:2], batch_size=32, current=before, hosts_min=4)
        assert len({*last.values()}) == 2  # better than none


def test_host_with_little_memory_gets_less() -> None:
    hosts = [host(f"p{number}") for number in range(3)]
    equal = collections.Counter(place(DIGITS, hosts, batch_size=32, hosts_min=3).values())
    assert sorted(equal.values()) == [2, 2, 2]
    small = [hosts[0], hosts[1], host("p2", memory=300 << 10)]
    placement = place(DIGITS, small, batch_size=32, hosts_min=3)
    count = collections.Counter(placement.values())
    assert count["p2"] <= 1
    why = {(vnode, peer): reason for vnode, peer, reason in rejected(DIGITS, small)}
    assert why["fc1", "p2"] == "needs 580.3 KiB, has 300.0 KiB free"


def test_slow_or_busy_host_gets_less() -> None:
    wide = chain([1024] * 13)
    hosts = [host("fast", gflops=40.0), host("slow", gflops=2.0)]
    count = collections.Counter(place(wide, hosts, batch_size=256, hosts_min=2).values())
    assert 0 < count["slow"] < count["fast"] / 3
    busy = [host("idle"), host("busy", vnodes=10)]
    count = collections.Counter(place(DIGITS, busy, batch_size=32).values())
    assert count == {"idle": 6}


def test_hosts_in_different_ip_groups_are_preferred() -> None:
    hosts = [HostView(f"p{n}", 2.0, GIB, 20.0, 0, "same" if n < 5 else "other") for n in range(6)]
    two = chain([8, 8])
    for name in ("a", "b", "c", "d"):
        renamed = compile_graph(
            name=name,
            inputs=two.inputs,
            nodes=[Draft("fc0", "Linear", {"in_features": 8, "out_features": 8}, ("x",))],
            loss=Draft("loss", "MSELoss", {}, ("fc0",)),
            optimizer="Adam",
            optimizer_config={},
        )
        chosen = place(renamed, hosts, batch_size=1, hosts_min=2)
        assert "p5" in chosen.values()


def test_only_the_vnodes_of_a_lost_host_move() -> None:
    hosts = [host(f"p{number}") for number in range(5)]
    before = place(DIGITS, hosts, batch_size=32, hosts_min=5)
    counts = collections.Counter(before.values())
    for lost in sorted(counts):
        left = [
            host(
                view.peer_id,
                GIB - sum(
                    vnode_bytes(DIGITS, vnode)
                    for vnode, peer in before.items()
                    if peer == view.peer_id
                ),
                vnodes=counts[view.peer_id],
            )
            for view in hosts if view.peer_id != lost
        ]  # fmt: skip
        after = place(DIGITS, left, batch_size=32, current=before)
        moved = [vnode for vnode in before if before[vnode] != after[vnode]]
        assert moved == [vnode for vnode in before if before[vnode] == lost]
        assert lost not in after.values()


def test_best_fit_decreasing_places_what_contiguous_runs_cannot() -> None:
    graph = chain([32, 32, 512, 512])
    sizes = [vnode_bytes(graph, vnode) for vnode in graph.vnodes()]
    hosts = [host("a", max(sizes), gflops=1000.0), host("b", sum(sizes) - max(sizes))]
    placement = place(graph, hosts, batch_size=1)
    assert placement["fc2"] == "a"
    assert used(graph, placement) == {"a": hosts[0].memory_free_bytes,
                                         "b": hosts[1].memory_free_bytes}  # fmt: skip


def test_too_small_swarm_error_gives_the_shortfall() -> None:
    hosts = [host(f"p{number}", memory=400 << 10) for number in range(3)]
    with pytest.raises(SwarmTooSmallError) as error:
        place(DIGITS, hosts, batch_size=32)
    assert str(error.value) == (
        "`p2pnet join --memory 3MiB` would make room for digits: restart peer p2 with it. Now the "
        "swarm is too small: it needs 2.3 MiB, and 3 peers have 1.2 MiB free; 3 more peers with "
        "580.3 KiB free would do too"
    )
    total = host_bytes(DIGITS)
    assert error.value.shortage.memory_missing_bytes == total - 3 * (400 << 10)
    assert (error.value.shortage.peers_missing, error.value.shortage.peer_bytes) == (
        3, vnode_bytes(DIGITS, "fc1"),
    )  # fmt: skip
    more = hosts + [host(f"q{number}", error.value.shortage.peer_bytes) for number in range(3)]
    assert place(DIGITS, more, batch_size=32)


@pytest.mark.parametrize("count", [1, 2, 5])
def test_the_advised_memory_is_enough(count: int) -> None:
    graph = replace(DIGITS, batch_max=1024)
    hosts = [host(f"p{number}", host_bytes(graph) // (count + 1)) for number in range(count)]
    with pytest.raises(SwarmTooSmallError, match=f"restart peer p{count - 1} ") as error:
        place(graph, hosts)
    size = str(error.value).split("`")[1].removeprefix("p2pnet join --memory ")
    assert place(graph, [*hosts[:-1], host(hosts[-1].peer_id, parse_size(size))])


def test_too_small_swarm_error_suggests_a_batch_size() -> None:
    pixels = {"in_features": 3072, "out_features": 16}
    graph = load_spec(
        {
            "name": "pictures",
            "inputs": {"x": {"shape": [256, 3072]}},
            "nodes": [{"id": "fc", "type": "Linear", "config": pixels}],
            "loss": {"id": "loss", "type": "MSELoss"},
            "optimizer": {"type": "SGD", "lr": 0.1},
        }
    )
    for batch_max in (32, 4):
        room = host_bytes(replace(graph, batch_max=batch_max))
        hosts = [host("p", memory=room)]
        with pytest.raises(SwarmTooSmallError, match=f"or `batch_max: {batch_max}`") as error:
            place(graph, hosts, batch_size=32)
        assert error.value.shortage.batch_max == batch_max
        assert place(replace(graph, batch_max=batch_max), hosts, batch_size=32)
    many = [host(f"p{number}", memory=400 << 10) for number in range(9)]
    with pytest.raises(SwarmTooSmallError, match=r"its layer fc1 alone needs 580\.3 KiB"):
        place(DIGITS, many, batch_size=32)
    assert isinstance(error.value, UsageError)
    with pytest.raises(SwarmTooSmallError, match="no peer here hosts VNodes"):
        place(DIGITS, [], batch_size=32)


hosts_strategy = st.lists(
    st.builds(
        HostView,
        peer_id=st.text("abcdef", min_size=1, max_size=4),
        cpus=st.sampled_from([0.0, 0.5, 2.0, 64.0]),
        memory_free_bytes=st.integers(0, 6 << 20),
        gflops=st.floats(0, 1000),
        vnodes=st.integers(0, 5),
        ip_group=st.sampled_from(["", "a", "b"]),
        coordinate=st.sampled_from([None, at(0.0, 0.0), at(0.08, 0.0), at(0.0, 0.2), at(0.3, 0.1)]),
    ),
    max_size=12,
    unique_by=lambda view: view.peer_id,
)


def outcome(graph: CompiledGraph, hosts: list[HostView], batch_size: int) -> dict[str, str] | str:
    try:
        return place(graph, hosts, batch_size=batch_size)
    except SwarmTooSmallError as error:
        return str(error)


@examples(37, as_written=150)
@given(
    hosts=hosts_strategy,
    widths=st.lists(st.integers(1, 300), min_size=2, max_size=9),
    batch_size=st.integers(1, 64),
    seed=st.integers(0, 9),
)
def test_memory_limits_hold_and_host_order_does_not_matter(
    hosts: list[HostView], widths: list[int], batch_size: int, seed: int
) -> None:
    graph = chain(widths)
    rng = random.Random(seed)
    placement = outcome(graph, hosts, batch_size)
    assert outcome(graph, rng.sample(hosts, len(hosts)), batch_size) == placement
    if isinstance(placement, str):
        return
    free = {view.peer_id: view.memory_free_bytes for view in hosts}
    taken = used(graph, placement)
    assert all(taken[peer] <= free[peer] for peer in taken)

    # And again from a random assignment, whose memory is counted as used.
    current = {vnode: rng.choice(hosts).peer_id for vnode in graph.vnodes()}
    moved = place(graph, hosts, batch_size=batch_size, current=current)
    held = used(graph, current)
    taken = used(graph, moved)
    assert all(taken[peer] <= free[peer] + held[peer] for peer in taken)


@pytest.mark.medium
def test_large_network_on_large_swarm_is_placed_quickly() -> None:
    """Only checks that the time is not the product of both sizes; `make bench` measures it."""
    rng = random.Random(1)
    graph = chain([64] * 3_000)
    hosts = [
        replace(
            host(f"p{n}", rng.choice([1, 8, 1024]) << 20, rng.uniform(1, 100)),
            coordinate=at(rng.uniform(-0.1, 0.1), rng.uniform(-0.1, 0.1)),
        )
        for n in range(500)
    ]
    started = time.process_time()
    placement = place(graph, hosts, batch_size=32)
    assert time.process_time() - started < 20  # a bound for the slowest of machines
    assert len(placement) == 3_000
    free = {view.peer_id: view.memory_free_bytes for view in hosts}
    assert all(taken <= free[peer] for peer, taken in used(graph, placement).items())


# Distance and groups


def far_apart(count: int, distance_s: float) -> list[HostView]:
    """Hosts at two sites, half at each."""
    return [
        replace(host(f"p{n}"), coordinate=at(distance_s * (n % 2)), ip_group=f"g{n}")
        for n in range(count)
    ]


def hops(graph: CompiledGraph, placement: Mapping[str, str], hosts: list[HostView]) -> int:
    """Counts the edges between the two sites."""
    side = {view.peer_id: view.coordinate for view in hosts}
    return sum(
        side[placement[ref]] != side[placement[vnode]]
        for vnode in graph.vnodes()
        for ref in graph.node(vnode).inputs
        if ref in placement
    )


def home(name: str, number: int, **fields: Any) -> HostView:
    """20 Mbit/s up, 100 down, 50 ms from the others."""
    axes = tuple(0.0354 if axis == number else 0.0 for axis in range(4))
    line = {"up_bytes_per_s": 2_400_000, "down_bytes_per_s": 12_000_000}
    where = Coordinate(axes, 1e-5, 0.1)
    return replace(host(name, 8 * GIB, 90.0), coordinate=where, ip_group=name, **line, **fields)


def residual(blocks: int, width: int = 256, **settings: Any) -> CompiledGraph:
    """Residual blocks with a wide hidden layer."""
    drafts, at = list[Draft](), "x"
    for n in range(blocks):
        up = {"in_features": width, "out_features": 4 * width}
        down = {"in_features": 4 * width, "out_features": width}
        drafts.append(Draft(f"up{n}", "Linear", up, (at,)))
        drafts.append(Draft(f"down{n}", "Linear", down, (f"up{n}",)))
        drafts.append(Draft(f"add{n}", "Add", {}, (at, f"down{n}")))
        at = f"add{n}"
    return compile_graph(
        name="residual",
        inputs={"x": TensorSpec((width,))},
        nodes=drafts,
        loss=Draft("loss", "MSELoss", {}, (at,)),
        optimizer="SGD",
        optimizer_config={},
        settings=Settings(batch_max=1024, **settings),
    )


@pytest.mark.parametrize("homes", [2, 3, 9])
def test_on_home_links_one_host_with_enough_memory_gets_everything(homes: int) -> None:
    hosts = [home(f"p{n}", n % 4) for n in range(homes)]
    placed = place(residual(8), hosts, batch_size=1024)
    assert len({*placed.values()}) == 1


def test_network_stays_near_its_feeder_unless_another_host_is_much_faster() -> None:
    graph = residual(8)
    hosts = [home(f"p{n}", n) for n in range(4)]
    for me in ("p1", "p3"):
        delays_ns = {view.peer_id: 0 if view.peer_id == me else 50_000_000 for view in hosts}
        placed = place(graph, hosts, batch_size=1024, adds_ns=delays_ns)
        assert {*placed.values()} == {me}
        for gflops, expected in ((130.0, me), (900.0, "p0")):
            hosts[0] = replace(hosts[0], gflops=gflops)
            assert {*place(graph, hosts, batch_size=1024, adds_ns=delays_ns).values()} == {expected}
        hosts[0] = replace(hosts[0], gflops=90.0)


@pytest.mark.parametrize("trainable", [False, True])
def test_in_a_new_swarm_everything_goes_on_the_submitting_node(trainable: bool) -> None:
    graph = replace(residual(8), trainable=trainable)
    hosts = [host(f"p{n}", 8 * GIB, gflops=90.0 + 4 * n) for n in range(4)]  # nothing else is known
    for me in ("p0", "p1", "p3"):
        planned = PlacementPlanner(graph, me=me).plan(MakePlan(Purpose.PLACE, {}, ()), hosts, 0.0)
        assert planned.replicas == dict.fromkeys(graph.vnodes(), (me,))


def test_unreachable_hosts_min_is_refused_only_for_the_first_placement() -> None:
    hosts = [host(f"p{n}") for n in range(3)]
    planning = PlacementPlanner(DIGITS, limits=Limits(hosts_min=4))
    with pytest.raises(UsageError) as raised:
        planning.plan(MakePlan(Purpose.PLACE, {}, ()), hosts, 0.0)
    assert str(raised.value) == (
        "it must start on at least 4 hosts, but only 3 can take VNodes now: add peers, or "
        "ask for fewer"
    )
    lost = MakePlan(Purpose.PLACE, dict.fromkeys(DIGITS.vnodes(), ("gone",)), ())
    replicas = planning.plan(lost, hosts, 0.0).replicas
    assert replicas is not None
    assert len({*replicas.values()}) == 3


@pytest.mark.parametrize("share", [0.55, 0.65, 0.75, 0.9])
def test_partition_boundaries_minimize_traffic(share: float) -> None:
    graph = residual(8)
    room = int(share * host_bytes(graph))
    hosts = [home(f"p{n}", n, memory_free_bytes=room) for n in range(3)]
    placed = place(graph, hosts, batch_size=1024)
    cut = [v for v in graph.vnodes()[1:] if placed[v] != placed[before(graph, v)]]
    assert len(cut) == 1
    assert cut[0].startswith("up"), "between two blocks"


def before(graph: CompiledGraph, vnode: str) -> str:
    return graph.vnodes()[graph.vnodes().index(vnode) - 1]


def test_more_hosts_help_with_micro_batches() -> None:
    near = [host(f"p{n}", gflops=5.0) for n in range(4)]
    near = [replace(view, near_bytes_per_s=300_000_000) for view in near]
    parted = residual(8, 1024, micro_batches=8)
    placed = place(parted, near, batch_size=1024)
    assert len({*placed.values()}) == 4
    alone = dict.fromkeys(placed, "p0")
    steps = [predict(parted, near, vnode, batch_size=1024).step_s for vnode in (placed, alone)]
    assert steps[0] < 0.5 * steps[1]


def test_inference_uses_several_machines_only_if_needed() -> None:
    frozen = replace(chain([64] * 9), trainable=False)
    hosts = [host(f"p{n}") for n in range(5)]
    assert len({*place(frozen, hosts, batch_size=1).values()}) == 1


def test_nearby_peers_are_preferred_when_latency_is_high() -> None:
    graph = chain([64] * 9)
    hosts = far_apart(8, 0.2)
    assert hops(graph, place(graph, hosts, batch_size=32, hosts_min=4), hosts) == 0


def test_only_small_activations_cross_a_slow_relay() -> None:
    graph = chain([1024] * 7)
    room = host_bytes(graph) * 7 // 10  # so that two hosts are needed
    fast = {"up_bytes_per_s": 12_500_000, "down_bytes_per_s": 12_500_000}
    relayed = replace(at(0.0), hidden=2, relayed=1_250_000)
    far = replace(host("far", room), coordinate=at(0.3), ip_group="far", **fast)
    hosts = [
        replace(host(name, room), coordinate=relayed, ip_group=name, **fast)
        for name in ("one", "other")
    ]
    for batch_size, expected in ((1, {"one", "other"}), (256, {"far"})):
        found = set(place(graph, [*hosts, far], batch_size=batch_size).values())
        assert found >= expected
        assert len(found) == 2


def test_vnodes_of_a_lost_host_move_near_their_neighbours() -> None:
    graph = chain([64] * 9)
    hosts = far_apart(12, 0.2)
    before = place(graph, hosts, batch_size=32, hosts_min=5)
    lost = before["fc3"]
    counts = collections.Counter(before.values())
    left = [replace(view, vnodes=counts[view.peer_id]) for view in hosts if view.peer_id != lost]
    after = place(graph, left, batch_size=32, current=before)
    assert hops(graph, after, hosts) == 0
    assert [vnode for vnode in before if before[vnode] != after[vnode]] == [
        vnode for vnode in before if before[vnode] == lost
    ]


def test_host_without_a_coordinate_counts_as_far() -> None:
    graph = chain([64] * 5)
    hosts = [replace(host(f"p{n}"), coordinate=at(0.0)) for n in range(3)]
    hosts += [replace(host(f"q{n}"), coordinate=at(0.2)) for n in range(3)]
    silent = replace(host("silent"))
    placement = place(graph, [*hosts, silent], batch_size=32, hosts_min=3)
    assert "silent" not in placement.values()
    # If no host has a coordinate, none is far.
    alone = [replace(view, coordinate=None) for view in hosts] + [silent]
    assert len(set(place(graph, alone, batch_size=32, hosts_min=5).values())) == 5


def grouped(groups: dict[str, str], nodes: int = 6) -> CompiledGraph:
    """A chain of Linear layers, some of which are in groups."""
    drafts = [
        Draft(
            f"fc{n}",
            "Linear",
            {"in_features": 64, "out_features": 64},
            (f"fc{n - 1}" if n else "x",),
            groups.get(f"fc{n}", ""),
        )
        for n in range(nodes)
    ]
    return compile_graph(
        name="grouped",
        inputs={"x": TensorSpec((64,))},
        nodes=drafts,
        loss=Draft("loss", "MSELoss", {}, (drafts[-1].id,), groups.get("loss", "")),
        optimizer="SGD",
        optimizer_config={},
    )


def test_group_is_placed_on_one_host_or_not_at_all() -> None:
    graph = grouped({"fc0": "ends", "loss": "ends", "fc3": "middle", "fc4": "middle"})
    ends = vnode_bytes(graph, "fc0") + vnode_bytes(graph, "loss")
    hosts = [host(f"p{n}", memory=ends) for n in range(5)]
    placed = place(graph, hosts, batch_size=8)
    assert placed["fc0"] == placed["loss"]
    assert placed["fc3"] == placed["fc4"]
    small = [host(f"p{n}", memory=ends - 1) for n in range(9)]
    with pytest.raises(SwarmTooSmallError, match="its group ends alone needs"):
        place(graph, small, batch_size=8)
    # A group moves as a whole when its host is lost.
    left = [view for view in hosts if view.peer_id != placed["fc3"]]
    after = place(graph, left, batch_size=8, current=placed)
    assert after["fc3"] == after["fc4"] != placed["fc3"]


def test_similar_hosts_are_chosen_across_ip_groups() -> None:
    # Eight of ten hosts are in one group, slightly faster than the two others.
    hosts = [
        HostView(f"p{n}", 2.0, GIB, 20.5 if n < 8 else 20.0, 0, "same" if n < 8 else f"g{n}")
        for n in range(10)
    ]
    placed = place(chain([64, 64, 64]), hosts, batch_size=32, hosts_min=3)
    assert len([peer for peer in placed.values() if peer < "p8"]) == 1


@examples(30, as_written=80)
@given(
    hosts=hosts_strategy,
    groups=st.dictionaries(
        st.sampled_from([f"fc{n}" for n in range(6)] + ["loss"]), st.sampled_from(["g", "h"])
    ),
)
def test_groups_stay_together(hosts: list[HostView], groups: dict[str, str]) -> None:
    placed = outcome(grouped(groups), hosts, 4)
    if isinstance(placed, dict):
        for name in "gh":
            assert len({placed[vnode] for vnode, group in groups.items() if group == name}) <= 1


SCRIPT = """
import random
from p2pnet.gossip.vivaldi import Coordinate
from p2pnet.orchestrator.placement.cost_model import HostView
from p2pnet.orchestrator.placement.placer import place
from p2pnet.graph.compiler import from_json
import sys
rng = random.Random(3)
hosts = [HostView(f"p{n}", 2.0, rng.choice([1, 4, 64]) << 20, rng.uniform(1, 90), rng.randrange(4),
                  f"g{n % 7}",
                  Coordinate((rng.uniform(-.1, .1), rng.uniform(-.1, .1), 0.0, 0.0), 0.002, 0.1))
         for n in range(40)]
graph = from_json(sys.stdin.buffer.read())
print(place(graph, hosts, batch_size=32, hosts_max=9))
"""


def test_placement_is_the_same_in_every_process() -> None:
    graph = chain([64] * 30).to_json()
    reported = {
        subprocess.run(
            [sys.executable, "-c", SCRIPT],
            input=graph,
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            check=True,
        ).stdout
        for seed in ("0", "1", "12345")
    }
    assert len(reported) == 1
    assert b"loss" in reported.pop()


# Quality, compared with an exhaustive search


def best_s(graph: CompiledGraph, hosts: list[HostView]) -> float:
    """The shortest step time of all possible placements."""
    vnodes = graph.vnodes()
    need = [vnode_bytes(graph, vnode) for vnode in vnodes]
    found = []
    for choice in itertools.product(hosts, repeat=len(vnodes)):
        taken: collections.Counter[str] = collections.Counter()
        for view, size in zip(choice, need, strict=True):
            taken[view.peer_id] += size
        if all(taken[view.peer_id] <= view.memory_free_bytes for view in hosts):
            where = {vnode: view.peer_id for vnode, view in zip(vnodes, choice, strict=True)}
            found.append(predict(graph, hosts, where, batch_size=32).step_s)
    return min(found)


def small_case(seed: int, tight: bool) -> tuple[CompiledGraph, list[HostView]]:
    rng = random.Random(seed)
    graph = chain([rng.choice([8, 64, 512, 1500]) for _ in range(rng.randint(2, 4))])
    most = max(vnode_bytes(graph, vnode) for vnode in graph.vnodes())
    hosts = [
        HostView(
            f"p{n}", 2.0, rng.choice([1, 2, 5]) * most if tight else GIB,
            rng.choice([1.0, 5.0, 20.0, 100.0]), rng.choice([0, 0, 1, 10]), f"g{rng.randrange(3)}",
            at(rng.choice([0.0, 0.03, 0.1]), rng.choice([0.0, 0.05])),
        )
        for n in range(rng.randint(2, 4))
    ]  # fmt: skip
    return graph, hosts


@pytest.mark.parametrize("tight", [False, True], ids=["ample", "tight"])
@pytest.mark.medium
def test_placement_is_close_to_optimal(tight: bool) -> None:
    ratios = []
    for seed in range(60):
        graph, hosts = small_case(seed, tight)
        try:
            placed = place(graph, hosts, batch_size=32)
        except SwarmTooSmallError:
            continue
        step_s = predict(graph, hosts, placed, batch_size=32).step_s
        ratios.append(step_s / (best_s(graph, hosts) + 0.001))  # smaller differences are ties
    assert len(ratios) > 50
    assert sum(ratio > 1.0 for ratio in ratios) <= (1 if tight else 0)


@pytest.mark.parametrize("hosts_max", [1, 2, 3])
def test_hosts_max_is_respected(hosts_max: int) -> None:
    graph = chain([64] * 9)
    swarm = [host(name) for name in "abcdef"]
    placed = place(graph, swarm, batch_size=32, hosts_max=hosts_max)
    assert len({*placed.values()}) <= hosts_max
    current = placed
    again = place(graph, swarm, batch_size=32, current=current, hosts_max=hosts_max)
    assert {*again.values()} == {*current.values()}


# Remote layers


def reaching(*names: str, of: str = "abcdef", **fields: int) -> list[HostView]:
    """Hosts, of which the named ones have a gateway to hivemind."""
    hosts = [host(name, **fields) for name in of]
    return [replace(h, gateways=("hivemind",)) if h.peer_id in names else h for h in hosts]


def mixed(experts: int = 1, group: str = "") -> CompiledGraph:
    """Alternating Linear layers and hivemind experts."""
    linear = {"in_features": 8, "out_features": 8}
    drafts: list[Draft] = []
    for number in range(experts):
        before = drafts[-1].id if drafts else "x"
        drafts.append(Draft(f"fc{number}", "Linear", linear, (before,), group))
        config = {"uid": f"ffn.{number}"}
        drafts.append(Draft(f"far{number}", "HivemindExpert", config, (f"fc{number}",), group))
    return compile_graph(
        name="mixed",
        inputs={"x": TensorSpec((8,))},
        nodes=drafts,
        loss=Draft("loss", "MSELoss", {}, (drafts[-1].id,)),
        optimizer="SGD",
        optimizer_config={},
        settings=Settings(batch_max=BATCH_MAX),
    )


@pytest.mark.parametrize("far_apart", [False, True])
def test_remote_layer_goes_to_a_host_with_a_gateway(far_apart: bool) -> None:
    graph = mixed(experts=3)
    hosts = reaching("b", "e")
    if far_apart:
        hosts = [replace(h, coordinate=at(0.1 * n)) for n, h in enumerate(hosts)]
    placed = place(graph, hosts, batch_size=BATCH_MAX)
    assert {placed[f"far{n}"] for n in range(3)} <= {"b", "e"}
    assert ("far0", "a", "has no gateway to hivemind") in [*rejected(graph, hosts)]
    again = place(graph, hosts[::-1], batch_size=BATCH_MAX)
    assert again == placed


def test_group_follows_its_remote_layer() -> None:
    graph = mixed(experts=2, group="g")
    placed = place(graph, reaching("d"), batch_size=BATCH_MAX)
    assert {placed[v] for v in placed if v != "loss"} == {"d"}


def test_remote_layer_moves_only_when_its_gateway_is_gone() -> None:
    graph = mixed()
    current = {"fc0": "a", "far0": "b", "loss": "c"}
    stays = place(graph, reaching("b", "d"), batch_size=BATCH_MAX, current=current)
    assert stays == current
    moves = place(graph, reaching("d"), batch_size=BATCH_MAX, current=current)
    assert moves == current | {"far0": "d"}


def test_remote_layer_gets_its_memory_first() -> None:
    graph = mixed()
    need = vnode_bytes(graph, "far0")
    hosts = [
        *reaching("a", of="a", memory=need + vnode_bytes(graph, "fc0") // 2),
        *reaching(of="b", memory=GIB, gflops=1),
    ]
    assert place(graph, hosts, batch_size=BATCH_MAX)["far0"] == "a"


def test_hosts_max_still_includes_a_host_with_a_gateway() -> None:
    hosts = [replace(h, gflops=1.0) if h.gateways else h for h in reaching("f")]
    placed = place(mixed(experts=4), hosts, batch_size=BATCH_MAX, hosts_max=2)
    assert len({*placed.values()}) <= 2
    assert placed["far0"] == "f"


def test_missing_gateway_error_says_what_to_start() -> None:
    with pytest.raises(SwarmTooSmallError) as raised:
        place(mixed(), reaching(), batch_size=BATCH_MAX)
    assert str(raised.value) == (
        "far0 needs a peer with a gateway to hivemind beside it (run `p2pnet gateway hivemind` "
        "there), and no usable peer has one"
    )
    assert raised.value.shortage.peers_missing == 1


def test_language_model_hosts_keep_memory_for_kernels_if_possible() -> None:
    graph = language_graph(trainable=False, context=CONTEXT)
    needed, headroom = host_bytes(graph), headroom_bytes(graph)
    tight = host("tight", needed, gflops=100.0)
    roomy = host("roomy", needed + headroom)
    assert set(place(graph, [tight, roomy], batch_size=1).values()) == {"roomy"}
    assert set(place(graph, [tight], batch_size=1).values()) == {"tight"}
