"""Orders a host's computations for one network, of which only passes may overlap."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Generic, TypeVar

from p2pnet.base.driver import TaskSet

WorkT = TypeVar("WorkT")


class WorkQueue(Generic[WorkT]):
    """Performs work in order. Consecutive items overlap if they belong to a series.

    It is unbounded: `StepCore` limits the effects that it emits.

    Args:
        perform: also gets the end of the previous item of the series, if any, and must await that
            before it delivers its result.
        series_of: an item's series; None for one that runs alone.
    """

    def __init__(
        self,
        tasks: TaskSet,
        perform: Callable[[WorkT, asyncio.Event | None], Awaitable[None]],
        series_of: Callable[[WorkT], Hashable | None] = lambda _: None,
    ) -> None:
        self._tasks, self._perform, self._series_of = tasks, perform, series_of
        self._queue = asyncio.Queue[WorkT]()
        tasks.spawn(self._run())

    def put(self, work: WorkT) -> None:
        """Adds an item."""
        self._queue.put_nowait(work)

    async def _run(self) -> None:
        ends: dict[Hashable, asyncio.Event] = {}  # of the last item of each series
        while True:
            work = await self._queue.get()
            if (series := self._series_of(work)) is not None:
                after, ends[series] = ends.get(series), asyncio.Event()
                self._tasks.spawn(self._overlap(work, after, ends[series]))
                continue
            while ends:
                await ends.popitem()[1].wait()
            await self._perform(work, None)

    async def _overlap(self, work: WorkT, after: asyncio.Event | None, end: asyncio.Event) -> None:
        try:
            await self._perform(work, after)
        finally:
            end.set()
