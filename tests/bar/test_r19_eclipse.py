"""R19: 256 Sybil identities in 4 IP groups cannot eclipse a key.

Short form: 150 honest nodes, 30 reads. Full form: 1,000 honest nodes, 200 reads.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from p2pnet.dht import lookup, routing_table
from p2pnet.sim.scenario import Report
from p2pnet.sim.scenarios.eclipse import SCENARIO

Figure = Callable[[str], None]

SEED = 7


def play(nodes: int, reads: int, figure: Figure) -> Report:
    """One run, and its figures."""
    report = SCENARIO.play(nodes, SEED, {"reads": reads})
    figure(report.text())
    return report


@pytest.mark.more
def test_r19(scale: Any, figure: Figure) -> None:
    report = play(1000, 200, figure) if scale.as_written else play(150, 30, figure)
    assert report.failures == []


def test_r19_mutant_without_a_group_limit_in_tables(
    monkeypatch: pytest.MonkeyPatch, figure: Figure
) -> None:
    monkeypatch.setattr(routing_table, "GROUP_TABLE_MAX", 1000)
    failures = play(150, 5, figure).failures
    assert any("too many entries" in failure for failure in failures)
    assert any("honest" in failure for failure in failures)


def test_r19_mutant_without_a_group_limit_in_lookups(
    monkeypatch: pytest.MonkeyPatch, figure: Figure
) -> None:
    monkeypatch.setattr(lookup, "GROUP_NEAREST_MAX", 1000)
    monkeypatch.setattr(lookup.Lookup, "_diverse", lambda self, n: self._nearest())
    failures = play(150, 30, figure).failures
    assert any("could read the key" in failure for failure in failures)
