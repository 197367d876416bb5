"""Predicting step times from work, edges, links and load."""

from __future__ import annotations

from dataclasses import replace

import pytest

from p2pnet.gossip.vivaldi import Coordinate
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import compile_graph
from p2pnet.graph.settings import Draft, Settings, TensorSpec
from p2pnet.orchestrator.placement.cost_model import (
    EDGE_NS,
    NEAR_NS,
    OTHERS_NS,
    RELAY_BYTES_PER_S,
    RELAY_NS,
    UNMEASURED_BYTES_PER_S,
    VNODE_NS,
    Distances,
    Forecast,
    HostView,
    gradient_bytes,
    predict,
    work_of,
)

VNODE_S, OTHERS_S = VNODE_NS / 1e9, OTHERS_NS / 1e9
NEAR = 1 << 30
# Sending one sample of 4 KiB to a nearby host, and its gradient back.
EDGE_S = EDGE_NS / 1e9 + 2 * 4096 / NEAR
RATES = [("slow", 500_000), ("unknown", 0), ("fast", 1 << 40)]  # of relays


def at(x_s: float, height_s: float = 0.0) -> Coordinate:
    return Coordinate((x_s, 0.0, 0.0, 0.0), height_s, 0.1)


def host(name: str, **what: object) -> HostView:
    return replace(HostView(name, 2.0, 1 << 30, 1e6, near_bytes_per_s=NEAR), **what)  # type: ignore[arg-type]


def diamond(**settings: int | str) -> CompiledGraph:
    """in -> left, right -> both -> loss; activations have 4 KiB per sample."""
    wide = {"in_features": 1024, "out_features": 1024}
    return compile_graph(
        name="diamond",
        inputs={"x": TensorSpec((1024,))},
        nodes=[
            Draft("in", "Linear", wide, ("x",)),
            Draft("left", "Linear", wide, ("in",)),
            Draft("right", "Linear", wide, ("in",)),
            Draft("both", "Add", {}, ("left", "right")),
        ],
        loss=Draft("loss", "MSELoss", {}, ("both",)),
        optimizer="SGD",
        optimizer_config={},
        settings=Settings(**settings),  # type: ignore[arg-type]
    )


GRAPH = diamond()
ALL_ON_A = dict.fromkeys(GRAPH.vnodes(), "a")


def test_one_host_computes_sequentially() -> None:
    step = predict(GRAPH, [host("a")], ALL_ON_A, batch_size=1)
    assert step.step_s == pytest.approx(5 * VNODE_S, rel=1e-3)
    assert step.path == ("in", "left", "right", "both", "loss")
    assert (step.slowest_host, step.slowest_edge) == ("a", None)
    assert step.busiest_s == pytest.approx(step.step_s)


def test_branches_on_two_hosts_run_concurrently() -> None:
    where = {**ALL_ON_A, "right": "b"}
    step = predict(GRAPH, [host("a"), host("b")], where, batch_size=1)
    assert step.step_s == pytest.approx(4 * VNODE_S + 2 * EDGE_S, rel=1e-3)


def test_link_costs_its_round_trip_and_each_direction_its_rate() -> None:
    a = host("a", coordinate=at(0.0), up_bytes_per_s=2_000_000, down_bytes_per_s=8_000_000)
    b = host("b", coordinate=at(0.08, 0.005), up_bytes_per_s=1_000_000, down_bytes_per_s=9_000_000)
    step = predict(GRAPH, [a, b], {**ALL_ON_A, "right": "b"}, batch_size=32)
    sent = 32 * 4096
    edge_s = EDGE_NS / 1e9 + 0.08 + sent / 2e6 + sent / 1e6  # the activation, then the gradient
    assert step.path == ("in", "right", "both", "loss")
    assert step.step_s == pytest.approx(4 * VNODE_S + 2 * edge_s, rel=0.01)
    assert step.slowest_edge is not None
    assert step.slowest_edge[:2] == ("in", "right")
    assert step.slowest_edge[2] == pytest.approx(edge_s, rel=0.01)


def test_tensors_share_a_link_and_go_once_to_each_host() -> None:
    hosts = [host("a", coordinate=at(0.0)), host("b", coordinate=at(0.08))]
    both_s = 2 * 256 * 4096 / UNMEASURED_BYTES_PER_S
    one = predict(GRAPH, hosts, {v: "a" if v == "in" else "b" for v in ALL_ON_A}, batch_size=256)
    two = predict(
        GRAPH, hosts, {v: "b" if v in ("both", "loss") else "a" for v in ALL_ON_A}, batch_size=256
    )
    assert one.step_s == pytest.approx(both_s + 0.08, rel=0.05)  # both branches take the same input
    assert two.step_s == pytest.approx(2 * both_s + 0.08, rel=0.05)


def test_slowest_and_busiest_hosts_are_identified() -> None:
    where = {**ALL_ON_A, "right": "b"}
    slow = predict(GRAPH, [host("a"), host("b", gflops=1.0)], where, batch_size=32)
    assert slow.slowest_host == "b"
    work_s = work_of(GRAPH, "right", 32) / 1e9
    assert slow.slowest_host_s == pytest.approx(VNODE_S + work_s, rel=0.01)
    busy = predict(GRAPH, [host("a"), host("b", vnodes=9)], where, batch_size=1)
    assert (busy.slowest_host, busy.busiest_host) == ("b", "b")
    assert busy.step_s == pytest.approx(4 * VNODE_S + 9 * OTHERS_S + 2 * EDGE_S, rel=1e-2)
    # This network's own VNodes do not count as other load.
    hosts, current = [host("a"), host("b", vnodes=9)], dict.fromkeys(["in", "left", "right"], "b")
    ours = Forecast(GRAPH, hosts, batch_size=1, current=current).step(where)
    assert ours.step_s == pytest.approx(4 * VNODE_S + 6 * OTHERS_S + 2 * EDGE_S, rel=1e-2)


