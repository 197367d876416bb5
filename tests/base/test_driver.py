"""The asyncio driver of cores: events, effects, answers, deadlines and tasks."""

from __future__ import annotations

import asyncio
import logging

import pytest

from p2pnet.base.core import Tick
from p2pnet.base.driver import Driver, TaskSet, loop_time

pytestmark = pytest.mark.runs_on("virtual asyncio")


async def test_failed_task_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def fails() -> None:
        raise ValueError("no such thing")

    with caplog.at_level(logging.ERROR):
        tasks = TaskSet("the tests")
        await asyncio.wait([tasks.spawn(fails())])
        await tasks.close()
    assert "ValueError: no such thing" in caplog.text
    assert "the tests: a task failed" in caplog.text


async def test_close_cancels_running_tasks_and_waits_for_them() -> None:
    ended: list[str] = []

    async def waits() -> None:
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            ended.append("cancelled")

    tasks = TaskSet("the tests")
    task = tasks.spawn(waits())
    await asyncio.wait([task], timeout=0)  # lets the task start
    await tasks.close()
    assert task.cancelled()
    assert ended == ["cancelled"]


class Echo:
    """A core that returns each event as an effect, and wants a tick at `due`."""

    def __init__(self) -> None:
        self.due: float | None = None
        self.ticks: list[float] = []

    def handle(self, event: object, now: float) -> list[object]:
        if isinstance(event, Tick):
            self.ticks.append(now)
            self.due = None
        return [event]

    def deadline(self) -> float | None:
        return self.due

    def check(self) -> None:
        pass


async def test_effects_run_in_order_before_the_handled_callback() -> None:
    seen: list[object] = []
    driver = Driver[object, object, None](Echo(), seen.append, handled=lambda: seen.append("end"))
    driver.feed("a")
    driver.feed("b")
    assert seen == ["a", "end", "b", "end"]


async def test_a_core_gets_its_tick_at_its_deadline_and_not_before() -> None:
    core = Echo()
    driver = Driver[object, object, None](core, lambda effect: None)
    began = loop_time()
    core.due = began + 5.0
    driver.feed("a")
    core.due = began + 9.0  # postponed, so the first timer finds nothing to do
    driver.feed("b")
    await asyncio.sleep(20.0)
    assert [round(at - began, 2) for at in core.ticks] == [9.0]


async def test_ask_gets_its_own_answer_or_error() -> None:
    driver = Driver[object, object, str](Echo(), lambda effect: None)
    first = asyncio.ensure_future(driver.ask(lambda number: number))
    second = asyncio.ensure_future(driver.ask(lambda number: number))
    await asyncio.sleep(0)
    assert driver.asking == 2
    driver.answer(2, KeyError("no"))
    driver.answer(1, "yes")
    driver.answer(1, "again")
    assert await first == "yes"
    with pytest.raises(KeyError):
        await second
    driver.answer(1, "too late")
    assert driver.asking == 0


async def test_close_stops_ticks_events_and_asks() -> None:
    core, seen = Echo(), list[object]()
    driver = Driver[object, object, str](core, seen.append)
    core.due = loop_time() + 1.0
    waiting = asyncio.ensure_future(driver.ask(lambda number: number))
    await asyncio.sleep(0)
    driver.close()
    driver.feed("late")
    await asyncio.wait([waiting])
    assert waiting.cancelled()
    with pytest.raises(asyncio.CancelledError):
        await driver.ask(lambda number: number)
    await asyncio.sleep(5.0)
    assert (core.ticks, seen) == ([], [1])
