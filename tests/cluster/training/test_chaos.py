"""A process is killed every five seconds, including orchestrators and bootstrap peers.

This is the short form; the full 60 s run is in tests/bar.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from chaos import EVERY_S, ChaosRun, assert_invariants, run_chaos
from swarm import Figure, Swarm

SEED = 7
FOR_S = 15.0


@pytest.fixture(scope="module", params=[SEED], ids=lambda seed: f"seed{seed}")
def chaos_run(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ChaosRun]:
    with Swarm(tmp_path_factory.mktemp("chaos")) as swarm:
        yield run_chaos(swarm, request.param, for_s=FOR_S)


@pytest.mark.release  # CI has a kill of each role in test_training_with_kills
def test_chaos_run_matches_undisturbed_run(chaos_run: ChaosRun, figure: Figure) -> None:
    for line in chaos_run.figures():
        figure(line)
    assert_invariants(chaos_run, kills=round(FOR_S / EVERY_S))
