"""R8: a training swarm is partitioned and then heals.

The kinds are: two halves, the orchestrator alone, a ring, an asymmetric partition, and a cut
between two hosts. At most one side commits, there is a single leader within 30 s of healing, and
the job finishes. Short form: 16 nodes, each kind once, for 30 s. Full form: 32 nodes, 60 s, 20
seeds per kind.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from many_seeds import failed, play, total
from scale import parts

from p2pnet.log.replication import proposer, reader, replica
from p2pnet.log.replication import quorum as proof
from p2pnet.sim.scenarios.partition import SCENARIO

KINDS = ("two halves", "one alone", "a ring", "a deaf half", "two hosts apart")
SHORT = ["--nodes", "16", "--option", "apart_s=30", "--option", "steps=30"]


@pytest.mark.parametrize("kind", range(len(KINDS)), ids=KINDS)
@pytest.mark.parametrize("seeds", parts(2, as_written=20), ids=str)
@pytest.mark.more
def test_r08(kind: int, seeds: range, scale: Any, figure: Callable[[str], None]) -> None:
    options = [] if scale.as_written else SHORT
    reports = play("partition", seeds, [*options, "--option", f"kind={kind}"])
    assert not failed(reports), failed(reports)
    views = [report["figures"]["one view after s"] for report in reports]
    figure(
        f"{KINDS[kind]}: {len(seeds)} seeds, {total(reports, 'claims'):.0f} claims, one view after "
        f"{max(views):.1f} s at most"
    )


def test_r08_mutant_with_a_quorum_of_one(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (proof, proposer, reader, replica):
        if hasattr(module, "majority"):
            monkeypatch.setattr(module, "majority", lambda log_replicas: 1)
    failures: list[str] = []
    for seed in range(6):
        failures += SCENARIO.play(
            16, seed, {"apart_s": 30.0, "steps": 20.0, "kind": float(seed % 2)}
        ).failures
    assert any("decided for slot" in failure or "both sides" in failure for failure in failures)
