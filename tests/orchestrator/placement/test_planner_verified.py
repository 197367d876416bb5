"""A verified network is placed on machines that can verify each other."""

from __future__ import annotations

import pytest
from small_network import small_graph

from p2pnet.errors import UsageError
from p2pnet.orchestrator.controller_events import MakePlan, Planned, Purpose
from p2pnet.orchestrator.placement.cost_model import HostView
from p2pnet.orchestrator.placement.planner import PlacementPlanner

STEPS_ALIKE, OTHER_STEPS = "00000000", "11111111"


def host(name: str, fingerprint: str) -> HostView:
    return HostView(name, 2.0, 1 << 30, 20.0, fingerprint=fingerprint)


def plan(check: str, *hosts: HostView, me: str = "", disputed: bool = False) -> Planned:
    request = MakePlan(Purpose.PLACE, {}, (), disputed=disputed)
    return PlacementPlanner(small_graph(check=check), me=me).plan(request, hosts, 0.0)


def used(planned: Planned) -> set[str]:
    assert planned.replicas is not None
    return {peer for peers in planned.replicas.values() for peer in peers}


ONE = host("one", f"{STEPS_ALIKE}aaaaaaaa")
TWO = host("two", f"{STEPS_ALIKE}bbbbbbbb")
THREE = host("three", f"{STEPS_ALIKE}bbbbbbbb")
OLD = host("old", f"{OTHER_STEPS}aaaaaaaa")


def test_machines_with_identical_rounding_are_preferred() -> None:
    assert used(plan("auto", ONE, TWO, THREE, OLD)) == {"two", "three"}


def test_a_gpu_among_identical_cpus_is_used() -> None:
    gpu = HostView("gpu", 2.0, 1 << 30, 600.0, fingerprint=f"{STEPS_ALIKE}cccccccc")
    assert "gpu" in used(plan("auto", gpu, TWO, THREE))


@pytest.mark.parametrize("invented", [f"{STEPS_ALIKE}ffffffff", "f" * 16])
def test_two_hosts_cannot_win_all_replicas_by_inventing_a_fingerprint(invented: str) -> None:
    honest = [host(name, STEPS_ALIKE + name * 8) for name in "abc"]
    assert used(plan("all", *honest, host("x", invented), host("y", invented))) != {"x", "y"}


def test_other_machines_are_used_if_their_replicas_stay_identical() -> None:
    assert used(plan("all", ONE, TWO, OLD)) == {"one", "two"}


def test_machines_whose_replicas_would_diverge_never_verify_each_other() -> None:
    assert len(used(plan("auto", ONE, OLD))) == 1
    with pytest.raises(UsageError, match="can verify each other"):
        plan("all", ONE, OLD)


def test_network_migrates_to_identical_machines_when_they_join() -> None:
    now = plan("auto", ONE, TWO)
    assert now.replicas is not None
    ask = MakePlan(Purpose.IMPROVE, now.replicas, ())
    planning = PlacementPlanner(small_graph(check="auto"))
    assert planning.plan(ask, (ONE, TWO), 0.0).replicas is None
    better = planning.plan(ask, (ONE, TWO, THREE), 0.0)
    assert used(better) == {"two", "three"}
    assert "identical rounding" in better.reason


def test_orchestrator_hosts_a_replica_during_a_dispute() -> None:
    settling = plan("auto", ONE, TWO, THREE, me="one", disputed=True)
    assert "one" in used(settling)
    assert len(used(settling)) == 2
    full = HostView("one", 2.0, 0, 20.0, fingerprint=ONE.fingerprint)
    assert used(plan("auto", full, TWO, THREE, me="one", disputed=True)) == {"two", "three"}
