"""The report of `p2pnet plan`: a placement, its reasons, and bottlenecks."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from tiny_language import CONTEXT, language_graph

import p2pnet
from p2pnet.gossip.vivaldi import Coordinate
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import KERNEL_BYTES, host_bytes, vnode_bytes
from p2pnet.graph.spec import load_spec
from p2pnet.hops.peers import MemberView
from p2pnet.orchestrator.placement.placer import place
from p2pnet.orchestrator.placement.planner import host_view
from p2pnet.orchestrator.placement.report import plan_json

DIGITS = load_spec(Path(p2pnet.__file__).parent / "data" / "digits.yaml")
GIB = 1 << 30


def member(name: str, **what: Any) -> MemberView:
    view = MemberView(
        peer_id=name, alive=True, hosting=True, addrs=(), cpus=2.0, memory_bytes=GIB,
        memory_used_bytes=0, gflops=20.0, vnodes=0, ip_group=name,
    )  # fmt: skip
    return replace(view, **what)


def planned(members: list[MemberView]) -> dict[str, Any]:
    found = plan_json(DIGITS, members, batch_size=32)
    return json.loads(json.dumps(found, allow_nan=False))  # type: ignore[no-any-return]


def test_report_has_the_placement_that_an_orchestrator_makes() -> None:
    members = [member(f"p{n}") for n in range(5)]
    found = planned(members)
    placed = place(DIGITS, [host_view(one) for one in members], batch_size=DIGITS.batch_max)
    assert {row["vnode"]: row["peer_id"] for row in found["placements"]} == placed
    assert all(row["score"] >= row["step_ms"] > 0 for row in found["placements"])
    assert found["rejected"] == found["warnings"] == []
    step = found["predicted"]
    assert step["path"] == list(DIGITS.vnodes())
    assert 6 * 0.8 <= step["step_ms"] < 20
    assert (
        step["samples_per_s"] == round(32 / step["step_ms"] * 1e3, 1) or step["samples_per_s"] > 0
    )


def test_rejected_hosts_are_listed_with_reasons() -> None:
    found = planned(
        [
            member("p0"), member("client", hosting=False), member("dead", alive=False),
            member("full", memory_used_bytes=GIB),
        ]
    )  # fmt: skip
    assert {row["peer_id"] for row in found["placements"]} == {"p0"}
    why = {(row["vnode"], row["peer_id"]): row["reason"] for row in found["rejected"]}
    assert why[None, "client"] == "does not host"
    assert why["fc1", "full"] == "needs 2.0 MiB, has 0 B free"
    assert not any(peer == "dead" for _, peer in why)


def test_too_small_swarm_report_says_what_is_missing() -> None:
    found = planned([member("p0", memory_bytes=4 << 20), member("p1", memory_bytes=1 << 20)])
    assert "the swarm is too small" in found["error"]
    total = host_bytes(DIGITS)
    assert found["memory_missing_bytes"] == total - (5 << 20)
    assert found["peers_missing"] >= 1
    more = [
        member(f"q{n}", memory_bytes=found["peer_bytes"]) for n in range(found["peers_missing"])
    ]
    first = [member("p0", memory_bytes=4 << 20), member("p1", memory_bytes=1 << 20)]
    assert "error" not in planned(first + more)
    assert "no peer here hosts VNodes" in planned([])["error"]


def test_slow_peer_is_named() -> None:
    """Its memory is needed, because the others are fast but small."""
    quick = [member(f"p{n}", memory_bytes=1 << 20) for n in range(3)]
    slow = member("slow", gflops=0.1)
    (warning,) = planned([*quick, slow])["warnings"]
    assert warning["peer_id"] == "slow"
    assert warning["factor"] >= 1.25
    assert "slow (0.1 GFLOP/s) makes a step" in warning["text"]
    assert "with a peer like the others in its place" in warning["text"]


def test_distant_peer_is_named_with_its_slow_edge() -> None:
    here, there = (Coordinate((x, 0.0, 0.0, 0.0), 0.001, 0.1) for x in (0.0, 0.3))
    near = [member(f"p{n}", memory_bytes=9 << 18, coordinate=here) for n in range(4)]
    found = planned([*near, member("far", memory_bytes=5 << 19, coordinate=there)])
    assert found["predicted"]["slowest_edge"]["ms"] >= 300
    assert "far" in [warning["peer_id"] for warning in found["warnings"]]


def wide(last: str = "Linear", loss: str = "MSELoss", **config: Any) -> CompiledGraph:
    features = {"in_features": 2048, "out_features": 2048}
    nodes = [{"id": f"fc{n}", "type": "Linear", "config": features} for n in range(4)]
    norm = {"id": "norm", "type": "BatchNorm1d", "config": {"num_features": 2048}}
    return load_spec(
        {
            "name": "wide",
            "inputs": {"x": {"shape": [2048]}},
            "nodes": [*nodes, norm] if last == "BatchNorm1d" else nodes,
            "loss": {"id": "loss", "type": loss, "config": config},
            "optimizer": {"type": "SGD", "lr": 0.1},
            "batch_max": 256,
        }
    )


def test_micro_batches_are_suggested_for_a_pipelined_network() -> None:
    graph = wide()
    room = host_bytes(graph)
    near = {"near_bytes_per_s": 1 << 30, "gflops": 5.0}

    def found(
        hosts: int, memory_bytes: int, batch_size: int = 256, graph: CompiledGraph = graph
    ) -> dict[str, Any]:
        members = [member(f"p{n}", memory_bytes=memory_bytes, **near) for n in range(hosts)]
        predicted: dict[str, Any] = plan_json(graph, members, batch_size=batch_size)["predicted"]
        return predicted

    cut = found(2, room * 2 // 3)
    assert cut["pipelined"]["micro_batches"] == 4
    assert cut["pipelined"]["step_ms"] < 0.8 * cut["step_ms"]
    assert found(1, room)["pipelined"] is None  # one host cannot overlap them
    spread = found(2, room)["pipelined"]  # one host would fit, but two are faster
    assert spread["step_ms"] < 0.8 * found(1, room)["step_ms"]
    assert found(2, room * 2 // 3, batch_size=1)["pipelined"] is None
    # Here each micro-batch would be normalized or weighted separately.
    classes = wide(loss="CrossEntropyLoss", ignore_index=3)
    for other in (wide("BatchNorm1d"), classes):
        assert found(2, room * 2 // 3, graph=other)["pipelined"] is None
    assert found(2, room * 2 // 3, graph=wide(loss="CrossEntropyLoss"))["pipelined"]
    small = replace(graph, micro_batches=64)  # only these small micro-batches fit
    half = 2 * vnode_bytes(small, "fc0") + vnode_bytes(small, "loss")
    assert half < 2 * vnode_bytes(replace(graph, micro_batches=4), "fc0")
    assert found(2, half, graph=small)["pipelined"] is None


def test_each_data_parallel_replica_has_its_own_hosts() -> None:
    from small_network import small_graph

    graph = small_graph(replicas=3, lanes=3)
    members = [member(f"p{n}") for n in range(3)]
    found = plan_json(graph, members, batch_size=32)
    (first,) = {row["peer_id"] for row in found["placements"]}
    (others,) = {tuple(row["copies"]) for row in found["placements"]}
    assert {first, *others} == {"p0", "p1", "p2"}
    assert [row["copies"] for row in found["copies"]] == [1, 2]


def test_hosts_on_one_machine_are_limited_by_its_cpus() -> None:
    """Each host uses one thread, so on two CPUs two replicas beat both one and eight."""
    graph = replace(wide(), lanes=8, replicas=8, micro_batches=8)

    def copies(hosts: int, *, apart: bool) -> float:
        addrs = [f"/ip4/10.0.0.{n if apart else 1}/tcp/{n}" for n in range(1, hosts + 1)]
        near = {"near_bytes_per_s": 1 << 40, "gflops": 5.0, "cpus": 2.0}
        members = [member(f"p{n}", addrs=(addr,), **near) for n, addr in enumerate(addrs)]
        rows = plan_json(graph, members, batch_size=256)["copies"]
        return float(rows[-1]["step_ms"] - rows[-1]["exchange_ms"])

    one = copies(1, apart=True)
    assert copies(2, apart=False) == copies(2, apart=True) < 0.6 * one
    assert copies(8, apart=True) < 0.2 * one
    assert copies(8, apart=False) > copies(2, apart=False)


def test_report_warns_of_hosts_without_memory_for_kernels() -> None:
    graph = language_graph(trainable=False, context=CONTEXT)
    needed = host_bytes(graph)

    def warning(spare_bytes: int, used_bytes: int = 0) -> str:
        memory_limit_bytes = needed + used_bytes + spare_bytes
        host = member("p0", memory_bytes=memory_limit_bytes, memory_used_bytes=used_bytes)
        return str(plan_json(graph, [host], batch_size=1)["kernel_warning"])

    assert "no memory for compiled kernels on p0" in warning(KERNEL_BYTES - 1)
    assert not warning(KERNEL_BYTES)
    assert not warning(0, used_bytes=KERNEL_BYTES), "it may have loaded them"
    assert not planned([member("p0", memory_bytes=KERNEL_BYTES)])["kernel_warning"]
