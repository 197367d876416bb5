"""Replicas of VNodes: their placement, failover, full disks, and `local` networks."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from controller_rig import KEYS, A, B, C, D
from replicas_rig import FEEDER, GRAPH, VNODES, Swarm, host, primary
from small_network import SMALL, small_graph

from p2pnet.gossip.vivaldi import Coordinate
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import vnode_bytes
from p2pnet.graph.spec import load_spec
from p2pnet.orchestrator import controller_events as m
from p2pnet.orchestrator.controller import IMPROVE_S, Controller
from p2pnet.orchestrator.controller_state import Phase
from p2pnet.orchestrator.placement.planner import PlacementPlanner
from p2pnet.orchestrator.placement.replicas import (
    add_replicas,
    place_replicas,
    predict_with_replicas,
    replica_count,
)
from p2pnet.orchestrator.training.synchronous import SNAPSHOT_RETRY_S
from p2pnet.v1.pnode_pb2 import HeartbeatRequest
from p2pnet.v1.vnode_pb2 import SaveRequest

# Placing replicas


def test_replica_gets_another_host_and_ip_group_if_it_fits() -> None:
    hosts = [host("a", group="x"), host("b", group="x"), host("c", group="y")]
    placed = dict.fromkeys(VNODES, "a")
    chosen = add_replicas(GRAPH, hosts, placed, current={})
    assert chosen == dict.fromkeys(VNODES, ("a", "c"))
    assert add_replicas(GRAPH, hosts[:2], placed, current={}) == dict.fromkeys(VNODES, ("a", "b"))
    assert add_replicas(GRAPH, hosts[:1], placed, current={}) == dict.fromkeys(VNODES, ("a",))


def test_replicas_that_do_not_fit_are_omitted() -> None:
    need = vnode_bytes(GRAPH, "fc1")
    hosts = [host("a"), host("b", memory=need)]
    chosen = add_replicas(GRAPH, hosts, dict.fromkeys(VNODES, "a"), current={})
    assert replica_count(chosen) == len(VNODES) + 1
    # A host's used memory already includes its current replicas.
    full = [host("a"), host("b", memory=0)]
    again = add_replicas(GRAPH, full, dict.fromkeys(VNODES, "a"), current=chosen)
    assert again == chosen


def test_owner_host_limit_includes_replicas() -> None:
    hosts = [host(name) for name in "abc"]
    placed = {vnode: "ab"[at % 2] for at, vnode in enumerate(VNODES)}
    chosen = add_replicas(GRAPH, hosts, placed, current={}, hosts_max=2)
    assert {*chosen} == {*VNODES}
    assert all(chosen[vnode][1:] == ("ba"["ab".index(placed[vnode])],) for vnode in VNODES)


def test_remote_layer_is_replicated_only_on_hosts_with_a_gateway() -> None:
    far = {"id": "act", "type": "HivemindExpert", "config": {"uid": "ffn.0"}}
    graph = small_graph(replicas=2, nodes=[_nodes()[0], far, *_nodes()[2:]])
    hosts = [replace(host(name), gateways=("hivemind",) if name in "ac" else ()) for name in "abc"]
    current = dict.fromkeys(graph.vnodes(), "a")
    chosen = add_replicas(graph, hosts, current, current={})
    assert chosen["act"] == ("a", "c")


def test_each_full_replica_has_its_own_hosts() -> None:
    graph = small_graph(replicas=3, lanes=3)
    hosts = [host(name) for name in "abcd"]
    replicas = place_replicas(graph, hosts, current={})
    used = [{peers[row] for peers in replicas.values()} for row in range(3)]
    assert [len(row) for row in used] == [1, 1, 1]
    assert len(set().union(*used)) == 3
    # Nothing moves while all hosts are alive.
    assert place_replicas(graph, hosts, current=replicas) == replicas
    assert {len(peers) for peers in place_replicas(graph, hosts[:2], current={}).values()} == {2}


def heavy(**settings: Any) -> CompiledGraph:
    """Much computation and few weights, in one VNode that cannot be pipelined."""
    conv = {"in_channels": 16, "out_channels": 16, "kernel_size": 5, "padding": 2}
    return load_spec(
        {
            "name": "heavy",
            "inputs": {"x": {"shape": [16, 64, 64]}},
            "nodes": [{"id": "conv", "type": "Conv2d", "config": conv}],
            "loss": {"id": "loss", "type": "MSELoss"},
            "optimizer": {"type": "SGD", "lr": 0.1},
            "batch_max": 64,
            "lanes": 8,
            **settings,
        }
    )


def test_more_replicas_are_faster_until_shards_or_bandwidth_run_out() -> None:
    hosts = [host(f"h{number}") for number in range(8)]
    steps = [predict_with_replicas(heavy(), hosts, count, batch_size=64) for count in (1, 2, 4, 8)]
    assert [step.count for step in steps] == [1, 2, 4, 8]
    for fewer, more in pairwise(steps):
        assert 0.4 * fewer.step_s < more.step_s < 0.7 * fewer.step_s
    far = [
        replace(each, coordinate=Coordinate((1.0 * number, 0.0, 0.0), 0.01, 0.1))
        for number, each in enumerate(hosts)
    ]
    away = predict_with_replicas(heavy(), far, 8, batch_size=64)
    assert away.step_s - away.exchange_s == pytest.approx(steps[-1].step_s, rel=0.1)
    assert away.exchange_s > steps[0].step_s


def test_idle_hosts_get_replicas_and_busy_ones_give_them_up() -> None:
    graph = heavy(replicas="auto")
    hosts = [host(f"h{number}") for number in range(5)]
    planning = PlacementPlanner(graph)
    ask = m.MakePlan(m.Purpose.PLACE, {}, ())
    first = planning.plan(ask, [*hosts[:3], *(replace(view, vnodes=9) for view in hosts[3:])], 0.0)
    assert first.replicas is not None
    used = {*first.replicas["conv"]}
    assert used == {"h0", "h1", "h2"}
    there = m.MakePlan(m.Purpose.IMPROVE, first.replicas, ())
    mine = [replace(view, vnodes=2 if view.peer_id in used else 9) for view in hosts]
    assert planning.plan(there, mine, 0.0).replicas is None  # nothing better
    gone = first.replicas["conv"][1]
    shared = [replace(view, vnodes=5) if view.peer_id == gone else view for view in mine]
    less = planning.plan(there, shared, 0.0)
    assert less.replicas is not None
    assert gone not in less.replicas["conv"]
    assert less.replicas["conv"][0] == first.replicas["conv"][0]


def test_verified_network_gets_two_replicas_even_without_speedup() -> None:
    graph = small_graph(replicas="auto", lanes=4, check="auto")
    busy = [replace(host(name), vnodes=9) for name in "abc"]
    planned = PlacementPlanner(graph).plan(m.MakePlan(m.Purpose.PLACE, {}, ()), busy, 0.0)
    assert planned.replicas is not None
    assert [len(planned.replicas[vnode]) for vnode in graph.vnodes()] == [2] * len(graph.vnodes())


def _nodes() -> list[dict[str, Any]]:
    return [dict(node) for node in SMALL["nodes"]]


# The controller


def trained(steps: int = 5, **fields: Any) -> Swarm:
    swarm = Swarm(**fields)
    swarm.begin()
    swarm.steps(1, steps)
    return swarm


def test_claim_and_allocations_name_all_replicas() -> None:
    swarm = Swarm()
    swarm.begin()
    standbys = swarm.core.network.history.standbys
    assert sorted(standbys) == sorted(VNODES)
    for vnode, peers in standbys.items():
        assert len(peers) == 1
        assert swarm.core.network.placement[vnode] not in peers
    for peer, request in swarm.last_allocated().items():
        assert sorted(request.standbys) == sorted(v for v in VNODES if peer in standbys[v])
        assert [row.vnode for row in request.locations if row.standby] == sorted(VNODES)


def test_replicas_take_over_in_the_same_step() -> None:
    swarm = trained(4)
    network, gone = swarm.core.network, primary(swarm)
    before = network.assignment.replicas
    swarm.report(5, but=gone)
    swarm.dies(gone)
    assert (network.phase, network.term) == (Phase.READY, 1)
    for vnode in VNODES:
        first, second = before[vnode]
        assert network.placement[vnode] == (second if first == gone else first)
        assert gone not in network.assignment.left[vnode]
    [moved] = swarm.notified("moved")
    assert (moved.number, moved.from_step, list(moved.gone)) == (1, 5, [gone])
    notified = [
        call.host for call in swarm.asked(HeartbeatRequest) if call.request.moved.number == 1
    ]
    assert sorted(notified) == sorted(peer for peer in (A, B, C) if peer != gone)
    # Their earlier reports of the step lacked the dead host's share.
    assert [decided.step for decided in swarm.notified("decided")] == [1, 2, 3, 4]
    swarm.report(5, attempt=0)
    assert len(swarm.notified("decided")) == 4
    swarm.report(5)
    assert swarm.notified("decided")[-1].step == 5


def test_second_failure_rolls_back_to_the_snapshot_after_the_first() -> None:
    swarm = trained(4)
    swarm.dies(primary(swarm))
    swarm.report(5)
    assert swarm.core.network.committed_step == 4
    swarm.dies(primary(swarm))
    assert swarm.core.network.term == 2
    assert swarm.notified("ready")[-1].step >= 4


def test_leaving_replica_is_dropped_and_replaced_later() -> None:
    swarm = trained(3, hosts=(A, B, C))
    network = swarm.core.network
    only = [peer for peer in (B, C) if peer not in network.placement.values()]
    gone = only[0] if only else primary(swarm)
    swarm.dies(gone)
    swarm.report(4)
    assert network.term == 1
    swarm.hosts.append(D)
    swarm.alive.append(D)
    swarm.feed(m.MemberJoined(D))
    swarm.run(swarm.now + IMPROVE_S + 5.0)
    assert network.term == 2
    assert network.committed_step == 4  # graceful: no step is repeated
    assert {len(hosts) for hosts in network.assignment.left.values()} == {2}


def test_replica_whose_host_refuses_is_dropped() -> None:
    swarm = Swarm((A, B, C))
    swarm.busy[C] = 1000
    swarm.follows_not[C] = None
    swarm.begin()
    assert C not in swarm.core.network.placement.values()
    assert C in swarm.last_allocated()
    assert swarm.core.network.term == 1
    assert C not in swarm.core.network.current_hosts
    swarm.steps(1, 2)
    assert swarm.notified("decided")[-1].step == 2


def test_successor_continues_from_the_last_commit() -> None:
    swarm = trained(5)
    other = Controller(KEYS[B], swarm.core.network.history.copy(), swarm.manifest, GRAPH)
    gone = A
    swarm.core, swarm.done = other, []
    swarm.hosts.remove(gone)
    swarm.feed(m.Begin("its orchestrator has failed", term=1))
    assert swarm.core.network.phase is Phase.READY


# Disks


def test_full_disks_lose_no_step_and_are_reported() -> None:
    swarm = trained(9)
    swarm.full = True
    swarm.steps(10, 25)
    assert swarm.core.network.term == 1  # no recovery was started
    assert [event.step for event in swarm.notified("decided")][-1] == 25
    assert swarm.core.network.state == "uncommitted"
    assert "no room on its disk" in swarm.core.network.detail
    assert len(swarm.notified("uncommitted")) == 1
    tried = len(swarm.asked(SaveRequest))
    swarm.run(swarm.now + 1.5 * SNAPSHOT_RETRY_S)
    assert len(swarm.asked(SaveRequest)) > tried  # retried periodically
    swarm.full = False
    swarm.run(swarm.now + 1.5 * SNAPSHOT_RETRY_S)
    assert swarm.core.network.committed_step == 25
    assert swarm.core.network.state == "training"


# Networks that do not wait for decisions


def local() -> Swarm:
    graph = small_graph(learning="local", cut_every=4)
    swarm = Swarm(graph=graph)
    swarm.begin()
    return swarm


def test_local_network_rolls_back_when_its_feeder_leaves() -> None:
    swarm = local()
    swarm.steps(1, 6)
    assert swarm.core.network.committed_step == 4
    swarm.feed(m.FeederDisconnected(FEEDER))
    assert swarm.core.network.phase is Phase.READY
    assert (swarm.core.network.term, swarm.core.network.committed_step) == (2, 4)
    swarm.feed(m.FeederConnected(2, D))
    ready = swarm.notified("ready")[-1]
    assert (ready.term, ready.step) == (2, 4)
    swarm.steps(5, 8)
    assert swarm.core.network.committed_step == 8


def test_local_network_finishes_its_snapshot_before_rolling_back() -> None:
    swarm = local()
    swarm.stores = False
    swarm.steps(1, 5)
    swarm.feed(m.FeederDisconnected(FEEDER), m.FeederConnected(2, D))
    assert len(swarm.notified("ready")) == 1
    swarm.stores = True
    for store in swarm.asked(SaveRequest):
        event = swarm.answer(store)
        assert event is not None
        swarm.feed(event)
    assert (swarm.core.network.term, swarm.core.network.committed_step) == (2, 4)
    assert swarm.notified("ready")[-1].step == 4


def test_local_network_migrates_only_at_its_next_snapshot() -> None:
    swarm = local()
    swarm.steps(1, 5)
    leaver = primary(swarm)
    swarm.hosts.append(D)
    swarm.feed(m.HostLeaving(7, leaver))
    assert swarm.core.network.term == 1
    swarm.steps(6, 8)
    assert (swarm.core.network.term, swarm.core.network.committed_step) == (2, 8)
    assert leaver not in swarm.core.network.placement.values()
    swarm.steps(9, 9)
    assert swarm.notified("decided")[-1].step == 9
