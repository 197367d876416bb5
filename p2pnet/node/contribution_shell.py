"""Carries out what `Contribution` decides: moves everything away from this node, or hosts again."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from p2pnet.base.driver import Driver, TaskSet
from p2pnet.node.contribution import (
    Broken,
    Contribution,
    Event,
    MachineObserved,
    Pause,
    PauseRequested,
    Resume,
    ResumeRequested,
)
from p2pnet.node.system_load import MachineMonitor
from p2pnet.vnode.hosting.draining import DrainResult

if TYPE_CHECKING:
    from p2pnet.node.pnode import PNode


LOOK_EVERY_S = 5.0
# How long VNodes may go on until they have moved. An owner who asks has the CPU within a second.
PATIENCE_S, PATIENCE_AT_ONCE_S = 10.0, 0.8


class ContributionShell:
    """Pauses and resumes a node. Runs on the gRPC thread."""

    def __init__(self, node: PNode) -> None:
        self._node = node
        self._core = Contribution(node.config.hours, dedicated=node.config.dedicated)
        self._driver: Driver[Event, Pause | Resume, None] = Driver(self._core, self._carry_out)
        self._tasks = TaskSet("pausing")
        self._drained = DrainResult(0, 0, (), ())  # by the last pause
        self._under_way: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Begins to look at the machine, unless only its owner pauses it."""
        config = self._node.config
        if not (config.client or (config.dedicated and config.hours is None)):
            self._tasks.spawn(self._watch(MachineMonitor(self._node.peers.members)))

    async def close(self) -> None:
        """Stops looking."""
        self._driver.close()
        await self._tasks.close()

    async def pause(self, for_s: float) -> DrainResult:
        """Frees the machine for its owner, and returns once everything has moved away."""
        self._drained = DrainResult(0, 0, (), ())
        self._driver.feed(PauseRequested(for_s))
        await self._done()
        return self._drained

    async def resume(self) -> None:
        """Hosts again, also after `drain`."""
        if self._core.why:
            self._driver.feed(ResumeRequested())
        else:
            self._start(self._host_again())
        await self._done()

    def broken(self, why: str) -> None:
        """Pauses, because this node cannot compute."""
        self._driver.feed(Broken(why))

    async def _done(self) -> None:
        if self._under_way is not None:
            await asyncio.wait([self._under_way])

    async def _watch(self, look: MachineMonitor) -> None:
        while True:
            self._driver.feed(MachineObserved(await asyncio.to_thread(look)))
            await asyncio.sleep(LOOK_EVERY_S)

    def _carry_out(self, effect: Pause | Resume) -> None:
        if isinstance(effect, Pause):
            self._announce(False, True)
            self._node.events.emit("paused", reason=effect.why)
            self._start(self._move_away(PATIENCE_AT_ONCE_S if effect.at_once else PATIENCE_S))
        else:
            self._node.events.emit("resumed")
            self._start(self._host_again())
        self._node.notices.lending_changed(self._core.why)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._under_way = self._tasks.spawn(work)

    async def _move_away(self, patience_s: float) -> None:
        self._drained = await self._node.draining.pause(patience_s)

    async def _host_again(self) -> None:
        await self._node.draining.resume()
        if not self._core.why:  # it may have paused again meanwhile
            self._announce(True, False)

    def _announce(self, hosting: bool, paused: bool) -> None:
        # First, or a node that resumes would seem to be as full as before its pause.
        self._node.advertise(self._node.advertise_usage)
        self._node.advertise(self._node.member_record.hosting_changed, hosting, paused)
