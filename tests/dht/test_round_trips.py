"""RFC 6298's RTT estimator, checked against values derived from its formulas."""

from __future__ import annotations

import pytest

from p2pnet.dht.routing_table import (
    PATIENCE_S_MAX,
    PATIENCE_S_MIN,
    TIMEOUT_S_MAX,
    TIMEOUT_S_MIN,
    RoundTrips,
)


@pytest.mark.parametrize(
    ("samples", "limit_s"),
    [
        # SRTT = R, RTTVAR = R/2: R + 4 R/2
        ((0.1,), 0.3),
        # RTTVAR = 3/4 0.05 + 1/4 0 = 0.0375, SRTT = 0.1
        ((0.1, 0.1), 0.25),
        # RTTVAR = 3/4 0.05 + 1/4 0.1 = 0.0625, SRTT = 0.1 + 0.1/8 = 0.1125
        ((0.1, 0.2), 0.3625),
        ((0.001,), PATIENCE_S_MIN),
        ((2.0,), PATIENCE_S_MAX),
    ],
)
def test_patience(samples: tuple[float, ...], limit_s: float) -> None:
    trips = RoundTrips()
    for sample in samples:
        trips.sample("a", sample)
    assert trips.patience_s("a") == pytest.approx(limit_s)


def test_unknown_peer_uses_the_swarm_estimate_once_available() -> None:
    trips = RoundTrips()
    assert trips.patience_s("stranger") == PATIENCE_S_MAX
    assert trips.smoothed_s is None
    for n in range(8):
        trips.sample(f"peer {n}", 0.01)
    assert trips.smoothed_s == pytest.approx(0.01)
    assert trips.patience_s("stranger") < 0.1


def test_a_timeout_is_clamped() -> None:
    trips = RoundTrips()
    trips.sample("near", 0.001)
    trips.sample("far", 30.0)
    assert trips.timeout_s("near") == TIMEOUT_S_MIN
    assert TIMEOUT_S_MIN < trips.timeout_s("far") <= TIMEOUT_S_MAX


def test_only_the_most_recent_peers_are_remembered() -> None:
    trips = RoundTrips()
    trips.sample("first", 0.2)
    for n in range(1024):
        trips.sample(f"peer {n}", 0.001)
    assert trips.patience_s("peer 5") == PATIENCE_S_MIN
    assert trips.patience_s("first") < 0.2, "evicted, so treated as unknown"


def test_the_early_hedge_ignores_a_burst_and_follows_a_longer_route() -> None:
    trips = RoundTrips()
    assert trips.early_hedge_s("a") == trips.hedge_s("a")
    for sample_s in (0.002, 0.3):
        trips.sample("a", sample_s)
    assert trips.early_hedge_s("a") < 0.007 < 0.3 < trips.hedge_s("a")
    for _ in range(200):
        trips.sample("a", 0.3, is_busy=True)
    assert trips.early_hedge_s("a") < 0.007
    for _ in range(60):
        trips.sample("a", 0.05)
    assert trips.early_hedge_s("a") == trips.hedge_s("a")
