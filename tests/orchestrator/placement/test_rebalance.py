"""Rebalancing makes only safe moves with large gains, and does not thrash."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from random import Random

import pytest
from scale import Scale

from p2pnet.gossip.vivaldi import Coordinate
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import compile_graph
from p2pnet.graph.memory import vnode_bytes
from p2pnet.graph.settings import Draft, Settings, TensorSpec
from p2pnet.orchestrator.placement.cost_model import HostView
from p2pnet.orchestrator.placement.placer import place
from p2pnet.orchestrator.placement.rebalance import HOUR_S, Hysteresis, Rebalancer, improve

GIB = 1 << 30
BATCH = 32
ASK_S = 30.0
# No hysteresis: every gain is worth a move.
NONE = Hysteresis(1.0, 1e-6, 0.0, 1e9, 0.0, 0.0, 1_000_000)


def chain(count: int, width: int = 64) -> CompiledGraph:
    drafts = [
        Draft(
            f"fc{n}",
            "Linear",
            {"in_features": width, "out_features": width},
            (f"fc{n - 1}" if n else "x",),
        )
        for n in range(count)
    ]
    return compile_graph(
        name="chain",
        inputs={"x": TensorSpec((width,))},
        nodes=drafts,
        loss=Draft("loss", "MSELoss", {}, (drafts[-1].id,)),
        optimizer="SGD",
        optimizer_config={},
        settings=Settings(batch_max=BATCH),
    )


GRAPH = chain(9)
WIDE = chain(3, 2048)  # compute-bound


def host(name: str, gflops: float = 20.0, vnodes: int = 0, group: str = "") -> HostView:
    return HostView(name, 2.0, GIB, gflops, vnodes, group or name, down_bytes_per_s=12_500_000)


def with_ours(hosts: Sequence[HostView], current: Mapping[str, str]) -> list[HostView]:
    """The hosts as they advertise themselves once they host this network."""
    ours = Counter(current.values())
    need: Counter[str] = Counter()
    for vnode, peer in current.items():
        need[peer] += vnode_bytes(GRAPH, vnode) if vnode in GRAPH.vnodes() else 0
    return [
        replace(
            view,
            vnodes=view.vnodes + ours[view.peer_id],
            memory_free_bytes=view.memory_free_bytes - need[view.peer_id],
        )
        for view in hosts
    ]


def settled(graph: CompiledGraph, hosts: Sequence[HostView]) -> dict[str, str]:
    """A placement on several hosts, so that part of it can move."""
    return place(graph, hosts, batch_size=BATCH, hosts_min=min(len(hosts), 4))


def overloaded(current: Mapping[str, str]) -> str:
    return current["fc4"]


# A single evaluation


def test_much_faster_peer_takes_over() -> None:
    slow = [host(f"p{n}", gflops=0.5) for n in range(3)]
    current = settled(WIDE, slow)
    now = with_ours(slow, current)
    assert improve(WIDE, now, current, batch_size=BATCH) is None
    move = improve(WIDE, [*now, host("fast", gflops=50.0)], current, batch_size=BATCH)
    assert move is not None
    assert move.before_s > 1.5 * move.after_s
    assert move.placement == dict.fromkeys(WIDE.vnodes(), "fast")
    assert "ms instead of" in move.reason


def test_only_the_vnodes_of_an_overloaded_host_move() -> None:
    hosts = [host(f"p{n}") for n in range(6)]
    current = settled(GRAPH, hosts)
    loaded = overloaded(current)
    now = [
        replace(view, vnodes=view.vnodes + (60 if view.peer_id == loaded else 0))
        for view in with_ours(hosts, current)
    ]
    move = improve(GRAPH, now, current, batch_size=BATCH)
    assert move is not None
    assert list(move.moved) == [vnode for vnode in GRAPH.vnodes() if current[vnode] == loaded]
    assert loaded not in move.placement.values()


def test_small_gain_causes_no_move() -> None:
    hosts = [host(f"p{n}") for n in range(6)]
    current = settled(GRAPH, hosts)
    now = [
        replace(view, vnodes=view.vnodes + (4 if view.peer_id == overloaded(current) else 0))
        for view in with_ours(hosts, current)
    ]
    assert improve(GRAPH, now, current, batch_size=BATCH) is None
    assert improve(GRAPH, now, current, batch_size=BATCH, hysteresis=NONE) is not None


@pytest.mark.parametrize(
    ("graph", "others", "rule"),
    [(WIDE, 10, {"factor": 1.0}), (chain(1), 4, {"gain_s": 0.001})],
    ids=["a large one of a long step", "a factor of a short step"],
)
def test_gain_must_exceed_both_a_factor_and_an_absolute_time(
    graph: CompiledGraph, others: int, rule: dict[str, float]
) -> None:
    hosts = [host(f"p{n}") for n in range(6)]
    current = place(graph, hosts, batch_size=BATCH)
    now = [
        replace(view, vnodes=view.vnodes + (others if view.peer_id == current["fc0"] else 0))
        for view in with_ours(hosts, current)
    ]
    assert improve(graph, now, current, batch_size=BATCH) is None
    lax = replace(Hysteresis(), **rule)  # type: ignore[arg-type]
    assert improve(graph, now, current, batch_size=BATCH, hysteresis=lax) is not None


def crowded() -> tuple[dict[str, str], list[HostView]]:
    """A good placement, one of whose hosts then gets much other load."""
    hosts = [host(f"p{n}", group=f"g{n}") for n in range(4)]
    current = settled(GRAPH, hosts)
    return current, [
        replace(view, vnodes=view.vnodes + (80 if view.peer_id == overloaded(current) else 0))
        for view in with_ours(hosts, current)
    ]


def test_no_move_while_a_host_is_suspected_or_missing() -> None:
    current, now = crowded()
    for view in now:
        doubted = [replace(v, suspect=v.peer_id == view.peer_id) for v in now]
        assert improve(GRAPH, doubted, current, batch_size=BATCH) is None
        gone = [v for v in now if v.peer_id != view.peer_id]
        assert improve(GRAPH, gone, current, batch_size=BATCH) is None
    doubtful = replace(host("new", gflops=1000.0), suspect=True)
    move = improve(GRAPH, [*now, doubtful], current, batch_size=BATCH)
    assert move is not None
    assert "new" not in move.placement.values()


def test_no_move_to_a_host_without_memory_for_the_transition() -> None:
    current, now = crowded()
    full = [
        v if v.peer_id == overloaded(current) else replace(v, memory_free_bytes=1000) for v in now
    ]
    assert improve(GRAPH, full, current, batch_size=BATCH) is None


def test_no_swap_if_both_vnodes_do_not_fit_during_the_transition() -> None:
    graph = chain(1, 2048)
    large, small = (vnode_bytes(graph, vnode) for vnode in ("fc0", "loss"))
    current = {"fc0": "slow", "loss": "fast"}

    def move(fast_free: int) -> object:
        hosts = [host("slow", gflops=0.5, vnodes=1), host("fast", gflops=50.0, vnodes=1)]
        hosts[1] = replace(hosts[1], memory_free_bytes=fast_free)
        return improve(graph, hosts, current, batch_size=BATCH)

    assert move(large) is not None
    assert move(large - small) is None


def test_no_move_that_does_not_pay_back_in_five_minutes() -> None:
    current, now = crowded()
    assert improve(GRAPH, now, current, batch_size=BATCH) is not None
    hasty = Hysteresis(payback_s=3.0)
    assert improve(GRAPH, now, current, batch_size=BATCH, hysteresis=hasty) is None


# Repeated evaluations


def asked(
    rebalancer: Rebalancer, hosts: Sequence[HostView], current: dict[str, str], now: float
) -> bool:
    """Evaluates once, and applies the proposed move."""
    move = rebalancer.improve(with_ours(hosts, current), current, now)
    if move is None:
        return False
    current.update(move.placement)
    return True


def at_times(loads: Mapping[str, int], hosts: Sequence[HostView]) -> list[HostView]:
    return [replace(view, vnodes=loads.get(view.peer_id, 0)) for view in hosts]


def test_gain_must_persist() -> None:
    hosts = [host(f"p{n}") for n in range(4)]
    current = settled(GRAPH, hosts)
    loads = {overloaded(current): 80}
    rebalancer = Rebalancer(GRAPH, batch_size=BATCH)
    moved_at = [
        now for now in range(0, 300, 30) if asked(rebalancer, at_times(loads, hosts), current, now)
    ]
    assert moved_at == [90]


@pytest.mark.parametrize(
    ("period_s", "moves_max"), [(60, 0), (150, 0), (480, 4), (1500, 4), (2400, 4)]
)
@pytest.mark.more
def test_oscillating_load_does_not_cause_thrashing(period_s: int, moves_max: int) -> None:
    """Two hosts are overloaded alternately for 90 minutes.

    The VNodes of each move once, and again only after the 30-minute cooldown.
    """

    def moves(rules: Hysteresis) -> int:
        hosts = [host(f"p{n}") for n in range(4)]
        current = settled(GRAPH, hosts)
        first, other = sorted(set(current.values()))[:2]
        rebalancer = Rebalancer(GRAPH, batch_size=BATCH, hysteresis=rules)
        count = 0
        for now in range(0, 5400, 30):
            turn = first if now // (period_s // 2) % 2 else other
            count += asked(rebalancer, at_times({turn: 80}, hosts), current, now)
        return count

    assert moves(Hysteresis()) <= moves_max
    assert moves(NONE) > min(moves_max, 2)


def test_any_relocation_starts_a_cooldown() -> None:
    hosts = [host(f"p{n}") for n in range(4)]
    current = settled(GRAPH, hosts)
    rebalancer = Rebalancer(GRAPH, batch_size=BATCH)
    assert not asked(rebalancer, hosts, current, 0.0)
    # A recovery has moved a VNode, and its new host is overloaded from then on.
    current["fc4"] = next(v.peer_id for v in hosts if v.peer_id != current["fc4"])
    loads = {current["fc4"]: 80}
    moved_at = [
        now
        for now in range(30, 2400, 30)
        if asked(rebalancer, at_times(loads, hosts), current, float(now))
    ]
    assert moved_at == [1830]  # that VNode's 30-minute cooldown


def test_cooldown_applies_to_the_whole_network() -> None:
    hosts = [host(f"p{n}") for n in range(6)]
    current = settled(GRAPH, hosts)
    rebalancer = Rebalancer(GRAPH, batch_size=BATCH)
    assert not asked(rebalancer, hosts, current, 0.0)
    free = [v.peer_id for v in hosts if v.peer_id not in (current["fc0"], current["fc4"])]
    current["fc4"] = free[0]
    loads = {current["fc0"]: 80}
    moved_at = [
        now
        for now in range(30, 1200, 30)
        if asked(rebalancer, at_times(loads, hosts), current, float(now))
    ]
    assert moved_at == [630]


def test_moves_per_hour_are_limited() -> None:
    def moves(per_hour: int) -> int:
        rules = Hysteresis(held_s=0, pause_s=0, vnode_pause_s=0, moves_per_hour=per_hour)
        hosts = [host(f"p{n}") for n in range(4)]
        current = settled(GRAPH, hosts)
        rebalancer = Rebalancer(GRAPH, batch_size=BATCH, hysteresis=rules)
        return sum(
            asked(rebalancer, at_times({current["fc4"]: 80}, hosts), current, float(now))
            for now in range(0, 3600, 120)
        )

    assert moves(3) == 3
    assert moves(1000) > 3


# The simulation


def relocations(
    rules: Hysteresis, seed: int, *, hours: float, nodes: int
) -> tuple[float, float, float]:
    """Per hour: moves, VNodes moved by them, and VNodes lost with their host.

    Every fifth node is up for ten minutes and down for ten. Every third node has other load half of
    the time, in periods of 90 seconds to 30 minutes.
    """
    rng = Random(seed)
    views, busy_s, phase_s = [], [], []
    for n in range(nodes):
        place_s = (rng.uniform(-0.06, 0.06), rng.uniform(-0.06, 0.06), 0.0, 0.0)
        memory_bytes = rng.choice([1, 2, 16]) << 20
        views.append(
            HostView(f"p{n}", 2.0, memory_bytes, rng.choice([2.0, 10.0, 30.0]), 0,
                     f"g{rng.randrange(60)}",
                     Coordinate(place_s, 0.002, 0.1))
        )  # fmt: skip
        busy_s.append(rng.choice([90, 300, 1800]) if rng.random() < 0.33 else 0)
        phase_s.append(rng.uniform(0, 1200))
    rebalancer = Rebalancer(GRAPH, batch_size=BATCH, hysteresis=rules)
    current: dict[str, str] = {}
    moves = moved = lost = 0
    now = 0.0
    while now < hours * HOUR_S:
        here = [
            replace(view, vnodes=30 if busy_s[n] and (now + phase_s[n]) // busy_s[n] % 2 else 0)
            for n, view in enumerate(views)
            if n % 5 or (now + phase_s[n]) % 1200 < 600
        ]
        now_here = with_ours(here, current)
        there = {view.peer_id for view in here}
        gone = [vnode for vnode, peer in current.items() if peer not in there]
        if gone or not current:
            lost += len(gone)
            current = place(GRAPH, now_here, batch_size=BATCH, current=current)
        elif (move := rebalancer.improve(now_here, current, now)) is not None:
            moves, moved = moves + 1, moved + len(move.moved)
            current = dict(move.placement)
        now += ASK_S
    return moves / hours, moved / hours, lost / hours


@pytest.mark.more
def test_moves_are_rare_under_churn(capsys: pytest.CaptureFixture[str], scale: Scale) -> None:
    nodes = 200 if scale.as_written else 60
    found = [relocations(Hysteresis(), seed, hours=1.0, nodes=nodes) for seed in (1, 2, 3)]
    with capsys.disabled():
        each = ", ".join(f"{moves:g} moves of {moved:g} VNodes" for moves, moved, _ in found)
        sys.stdout.write(f"\n  an hour of {nodes} nodes: {each}\n")
    assert max(moves for moves, _, _ in found) <= Hysteresis().moves_per_hour
