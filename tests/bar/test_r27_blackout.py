"""R27: after all nodes were switched off, a plain `join` brings everything back.

Short form: 1, 2 and 5 nodes with 3 seeds each, off for 10 s, 3 min and 5 days; and 32 nodes once.
Full form: 20 seeds each. `tests/cluster/stories/test_full_shutdown.py` does the same with real
processes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
from many_seeds import failed, play, total, values
from scale import cases, parts

from p2pnet.gossip import snapshot
from p2pnet.sim import swarm_builder
from p2pnet.sim.scenario import quantile
from p2pnet.sim.scenarios.blackout import READY_S, SCENARIO

OFF_S = 10, 180, 5 * 24 * 3600


def _evaluate(reports: list[dict[str, Any]], figure: Callable[[str], None]) -> None:
    assert not failed(reports), failed(reports)
    ready_s = values(reports, "ready s")
    assert max(ready_s) <= READY_S
    figure(
        f"{len(reports)} swarms, {len(ready_s) // 2} nights, {total(reports, 'commits'):.0f} "
        f"commits; ready {quantile(ready_s, 0.5):.1f} s after the last start p50, "
        f"{max(ready_s):.1f} s at most"
    )


def _nights(nodes: int, off_s: int, seeds: range, nights: int) -> list[dict[str, Any]]:
    options = ["--nodes", str(nodes), "--option", f"off_s={off_s}", "--option", f"nights={nights}"]
    return play("blackout", seeds, options)


@pytest.mark.parametrize("seeds", parts(3, as_written=20), ids=str)
@pytest.mark.more
def test_r27_blackouts(seeds: range, figure: Callable[[str], None]) -> None:
    runs = [_nights(nodes, off_s, seeds, 2) for nodes, off_s in cases((1, 2, 5), OFF_S)]
    _evaluate([report for reports in runs for report in reports], figure)


@pytest.mark.release
def test_r27_blackout_of_many_nodes(scale: Any, figure: Callable[[str], None]) -> None:
    _evaluate(_nights(32, OFF_S[1], range(20 if scale.as_written else 1), 1), figure)


def test_r27_mutant_that_changes_ports() -> None:
    failures = SCENARIO.play(5, 0, {"ports": 0.0, "nights": 1.0}).failures
    assert any("members" in failure for failure in failures)


def test_r27_mutant_that_forgets_its_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    def nobody(*_: object) -> Sequence[snapshot.KnownMember]:
        return []

    monkeypatch.setattr(swarm_builder, "choose", nobody)
    failures = SCENARIO.play(5, 0, {"nights": 1.0}).failures
    assert any("members" in failure for failure in failures)
