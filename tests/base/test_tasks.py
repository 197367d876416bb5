"""The helpers that run several coroutines at once, or wait with a timeout."""

from __future__ import annotations

import asyncio

import pytest

from p2pnet.base.driver import loop_time
from p2pnet.base.tasks import for_each, wait_until_set

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_for_each_starts_items_in_order_and_stops_at_an_error() -> None:
    began, started, ended = loop_time(), list[tuple[int, int]](), list[int]()

    async def work(seconds: int) -> None:
        started.append((seconds, round(loop_time() - began)))
        await asyncio.sleep(seconds)
        if seconds == 2:
            raise ValueError("the third fails")
        ended.append(seconds)

    with pytest.raises(ValueError, match="third"):
        await for_each([9, 1, 2, 3], work, at_once=2)
    assert (started, ended) == ([(9, 0), (1, 0), (2, 1)], [1])


async def test_wait_until_set_says_whether_the_event_came_in_time() -> None:
    event = asyncio.Event()
    asyncio.get_running_loop().call_later(3, event.set)
    assert not await wait_until_set(event, 2)
    assert await wait_until_set(event, 2)
