"""Traffic per edge, as an exponential moving average."""

from __future__ import annotations

import pytest

from p2pnet.hops.traffic import EDGES_MAX, NETWORKS_MAX, Traffic

EDGE = ("a", "b")


def test_steady_rate_is_measured_then_decays() -> None:
    traffic = Traffic()
    for tick in range(600):
        traffic.add("n", "digits", EDGE, 1000, tick / 10)
    assert list(traffic.rates("n", 60.0)) == [("a", "b", pytest.approx(10_000, rel=0.03))]
    assert list(traffic.rates("n", 70.0)) == [("a", "b", pytest.approx(1_350, rel=0.05))]
    assert list(traffic.rates("n", 200.0)) == []
    assert list(traffic.rates("other", 60.0)) == []
    assert {sent.network: sent.size_bytes for sent in traffic.networks.values()} == {
        "digits": 600_000
    }


def test_tables_are_bounded() -> None:
    traffic = Traffic()
    for number in range(EDGES_MAX + 10):
        traffic.add("n", "n", ("a", str(number)), 1000, 0.0)
    assert len(list(traffic.rates("n", 0.0))) == EDGES_MAX
    for number in range(NETWORKS_MAX):
        traffic.add(str(number), "", EDGE, 1, 0.0)
    assert "n" not in traffic.networks
