"""What keeps a round short: nothing on its critical path waits for work that could come later."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from small_network import batch, small_graph
from virtual_time import InlineCompute

from p2pnet.base.driver import loop_time
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.inner_loop import InnerLoop, RoundStart
from p2pnet.rounds.algorithm.outer_step import local_graph
from p2pnet.rounds.community.orchestrator.round_clock import RoundClock
from p2pnet.rounds.community.orchestrator.update_collector import UpdateCollector
from p2pnet.vnode.training.local_trainer import LocalTrainer

pytestmark = pytest.mark.runs_on("virtual asyncio")

STEPS, STEP_S, SAMPLE_S = 6, 1.0, 0.01


class OneWorker(InlineCompute):
    """Computes one call at a time, in virtual time."""

    def __init__(self) -> None:
        super().__init__()
        self._turn = asyncio.Lock()

    async def run(self, fn: Callable[..., Any], *args: Any) -> Any:
        async with self._turn:
            await asyncio.sleep({next: STEP_S, float: SAMPLE_S}.get(fn, 0.0))
            return await super().run(fn, *args)


async def side_by_side(samples: int) -> tuple[float, float]:
    """How long an inner loop takes, and the scoring of some samples, one after the other."""
    graph, compute, began = (
        small_graph(rounds={"steps": 3}, micro_batches=1),
        OneWorker(),
        loop_time(),
    )
    start = RoundStart(graph, 0, LocalTrainer(local_graph(graph, "", 0), {}, 0).states())

    async def train() -> float:
        await InnerLoop(compute).train(start, "a", batch(1, 24), Assignment(STEPS, 4))
        return loop_time() - began

    async def score() -> float:
        for _ in range(samples):
            compute.batches += 1
            await compute.run(float)
            await asyncio.sleep(SAMPLE_S)  # the reply, and the next request
        return loop_time() - began

    return await asyncio.gather(train(), score())


async def test_an_inner_loop_and_a_validation_share_the_time() -> None:
    assert (await side_by_side(0))[0] == pytest.approx(STEPS * STEP_S, abs=SAMPLE_S)
    _, scoring_s = await side_by_side(100)
    assert scoring_s < 2 * 100 * 2 * SAMPLE_S + STEP_S, "twice its own time, not a step per sample"
    training_s, _ = await side_by_side(1000)
    assert training_s < 2.1 * STEPS * STEP_S


def test_stragglers_stop_once_half_have_finished_but_not_much_before_the_plan() -> None:
    clock = RoundClock(0.0, expected_s=100.0, planned_s=100.0)
    core = UpdateCollector(dict.fromkeys("abcd", 1), clock, "T", trusted_s=100.0)
    core.finished("a", 1, 1, 1.0)
    assert core.wrap_up_at == pytest.approx(110.0)
    core.finished("b", 1, 1, 1.0)
    assert core.wrap_up_at == pytest.approx(80.0)
    clock.is_rough = True
    assert core.wrap_up_at == pytest.approx(25.0), "the plan itself may be far too long"
