"""R18: lookups match brute force with 20 % adversaries, and stay cheap without any.

Short form: 1,000 nodes and 40 lookups each for no adversaries, all kinds, and only those that
invent peers. Full form: 1,000 and 10,000 nodes, 500 lookups each, and also each kind alone. The
clean and mixed cases run again with 70 % of the nodes behind NAT (400 nodes in the short form).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import pytest

from p2pnet.dht import lookup
from p2pnet.dht.routing_table import RoutingTable
from p2pnet.sim.scenario import Report
from p2pnet.sim.scenarios.lookups import SCENARIO

Figure = Callable[[str], None]

SEED = 7
CLEAN = {"silent": 0.0, "accomplices": 0.0, "inventors": 0.0}
MIXED = {"silent": 0.07, "accomplices": 0.07, "inventors": 0.06}
ALONE = [CLEAN | {kind: 0.2} for kind in CLEAN]
INVENTORS = ALONE[2]
AT_HOME = {"homes": 0.7}


def play(nodes: int, lookups: int, faulty_hosts: Mapping[str, float], figure: Figure) -> Report:
    """One run, and its figures."""
    report = SCENARIO.play(nodes, SEED, {"lookups": lookups, **faulty_hosts})
    figure(report.text())
    return report


@pytest.mark.parametrize(
    "faulty_hosts",
    [
        pytest.param(CLEAN, id="clean"),
        pytest.param(MIXED, id="mixed"),  # with all kinds
        pytest.param(INVENTORS, id="inventors", marks=pytest.mark.more),
    ],
)
@pytest.mark.more
@pytest.mark.ci_cases("mixed", "inventors")
def test_r18(faulty_hosts: Mapping[str, float], scale: Any, figure: Figure) -> None:
    sizes = [(1000, 500), (10_000, 500)] if scale.as_written else [(1000, 40)]
    for nodes, lookups in sizes:
        assert play(nodes, lookups, faulty_hosts, figure).failures == []


@pytest.mark.more
@pytest.mark.parametrize("faulty_hosts", ALONE[:2], ids=list(CLEAN)[:2])
def test_r18_one_kind_of_adversary(
    faulty_hosts: Mapping[str, float], scale: Any, figure: Figure
) -> None:
    sizes = [(1000, 500), (10_000, 500)] if scale.as_written else [(200, 30)]
    for nodes, lookups in sizes:
        assert play(nodes, lookups, faulty_hosts, figure).failures == []


def test_r18_mutant_that_trusts_referrals_to_nonexistent_peers(
    monkeypatch: pytest.MonkeyPatch, figure: Figure
) -> None:
    monkeypatch.setattr(lookup, "_FAILED_REFERRALS_MAX", 1_000_000)
    report = play(1000, 40, INVENTORS, figure)
    assert any("were right" in failure for failure in report.failures)


def test_r18_mutant_that_stops_at_the_first_replies(
    monkeypatch: pytest.MonkeyPatch, figure: Figure
) -> None:
    monkeypatch.setattr("p2pnet.dht.operations.K", 3)
    failures = play(200, 30, CLEAN, figure).failures
    assert any("were right" in failure for failure in failures), failures


@pytest.mark.parametrize(
    "faulty_hosts",
    [
        pytest.param(CLEAN, id="clean", marks=pytest.mark.more),
        pytest.param(MIXED, id="mixed"),
    ],
)
@pytest.mark.more
@pytest.mark.ci_cases("clean")
def test_r18_behind_nat(faulty_hosts: Mapping[str, float], scale: Any, figure: Figure) -> None:
    sizes = [(1000, 500), (10_000, 500)] if scale.as_written else [(400, 40)]
    for nodes, lookups in sizes:
        assert play(nodes, lookups, {**faulty_hosts, **AT_HOME}, figure).failures == []


def test_r18_mutant_whose_ip_group_limit_excludes_neighbors(
    monkeypatch: pytest.MonkeyPatch, figure: Figure
) -> None:
    """Peers behind NAT share their relay's IP group with peers that are far from the key."""
    monkeypatch.setattr(RoutingTable, "_farther", lambda *_: "")
    report = play(400, 40, CLEAN | AT_HOME, figure)
    assert any("were right" in failure for failure in report.failures)
