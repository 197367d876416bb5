"""Outputs are kept for their callers: returned once, for a limited time, in bounded memory."""

from __future__ import annotations

import asyncio
import gc
import weakref

import numpy as np
import pytest

from p2pnet.errors import MalformedError, ResourceError
from p2pnet.hops.tensors import Array
from p2pnet.vnode.inference import outputs
from p2pnet.vnode.inference.outputs import Outputs

pytestmark = pytest.mark.runs_on("virtual asyncio")


def ones(count: int = 4) -> Array:
    return np.ones(count, np.float32)


async def test_output_and_caller_may_arrive_in_either_order() -> None:
    table = Outputs()
    table.settle("late", ones())
    assert (await table.wait("late", 1)).sum() == 4
    waiting = asyncio.ensure_future(table.wait("early", 5))
    await asyncio.sleep(1)
    table.settle("early", ones(3))
    assert (await waiting).sum() == 3


async def test_output_is_returned_only_once() -> None:
    table = Outputs()
    output = ones(10_000)
    gone = weakref.ref(output)
    table.settle("id", output)
    del output
    await table.wait("id", 1)
    gc.collect()
    assert gone() is None, "what was given out is still held"
    with pytest.raises(TimeoutError):
        await table.wait("id", 1)


async def test_first_result_wins() -> None:
    table = Outputs()
    table.fail("id", MalformedError("never"))
    table.settle("id", ones())
    with pytest.raises(MalformedError, match="never"):
        await table.wait("id", 1)


async def test_bytes_and_time_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outputs, "OUTPUTS_BYTES_MAX", 100)

    table = Outputs()
    waiting = asyncio.ensure_future(table.wait("waited for", 300))
    await asyncio.sleep(0)
    for number in range(4):
        table.settle(number, ones(10))  # 40 bytes each
    with pytest.raises(ResourceError, match="was evicted"):
        await waiting
    with pytest.raises(TimeoutError):
        await table.wait(0, 1)
    assert len(await table.wait(3, 1)) == 10
    await asyncio.sleep(outputs.OUTPUT_KEPT_S + 1)
    with pytest.raises(TimeoutError):
        await table.wait(2, 1)


async def test_waiting_callers_fail_when_the_output_vnode_moves() -> None:
    table = Outputs()
    moved, other = (
        asyncio.ensure_future(table.wait((network, b"1"), 9)) for network in ("moved", "other")
    )
    table.settle(("moved", b"0"), ones())
    await asyncio.sleep(1)
    table.fail_all(lambda key: key[0] == "moved", ResourceError("ask again"))  # type: ignore[index]
    with pytest.raises(ResourceError, match="ask again"):
        await moved
    assert (await table.wait(("moved", b"0"), 1)).sum() == 4
    table.settle(("other", b"1"), ones())
    assert (await other).sum() == 4


@pytest.mark.parametrize("count", [1, outputs.OUTPUTS_BYTES_MAX // 400])
async def test_subnet_with_too_many_outputs_loses_only_its_own(count: int) -> None:
    table, output = Outputs(), ones(count)
    table.settle("chat", ones(), "home")
    for number in range(outputs.OUTPUTS_MAX + 10):
        table.settle(number, output, "crowd")
    assert (await table.wait("chat", 1)).sum() == 4


async def test_an_output_is_kept_for_as_long_as_its_caller_waits() -> None:
    table = Outputs()
    waiting = asyncio.ensure_future(table.wait("slow", 4 * outputs.OUTPUT_KEPT_S))
    await asyncio.sleep(3.5 * outputs.OUTPUT_KEPT_S)
    table.settle("slow", ones())
    assert (await waiting).sum() == 4