def test_micro_batches_follow_at_the_pace_of_the_slowest_host_or_link() -> None:
    where = {v: "b" if v in ("both", "loss") else "a" for v in ALL_ON_A}
    slow = [host("a", gflops=1.0), host("b")]
    four = predict(GRAPH, slow, where, batch_size=64, micro_batches=4)
    work_s = sum(work_of(GRAPH, v, 64) for v in ("in", "left", "right")) / 1e9
    assert four.step_s == pytest.approx(work_s, rel=0.1)
    far = [host("a", coordinate=at(0.0)), host("b", coordinate=at(0.08))]
    sent_s = 2 * 64 * 4096 / UNMEASURED_BYTES_PER_S  # two tensors
    assert predict(GRAPH, far, where, batch_size=64, micro_batches=1).step_s > 2 * sent_s
    assert predict(GRAPH, far, where, batch_size=64, micro_batches=4).step_s < 1.5 * sent_s


def test_nearby_hosts_count_as_one_site() -> None:
    lines = {"up_bytes_per_s": 7, "down_bytes_per_s": 7, "near_bytes_per_s": 100_000_000}
    near = at(NEAR_NS / 1e9 * 0.9)
    distances = Distances([host("a", coordinate=at(0.0), **lines), host("b", coordinate=near)])
    assert distances.between_ns(0, 1) == 0
    assert distances.bytes_per_s(0, 1) == distances.bytes_per_s(1, 0) == 100_000_000


@pytest.mark.parametrize(
    ("apart_s", "up", "expected"),
    [(0.025, 0, NEAR), (0.025, 2_000_000, 2_000_000), (0.05, 0, UNMEASURED_BYTES_PER_S)],
)
def test_high_latency_alone_does_not_imply_a_slow_link(
    apart_s: float, up: int, expected: int
) -> None:
    hosts = [
        host(f"{x}", coordinate=at(x), up_bytes_per_s=up, down_bytes_per_s=up)
        for x in (0.0, apart_s)
    ]
    assert Distances(hosts).bytes_per_s(0, 1) == expected


def test_relay_adds_latency_only_between_unreachable_hosts() -> None:
    dialled, meets, relayed = (host(f"h{n}", coordinate=Coordinate(hidden=n)) for n in range(3))
    distances = Distances([dialled, meets, relayed, relayed])
    delays_ns = [[distances.between_ns(one, other) for other in range(4)] for one in range(3)]
    assert delays_ns[0] == [0, 0, 0, 0]
    assert delays_ns[1] == [0, 0, RELAY_NS, RELAY_NS]
    assert delays_ns[2] == [0, RELAY_NS, 0, RELAY_NS]


def test_relayed_traffic_uses_the_relay_rate() -> None:
    line = {"up_bytes_per_s": 1 << 35, "down_bytes_per_s": 1 << 35}
    hosts = [host(n, coordinate=Coordinate(hidden=2, relayed=rate), **line) for n, rate in RATES]
    distances = Distances([*hosts, host("dialled", coordinate=Coordinate())])
    slow, unknown, fast, dialled = range(4)
    assert distances.bytes_per_s(fast, dialled) == NEAR, "it needs no relay"
    assert distances.bytes_per_s(fast, unknown) == RELAY_BYTES_PER_S
    assert distances.bytes_per_s(unknown, fast) == RELAY_BYTES_PER_S
    assert distances.bytes_per_s(fast, slow) == distances.bytes_per_s(slow, fast) == 500_000


def test_distances_are_symmetric_integers() -> None:
    hosts = [host(f"p{n}", coordinate=at(n * 0.0237, 0.003) if n % 3 else None) for n in range(12)]
    distances = Distances(hosts)
    for one in range(12):
        assert distances.between_ns(one, one) == 0
        for other in range(12):
            assert distances.between_ns(one, other) == distances.between_ns(other, one)
            assert distances.between_ns(one, other) % NEAR_NS == 0
    # 0 and 3 have no coordinate
    assert distances.between_ns(0, 1) == distances.between_ns(3, 7) > 0


def test_all_reduce_is_limited_by_the_slower_link() -> None:
    homes = [
        host("a", coordinate=at(0.0), up_bytes_per_s=2_400_000, down_bytes_per_s=12_000_000),
        host("b", coordinate=at(0.05), up_bytes_per_s=1_200_000, down_bytes_per_s=12_000_000),
    ]
    found_s = Distances(homes).all_reduce_ns(0, 1, 43_000_000, 2) / 1e9
    assert found_s == pytest.approx(43 / 1.2 + 0.1, rel=0.01)
    rounded = diamond(lanes=2, micro_batches=2, replicas=2, exchange="int8")
    raw = diamond(lanes=2, micro_batches=2, replicas=2)
    assert 3.9 < gradient_bytes(raw) / gradient_bytes(rounded) < 4
