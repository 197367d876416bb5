"""Queues training steps for one network, and opens a `TrainingRun` whenever one is needed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from p2pnet.client.connection import STEP_TIMEOUT_S, with_timeout
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.data.batching import StepBatch
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.training.batches import SubgraphBatches, as_array, validate_batch, validate_parts
from p2pnet.training.feeder.feeder_events import StepResult
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1.orchestrator_pb2 import TrainDone


@dataclass(frozen=True, slots=True)
class QueuedBatch:
    """A queued batch: its samples, step and future result, and its tokens if it is packed."""

    samples: int
    step: int
    result: asyncio.Future[StepResult]
    tokens: int = 0


class StepQueue:
    """The steps that this process has queued for a network since its last commit.

    Args:
        on_notice, for_job: see `TrainingRun`.
    """

    def __init__(
        self,
        network: NetworkHandle,
        on_notice: Callable[[str], None] | None = None,
        *,
        for_job: bool = False,
    ) -> None:
        self.network = network
        self.on_notice = on_notice
        self._for_job = for_job
        self._run: TrainingRun | None = None
        self._lock = asyncio.Lock()  # one task at a time starts, feeds or finishes the run
        self.run_start: int | None = None
        """The step after which the user's run began, whose commit is retained; None for a new run.

        It outlasts `finish`, so a program that reads weights between its steps has one run.
        """
        self.recoveries: list[str] = []
        """The reason for each recovery while this object trained the network."""
        self.uncommitted_step = 0
        """The last step of `backward` that is not committed yet, or 0.

        To see its effect, pass it as `after_step` when requesting outputs.
        """

    async def give(self, x: Any, y: Any) -> QueuedBatch:
        """Queues a batch. Waits for space in the queue, but not until the step is decided."""
        target = as_array(y)
        return await self._queue(len(target), lambda graph: validate_batch(graph, x, target))

    async def enqueue_parts(self, batches: Mapping[str, Sequence[Array]]) -> QueuedBatch:
        """Queues a step that trains single subgraphs, given their inputs and output gradients."""
        return await self._queue(0, lambda graph: validate_parts(graph, batches))

    async def last_step(self) -> int:
        """Returns the network's last step. Nobody else can train it from now until `finish`."""
        async with self._lock:
            return (await self._open()).last_queued

    async def flush(self, step: int) -> None:
        """Waits until the hosts know that `step` is decided."""
        if self._run is not None:
            self.uncommitted_step = max(self.uncommitted_step, step)
            await self._run.flush()

    async def finish(self) -> int:
        """Commits the trained steps and returns the last. Reading weights does this by default."""
        return int((await self.commit()).step)

    async def commit(self) -> TrainDone:
        """Commits the trained steps and ends the run. The result is empty if no run was open."""
        async with self._lock:
            if self._run is None:
                return TrainDone()
            run, self._run = self._run, None
            try:
                return await with_timeout(run.finish(), STEP_TIMEOUT_S)
            finally:
                await self._close(run)

    async def abandon(self) -> None:
        """Ends the training run without waiting. Decided steps are still committed."""
        if self._run is not None:
            run, self._run = self._run, None
            await self._close(run)

    async def step_failed(self, error: BaseException) -> None:
        """Ends the run after a failed step, so that the next step starts a new one.

        An invalid batch does not end the run: it changed nothing, and other steps may be in flight.
        """
        if self._run is None or self._run.is_over or not isinstance(error, UsageError):
            await self.abandon()

    async def _queue(
        self, samples: int, validate: Callable[[CompiledGraph], StepBatch | SubgraphBatches]
    ) -> QueuedBatch:
        async with self._lock:
            run = await self._open()
            batch = validate(await run.start())
            result = await run.enqueue(batch)
            return QueuedBatch(samples, run.last_queued, result, batch.tokens)

    async def _open(self) -> TrainingRun:
        if self._run is None:
            session, info = self.network.session, self.network.info
            self._run = TrainingRun(
                session, info, self.on_notice, for_job=self._for_job, run_start=self.run_start
            )
            await with_timeout(self._run.start(), STEP_TIMEOUT_S)
            if self.run_start is None:
                self.run_start = self._run.last_queued
        return self._run

    async def _close(self, run: TrainingRun) -> None:
        self.uncommitted_step = 0
        self.recoveries += run.recoveries
        await run.close()
