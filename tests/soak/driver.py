"""Runs a soak: starts the nodes, injects the faults under the workload, and records it all."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from scripted_model import published

from soak.nodes import FIRST_FLAGS, Node, NodeError
from soak.recording import Recorder
from soak.schedule import NODES, USER, Fault, schedule
from soak.workload import Workload

SAMPLES = 720  # per node, but at most one in SAMPLE_S_MIN
SAMPLE_S_MIN = 2.0
PERIODS = 20  # repetitions of each operation, but at least one in PERIOD_S_MAX
PERIOD_S_MAX = 60.0


async def soak(directory: Path, recorder: Recorder, duration_s: float, seed: int) -> None:
    """Runs for about `duration_s`, or until SIGINT or SIGTERM. No process is left."""
    this = asyncio.current_task()
    assert this is not None
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, this.cancel)
    published(directory / "model", scale=4.0)
    run = _Run(directory, recorder, duration_s, seed)
    recorder.note("start", duration_s=duration_s, seed=seed)
    interrupted = False
    try:
        await run.to_end()
    except asyncio.CancelledError:
        interrupted = True
    finally:
        await asyncio.gather(*(node.kill() for node in run.nodes))
    recorder.note("end", interrupted=interrupted, cpu_s=round(sum(os.times()[:4]), 1))


class _Run:
    def __init__(self, directory: Path, recorder: Recorder, duration_s: float, seed: int) -> None:
        api = ("--api", "127.0.0.1:0")
        self.nodes = [Node(directory, n, *(api if n == USER else ())) for n in range(NODES)]
        self._recorder = recorder
        self._duration_s = duration_s
        self._faults = schedule(seed, duration_s)
        self._workload = Workload(self.nodes, recorder, directory / "model", seed)
        self._began_s = 0.0

    async def to_end(self) -> None:
        first, *others = self.nodes
        await first.join(*FIRST_FLAGS)
        bootstrap = ("--bootstrap", first.ready["link"])
        await self._all(*(node.join(*FIRST_FLAGS, *bootstrap) for node in others))
        async with _in_background(self._sample()):
            await self._workload.perform(self._workload.prepare)
            self._began_s = self._recorder.now_s
            period_s = min(PERIOD_S_MAX, self._duration_s / PERIODS)
            while True:
                async with _in_background(self._workload.run(period_s)):
                    if (shutdown := await self._until_shutdown()) is None:
                        break
                    await self._begin(shutdown)  # in the middle of the operations
                await self._end(shutdown)
            await self._workload.perform(self._workload.read_weights)
            await self._workload.perform(self._workload.chat)
        await self._all(*(node.leave() for node in self.nodes))

    async def _until_shutdown(self) -> Fault | None:
        """Injects the faults before the next full shutdown, and returns that; None at the end."""
        while self._faults:
            fault = self._faults.pop(0)
            await self._sleep_until(fault.at_s)
            if len(fault.nodes) == NODES:
                return fault
            await self._begin(fault)
            await self._end(fault)
        await self._sleep_until(self._duration_s)
        return None

    async def _begin(self, fault: Fault) -> None:
        nodes = [self.nodes[number] for number in fault.nodes]
        self._recorder.note("fault", fault=fault.kind, nodes=fault.nodes, for_s=fault.for_s)
        match fault.kind:
            case "kill" | "power cut":
                await self._all(*(node.kill() for node in nodes))
            case "restart" | "shutdown":
                await self._all(*(node.leave() for node in nodes))
            case "suspend":
                nodes[0].signal(signal.SIGSTOP)
            case "pause":
                await self._all(nodes[0].command("pause"))

    async def _end(self, fault: Fault) -> None:
        await asyncio.sleep(fault.for_s)
        node = self.nodes[fault.nodes[0]]
        if fault.kind == "suspend":
            node.signal(signal.SIGCONT)
        elif fault.kind == "pause":
            await self._all(node.command("resume"))
        for node in self.nodes:
            if node.has_crashed:
                self._recorder.note("failure", what=f"node {node.number} has crashed")
            if node.has_crashed or not node.ready:
                await node.kill()
        await self._all(*(node.join() for node in self.nodes if not node.ready))

    async def _sample(self) -> None:
        while True:
            await asyncio.sleep(max(SAMPLE_S_MIN, self._duration_s / SAMPLES))
            for sample in await asyncio.gather(*(node.sample() for node in self.nodes)):
                if sample is not None:
                    self._recorder.note("sample", **sample)

    async def _sleep_until(self, at_s: float) -> None:
        await asyncio.sleep(self._began_s + at_s - self._recorder.now_s)

    async def _all(self, *actions: Awaitable[None]) -> None:
        """Awaits actions on nodes concurrently, and records those that fail."""
        for error in await asyncio.gather(*actions, return_exceptions=True):
            if isinstance(error, (NodeError, TimeoutError)):
                self._recorder.note("failure", what=str(error) or "a node or a command hangs")
            elif error is not None:
                raise error


@asynccontextmanager
async def _in_background(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        task = group.create_task(work)
        yield
        task.cancel()
