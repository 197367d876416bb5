"""Closing has an end, and what is not committed by then is said; in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from p2pnet.features.hivemind.supervision import CANCEL_S, CLOSE_S, close_all

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_what_is_done_in_time_is_not_spoken_of(caplog: pytest.LogCaptureFixture) -> None:
    done: list[float] = []

    async def close(takes_s: float) -> None:
        await asyncio.sleep(takes_s)
        done.append(takes_s)

    await close_all([("a", close(1)), ("b", close(CLOSE_S - 1))])
    await close_all([])
    assert done == [1, CLOSE_S - 1]
    assert caplog.messages == []


async def test_a_network_that_does_not_answer_is_given_up_and_said(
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


async def test_one_that_takes_no_notice_is_left_behind() -> None:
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
    assert loop.time() - began == pytest.approx(CLOSE_S + CANCEL_S, abs=0.1)
    until.set()
    await task
