"""Shutdown is bounded, and uncommitted training is reported, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from p2pnet.hivemind.supervision import CLOSE_S, UNWIND_S, close_all

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_a_timely_close_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    done: list[float] = []

    async def close(takes_s: float) -> None:
        await asyncio.sleep(takes_s)
        done.append(takes_s)

    await close_all([("a", close(1)), ("b", close(CLOSE_S - 1))])
    await close_all([])
    assert done == [1, CLOSE_S - 1]
    assert caplog.messages == []


async def test_an_unresponsive_network_is_abandoned_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cancelled: list[str] = []

    async def wait_for_ever() -> None:
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            cancelled.append("slow")
            raise

    async def fail() -> None:
        raise OSError("broken")

    loop = asyncio.get_running_loop()
    began = loop.time()
    await close_all([("slow", wait_for_ever()), ("bad", fail())])
    assert loop.time() - began == pytest.approx(CLOSE_S, abs=0.1)
    assert cancelled == ["slow"]
    late, bad = caplog.messages
    assert late.startswith("network slow: its hosts have not answered for 10 s")
    assert "not committed" in late
    assert bad == "network bad was not closed cleanly: broken"


async def test_a_task_that_ignores_cancellation_is_abandoned() -> None:
    async def stubborn(until: asyncio.Event) -> None:
        while not until.is_set():
            try:
                await until.wait()
            except asyncio.CancelledError:
                continue

    loop = asyncio.get_running_loop()
    began = loop.time()
    task = asyncio.ensure_future(stubborn(until := asyncio.Event()))
    await close_all([("deaf", task)])
    assert loop.time() - began == pytest.approx(CLOSE_S + UNWIND_S, abs=0.1)
    until.set()
    await task
