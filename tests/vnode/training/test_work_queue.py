"""Passes overlap and deliver their results in order; other work runs alone."""

from __future__ import annotations

import asyncio

import pytest

from p2pnet.base.driver import TaskSet
from p2pnet.vnode.training.work_queue import WorkQueue

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_only_consecutive_items_of_series_overlap() -> None:
    takes_s = {"a1": 3, "a2": 1, "b1": 2, "alone": 1, "a3": 1}
    loop, delivered = asyncio.get_running_loop(), asyncio.Queue[tuple[str, int]]()
    began = loop.time()

    async def perform(work: str, after: asyncio.Event | None) -> None:
        await asyncio.sleep(takes_s[work])
        if after is not None:
            await after.wait()
        delivered.put_nowait((work, round(loop.time() - began)))

    tasks = TaskSet("work")
    queue = WorkQueue(tasks, perform, lambda work: None if work == "alone" else work[0])
    for work in takes_s:
        queue.put(work)
    found = [await delivered.get() for _ in takes_s]
    await tasks.close()
    assert found == [("b1", 2), ("a1", 3), ("a2", 3), ("alone", 4), ("a3", 5)]
