"""R5, lookups: live nodes are found under churn.

Short form: 50 nodes, half of them with sessions of 40 s, for 40 s. Full form: 200 nodes, 20 % with
sessions of 10 min, for 2 h. Both run again with 70 % of the nodes behind NAT.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import pytest

from p2pnet.dht.request_handler import LocalState
from p2pnet.sim.scenario import Report
from p2pnet.sim.scenarios.churn import SCENARIO

Figure = Callable[[str], None]

SEED = 7
NODES = 50  # with fewer, a routing table starts with every peer, and a lookup needs no search
AT_HOME = {"homes": 0.7}
SHORT = {"duration_s": 40.0, "session_s": 40.0, "off_s": 15.0, "churning": 0.5}
AS_WRITTEN = {"duration_s": 7200.0, "session_s": 600.0, "off_s": 60.0, "churning": 0.2}


def lookups_found(report: Report) -> float:
    """The lookup success rate, which must be at least 0.99."""
    return float(report.figures["which found it"])


@pytest.mark.more
def test_r05(scale: Any, figure: Figure) -> None:
    nodes, options = (200, AS_WRITTEN) if scale.as_written else (NODES, SHORT)
    report = SCENARIO.play(nodes, SEED, options)
    figure(report.text())
    assert report.figures["lookups of a peer"]
    assert lookups_found(report) >= 0.99


@pytest.mark.parametrize("where", [{}, AT_HOME], ids=["public", "at home"])
def test_r05_mutant_that_never_learns_new_neighbors(
    where: Mapping[str, float], monkeypatch: pytest.MonkeyPatch, figure: Figure
) -> None:
    """A routing table that admits no new peers soon contains only dead ones."""
    monkeypatch.setattr("p2pnet.dht.kademlia.Kademlia.wants", lambda self, peer_id: False)
    monkeypatch.setattr(LocalState, "hints", lambda self, peers, now: [])
    report = SCENARIO.play(NODES, SEED, {**SHORT, **where})
    figure(report.text())
    assert lookups_found(report) < 0.99


@pytest.mark.more
def test_r05_behind_nat(scale: Any, figure: Figure) -> None:
    nodes, options = (200, AS_WRITTEN) if scale.as_written else (20, SHORT)
    report = SCENARIO.play(nodes, SEED, options | AT_HOME)
    figure(report.text())
    assert report.figures["lookups of a peer"]
    assert lookups_found(report) >= 0.99
