"""R4: 10 of 32 nodes are killed while two jobs train, 10 more 30 s later, and the first 10 return.

Short form: 4 seeds. Full form: 20 seeds, and 5 with the real membership core. A majority of each
log's replicas survives, as does one of the five holders of each committed state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from many_seeds import failed, play, total, values
from scale import parts

from p2pnet.orchestrator.controller_events import MakePlan, Planned
from p2pnet.orchestrator.placement.planner import PlacementPlanner
from p2pnet.sim.scenario import quantile
from p2pnet.sim.scenarios.relocation import SCENARIO

SHORT = ["--option", "steps=40"]


@pytest.mark.parametrize("seeds", parts(4, as_written=20), ids=str)
@pytest.mark.more
def test_r04(seeds: range, scale: Any, figure: Callable[[str], None]) -> None:
    reports = play("relocation", seeds, [] if scale.as_written else SHORT)
    if scale.as_written and seeds[0] == 0:
        reports += play("relocation", range(100, 105), ["--option", "gossip=1"])
    assert not failed(reports), failed(reports)
    took_s = values(reports, "relocation s")
    assert took_s, "nothing was lost"
    assert quantile(took_s, 0.5) <= 10.0
    assert quantile(took_s, 0.99) <= 20.0
    figure(
        f"{len(reports)} seeds, {total(reports, 'jobs'):.0f} jobs, all done; {len(took_s)} VNodes "
        f"lost their host: p50 {quantile(took_s, 0.5):.1f} s, p99 {quantile(took_s, 0.99):.1f} s "
        f"to the next step; takeover p50 {quantile(values(reports, 'takeover s'), 0.5):.1f} s"
    )


def test_r04_mutant_that_never_relocates(monkeypatch: pytest.MonkeyPatch) -> None:
    planned = PlacementPlanner.plan

    def stays(planning: PlacementPlanner, request: MakePlan, hosts: Any, now: float) -> Planned:
        if request.current:
            return Planned(request.purpose, request.current)
        return planned(planning, request, hosts, now)

    monkeypatch.setattr(PlacementPlanner, "plan", stays)
    report = SCENARIO.play(32, 0, {"steps": 60.0, "limit_s": 20.0})
    assert any("not done" in failure for failure in report.failures)
