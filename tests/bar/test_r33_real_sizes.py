"""R33: jobs of real sizes end on any links, disks and stalls, or are refused beforehand.

See `real_size_jobs`. A seed takes one to ten minutes, so the short form has few, with 4 to 6
volunteers. Full form: 200 seeds, with up to 64.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from real_size_jobs import drawn_job
from scale import SCALE

from p2pnet.rounds.community.orchestrator.pending_round import PendingRound
from p2pnet.v1.pnode_pb2 import Inspected

FEW_VOLUNTEERS = 6
SLOW_FOUNDER = 4  # the seed of a 135M adapter whose one trusted node has an uplink of 3 Mbit/s
SEEDS = [
    pytest.param(seed, marks=pytest.mark.more if seed == SLOW_FOUNDER else pytest.mark.release)
    for seed in range(200 if SCALE.as_written else 12)
]


@pytest.mark.parametrize("seed", SEEDS)
def test_r33(seed: int, figure: Callable[[str], None]) -> None:
    job = drawn_job(seed, 64 if SCALE.as_written else FEW_VOLUNTEERS).play()
    figure(", ".join(f"{name}: {value}" for name, value in job.figures.items()))
    assert job.failures == []


@pytest.mark.more
def test_the_transfers_of_a_short_first_round_do_not_leave_one_machine_to_train() -> None:
    swarm = drawn_job(2, FEW_VOLUNTEERS).swarm  # three trusted nodes pre-train 100M parameters
    with swarm.running():
        swarm.do(swarm.begin_job(swarm.do(swarm.submit()), 30_000))
        swarm.run(lambda: len(swarm.steps("round_begun")) >= 3, 86_400.0, "rounds do not begin")
    trainers = [len(each["hosts"]) for each in swarm.events if each["event"] == "round_begun"]
    assert min(trainers) >= 3, trainers


def test_r33_mutant_that_blames_volunteers_for_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    fetch_ended = PendingRound.fetch_ended

    def without_problem(self: PendingRound, signed: Any, found: Inspected) -> None:
        fetch_ended(self, signed, Inspected(held=found.held))

    monkeypatch.setattr(PendingRound, "fetch_ended", without_problem)
    failures = drawn_job(SLOW_FOUNDER, FEW_VOLUNTEERS).play().failures
    assert any("are blamed" in each for each in failures), failures
