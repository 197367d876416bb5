"""Carries out the decisions of `Contribution`: drains this node, or resumes hosting."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from p2pnet.base.driver import Driver, TaskSet, loop_time
from p2pnet.base.units import format_duration
from p2pnet.gossip.gossip_events import Member
from p2pnet.node.context import NodeContext
from p2pnet.node.contribution import (
    BY_OWNER,
    Broken,
    Contribution,
    DrainResult,
    Event,
    MachineObserved,
    MachineState,
    Pause,
    PauseRequested,
    Resume,
    ResumeRequested,
    TrafficLimit,
)
from p2pnet.node.keep_awake import KeepAwake
from p2pnet.node.roles import Drainer, Roles
from p2pnet.node.saved_pause import SavedPause
from p2pnet.node.system_load import MachineMonitor, substitutes
from p2pnet.v1.control_pb2 import FiguresReply

POLL_EVERY_S = 5.0
# How long VNodes may keep computing while they are moved. After `p2pnet pause` the machine's owner
# gets the CPU back within a second.
LOAD_PATIENCE_S, PATIENCE_AT_ONCE_S = 10.0, 0.8


class ContributionShell:
    """Pauses and resumes a node. Runs on the gRPC thread, but is created on trio.

    Args:
        on_change: called with the reason for a pause, or with "" when the node resumes.
    """

    def __init__(self, node: NodeContext, roles: Roles, on_change: Callable[[str], None]) -> None:
        self._node, self._roles, self._on_change = node, roles, on_change
        self._core = Contribution(node.config.hours, dedicated=node.config.dedicated)
        self._driver: Driver[Event, Pause | Resume, None] = Driver(self._core, self._carry_out)
        self._tasks = TaskSet("pausing")
        self._drained = DrainResult()  # by the latest pause
        self._transition: asyncio.Task[None] | None = None
        self._saved = SavedPause(node.directory / "pause")
        self._saving = asyncio.Lock()  # so that the file follows the last request
        if not node.config.client and self._saved.remaining_s():
            node.record.hosting_changed(False, True)  # before any peer can offer it work

    async def start(self) -> None:
        """Continues the last run's pause, polls the machine's state, and keeps it awake."""
        config = self._node.config
        if not config.client:
            await self._restore_pause()
        if config.keeps_awake:
            awake = KeepAwake(self._node, self._roles, lambda: self._core.why == BY_OWNER)
            self._tasks.spawn(awake.run())
        if not (config.client or (config.dedicated and config.hours is None)):
            self._tasks.spawn(self._poll(MachineMonitor(self._substitutes, self._node.device.name)))

    async def close(self) -> None:
        """Stops polling."""
        self._driver.close()
        await self._tasks.close()

    async def drainer(self) -> Drainer:
        """Returns the role that drains. Loads the runtime, which must then refuse new work."""
        await self._roles.load_runtime()
        return self._roles.find(Drainer)

    async def pause(self, for_s: float) -> DrainResult:
        """Frees the machine for its owner, and returns once all work has moved away."""
        self._drained = DrainResult()
        async with self._saving:
            self._driver.feed(PauseRequested(for_s))
            await asyncio.to_thread(self._saved.save, for_s)
        await self._wait_for_transition()
        return self._drained

    async def resume(self) -> str:
        """Resumes hosting after a pause or a drain. Returns why it is still paused, or ""."""
        async with self._saving:
            if self._core.why:
                self._driver.feed(ResumeRequested())
            else:
                self._transition = self._tasks.spawn(self._resume_hosting())
            await asyncio.to_thread(self._saved.clear)
        await self._wait_for_transition()
        return self._core.why

    def report(self, figures: FiguresReply) -> None:
        """Adds why the node has paused, and for how much longer its owner has paused it."""
        figures.paused = self._core.why
        if (until := self._core.deadline()) is not None:
            figures.resumes_in_s = max(0.0, until - loop_time())

    def broken(self, why: str) -> None:
        """Pauses because this node cannot compute."""
        self._driver.feed(Broken(why))

    async def limit_traffic(self, why: str) -> None:
        """Pauses because the monthly traffic limit is reached; "" ends that pause."""
        self._driver.feed(TrafficLimit(why))

    def advertise_usage(self) -> None:
        """Puts the roles' usage into the member record. Runs on trio."""
        record = self._node.record
        capabilities = record.capabilities
        for role in self._roles:
            capabilities = role.advertise(capabilities)
        if capabilities != record.capabilities:
            record.change(capabilities)

    async def _restore_pause(self) -> None:
        async with self._saving:
            if remaining_s := self._saved.remaining_s():
                self._driver.feed(PauseRequested(remaining_s))
            elif self._node.record.capabilities.paused and not self._core.why:
                self._tasks.spawn(self._resume_hosting())  # it has run out during the start

    def _substitutes(self) -> Sequence[Member]:
        node = self._node
        return substitutes(node.keypair.peer_id, node.peers.members, node.policy().trusted)

    async def _wait_for_transition(self) -> None:
        if self._transition is not None:
            await asyncio.wait([self._transition])

    async def _poll(self, observe: Callable[[], MachineState]) -> None:
        while True:
            self._driver.feed(MachineObserved(await asyncio.to_thread(observe)))
            await asyncio.sleep(POLL_EVERY_S)

    def _carry_out(self, effect: Pause | Resume) -> None:
        if isinstance(effect, Pause):
            self._announce(hosting=False)
            self._node.events.emit("paused", reason=effect.why)
            work = self._drain(PATIENCE_AT_ONCE_S if effect.at_once else LOAD_PATIENCE_S)
        else:
            self._node.events.emit("resumed")
            work = self._resume_hosting()
        self._transition = self._tasks.spawn(work)
        self._on_change(self._core.why + self._until())

    def _until(self) -> str:
        """When a pause of limited length ends, as the end of a sentence."""
        if (until := self._core.deadline()) is None:
            return ""
        return f" for another {format_duration(round(until - loop_time()))}"

    async def _drain(self, patience_s: float) -> None:
        self._drained = await (await self.drainer()).pause(patience_s)

    async def _resume_hosting(self) -> None:
        await (await self.drainer()).resume()
        if not self._core.why:  # it may have paused again meanwhile
            self._announce(hosting=True)

    def _announce(self, *, hosting: bool) -> None:
        # Usage first, or a resuming node would look as full as it was before the pause.
        self._node.advertise(self.advertise_usage)
        self._node.advertise(self._node.record.hosting_changed, hosting, not hosting)
