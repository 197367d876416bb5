"""The heap is frozen after torch's import, but never while it has a dropped network."""

import asyncio
from unittest import mock

import pytest

from p2pnet.node import frozen_heap

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_heap_is_unfrozen_from_a_networks_end_until_the_node_is_idle() -> None:
    async def calls_in_a_minute() -> list[str]:
        gc.reset_mock()
        await asyncio.sleep(60)
        return [name for name, *_ in gc.method_calls]

    networks, is_needed = {"first"}, False
    with mock.patch.object(frozen_heap, "gc") as gc:
        task = asyncio.create_task(
            frozen_heap.freeze_heap(lambda: is_needed, networks.copy, lambda: not networks)
        )
        assert await calls_in_a_minute() == []
        is_needed = True
        assert await calls_in_a_minute() == ["freeze"]
        networks.add("second")
        assert await calls_in_a_minute() == []
        networks.remove("first")
        assert await calls_in_a_minute() == ["unfreeze"]
        networks.clear()
        assert await calls_in_a_minute() == ["collect", "freeze"]
        await task
