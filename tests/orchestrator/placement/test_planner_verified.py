"""On which machines a checked network is placed: on such as can check each other."""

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
    assert planned.copies is not None
    return {peer for peers in planned.copies.values() for peer in peers}


ONE = host("one", f"{STEPS_ALIKE}aaaaaaaa")
TWO = host("two", f"{STEPS_ALIKE}bbbbbbbb")
THREE = host("three", f"{STEPS_ALIKE}bbbbbbbb")
OLD = host("old", f"{OTHER_STEPS}aaaaaaaa")


def test_machines_that_round_alike_are_preferred() -> None:
    assert used(plan("auto", ONE, TWO, THREE, OLD)) == {"two", "three"}


@pytest.mark.parametrize("invented", [f"{STEPS_ALIKE}ffffffff", "f" * 16])
def test_two_hosts_do_not_get_all_copies_by_inventing_a_fingerprint(invented: str) -> None:
    honest = [host(name, STEPS_ALIKE + name * 8) for name in "abc"]
    assert used(plan("all", *honest, host("x", invented), host("y", invented))) != {"x", "y"}


def test_others_will_do_if_their_copies_stay_equal() -> None:
    assert used(plan("all", ONE, TWO, OLD)) == {"one", "two"}


def test_machines_whose_copies_would_differ_never_check_each_other() -> None:
    assert len(used(plan("auto", ONE, OLD))) == 1
    with pytest.raises(UsageError, match="can verify each other"):
        plan("all", ONE, OLD)


def test_machines_that_round_alike_take_over_once_they_come() -> None:
    now = plan("auto", ONE, TWO)
    assert now.copies is not None
    ask = MakePlan(Purpose.IMPROVE, now.copies, ())
    planning = PlacementPlanner(small_graph(check="auto"))
    assert planning.plan(ask, (ONE, TWO), 0.0).copies is None
    better = planning.plan(ask, (ONE, TWO, THREE), 0.0)
    assert used(better) == {"two", "three"}
    assert "identical rounding" in better.reason


def test_the_orchestrator_computes_a_copy_while_there_is_a_dispute() -> None:
    settling = plan("auto", ONE, TWO, THREE, me="one", disputed=True)
    assert "one" in used(settling)
    assert len(used(settling)) == 2
    full = HostView("one", 2.0, 0, 20.0, fingerprint=ONE.fingerprint)
    assert used(plan("auto", full, TWO, THREE, me="one", disputed=True)) == {"two", "three"}
