"""Urgent calls run in the middle of other work, which keeps its bits and a share of the time."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from packed_network import batch
from tiny_language import CONTEXT, language_graph

from p2pnet.compute.parallel import in_parallel
from p2pnet.compute.preemption import (
    PAUSE,
    TURN_MAX_S,
    URGENT_BURST_S,
    URGENT_SHARE,
    PreemptionBudget,
    preemption_point,
    urgent,
)
from p2pnet.data.packing import pack
from p2pnet.vnode import executor
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.local_trainer import LocalTrainer

pytestmark = pytest.mark.runs_on("asyncio")

LIMIT_S = 30.0


class LongPass:
    """Computes layers until it is ended."""

    def __init__(self) -> None:
        self.begun, self.ended, self.layers = threading.Event(), threading.Event(), 0

    def __call__(self) -> None:
        self.begun.set()
        while not self.ended.wait(0.001) and self.layers < 1000 * LIMIT_S:
            self.layers += 1
            preemption_point()


async def reply(compute: ComputePool, fn: Callable[[], Any]) -> Any:
    with urgent():
        return await asyncio.wait_for(compute.run(fn), LIMIT_S)


async def test_a_pass_and_the_queue_wait_for_all_round_trips_of_a_reply(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(executor, "ANTICIPATION_S", LIMIT_S)
    with closing(ComputePool(now=lambda: 0.0)) as compute:
        work = LongPass()
        others = [asyncio.ensure_future(compute.run(fn)) for fn in (work, int)]
        await asyncio.to_thread(work.begun.wait)
        assert len({await reply(compute, lambda: work.layers) for _ in range(50)}) == 1
        assert not await reply(compute, lambda: compute.is_wanted), "it may keep decoding"
        assert not any(other.done() for other in others)
        assert compute.preempted_at == 0.0
        monkeypatch.setattr(executor, "ANTICIPATION_S", 0.0)
        await reply(compute, work.ended.set)
        await asyncio.gather(*others)


async def test_work_rests_for_other_programs_between_layers_but_a_reply_does_not() -> None:
    thread_s, rests = iter(range(100)), list[float]()
    with closing(ComputePool(rest_after=lambda used_s: 9 * used_s, used=thread_s.__next__)) as pool:
        pool.rest = rests.append  # type: ignore[method-assign,assignment]
        await pool.run(lambda: [preemption_point(), preemption_point()])
        await reply(pool, preemption_point)
    assert rests == [9, 9, 9]


async def test_a_worker_that_waits_for_a_preempted_one_holds_up_no_reply() -> None:
    work = LongPass()

    def fork() -> None:
        own = threading.get_ident()
        in_parallel(
            lambda _: work.begun.wait() if threading.get_ident() == own else work(), "ab", 2
        )

    with closing(ComputePool(cpus=2)) as compute:
        training = asyncio.ensure_future(compute.run(fork))
        await asyncio.to_thread(work.begun.wait)
        await reply(compute, work.ended.set)
        await training


async def test_closing_ends_a_preemption(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "ANTICIPATION_S", 1e6)
    with closing(ComputePool()) as compute:
        work = LongPass()
        training = asyncio.ensure_future(compute.run(work))
        await asyncio.to_thread(work.begun.wait)
        await reply(compute, work.ended.set)
    await training


async def test_a_reply_interrupts_the_rest_under_a_cpu_limit() -> None:
    used = iter([0.0, 1000.0, 0.0, 0.0])
    with closing(ComputePool(cpus=0.5, used=lambda: next(used))) as compute:
        await compute.run(int)
        assert await reply(compute, lambda: "answered") == "answered"


async def test_other_work_gets_a_turn_after_a_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "ANTICIPATION_S", 1e6)
    times = [0.0]
    with closing(ComputePool(now=lambda: times[-1])) as compute:
        work = LongPass()
        training = asyncio.ensure_future(compute.run(work))
        await asyncio.to_thread(work.begun.wait)
        await reply(compute, work.ended.set)
        await reply(compute, lambda: times.append(URGENT_BURST_S + 1))
        await asyncio.wait_for(training, LIMIT_S)


@pytest.mark.parametrize("call_s", [0.02, 1.0, 8.0])
def test_steady_chatting_leaves_a_third_of_the_time(call_s: float) -> None:
    budget, now = PreemptionBudget(), 0.0
    for calls in range(1, round(400 / call_s) + 1):
        budget.spend(now, now + call_s)
        now += call_s
        assert calls * call_s >= URGENT_BURST_S or not budget.wait_s(now)
        now += budget.wait_s(now)
    assert 400 / now == pytest.approx(URGENT_SHARE, rel=0.01)
    budget.spend(now, now + 1000)
    assert budget.wait_s(now + 1000) == pytest.approx(TURN_MAX_S)


def test_a_step_keeps_its_bits_with_inference_at_every_preemption_point() -> None:
    graph, (x, y) = language_graph(max_length=CONTEXT), batch(1)
    plain, preempted = (LocalTrainer(graph, {}, 0) for _ in range(2))
    nodes, inputs = [node.id for node in graph.nodes], dict.fromkeys(graph.consumers("tokens"), x)

    def infer() -> bytes:
        return preempted.runner.do_infer(nodes, inputs, [graph.output])[0].tobytes()

    idle, outputs = infer(), []
    plain.step(pack(graph, x, y))
    token = PAUSE.set(lambda: outputs.append(infer()))
    try:
        preempted.step(pack(graph, x, y))
    finally:
        PAUSE.reset(token)
    assert preempted.states() == plain.states()
    assert len(outputs) > 2 * len(nodes), "before each layer, in both passes"
    assert set(outputs) == {idle}
