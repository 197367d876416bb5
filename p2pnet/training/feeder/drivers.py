"""Step drivers: what the training loop calls to advance a network by some steps."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from p2pnet.log.jobs import STEPS_MAX
from p2pnet.training.feeder.feeder_events import StepResult
from p2pnet.training.feeder.step_queue import QueuedBatch, StepQueue
from p2pnet.v1 import log_pb2
from p2pnet.v1.orchestrator_pb2 import TrainDone


@dataclass(slots=True)
class RunProgress:
    """The position of a run, its validation schedule, and early stopping. Sans-I/O.

    Attributes:
        done: the number of the run's steps that are trained.
        losses: the validation losses so far, by step.
        validated: the value of `done` at the last validation.
    """

    terms: log_pb2.JobBegin
    done: int = 0
    losses: dict[int, float] = field(default_factory=dict)
    validated: int = 0

    def restore(self, scores: Iterable[log_pb2.JobScore]) -> None:
        """Takes the scores that the log has of this run, except those of undone steps."""
        first = int(self.terms.after_step)
        self.losses = {
            int(each.step): each.loss for each in scores if each.step <= first + self.done
        }
        self.validated = max(self.losses, default=first) - first

    @property
    def is_validation_due(self) -> bool:
        """Whether the run has reached a step to validate at, and has no score for it yet."""
        every = int(self.terms.validate_every)
        if not every:
            return False
        if self.done >= self.terms.steps:
            return self.validated < self.terms.steps
        return self.validated // every < self.done // every

    @property
    def steps_to_go(self) -> int:
        """The number of steps until the next validation or the end; 0 if the run is over."""
        if self.is_validation_due:
            return 0
        every = int(self.terms.validate_every) or STEPS_MAX
        left = int(self.terms.steps) - self.done
        return 0 if self.stop_reason else max(0, min(every - self.done % every, left))

    @property
    def stop_reason(self) -> str:
        """Why the run stops early, or "" if it does not."""
        losses = [math.inf if math.isnan(loss) else loss for _, loss in sorted(self.losses.items())]
        patience = int(self.terms.stop_after)
        if not losses or not patience or len(losses) - losses.index(min(losses)) <= patience:
            return ""
        return f"{patience} validations without a lower loss"


class StepDriver(ABC):
    """Trains a network's steps on behalf of `TrainingLoop`."""

    last_commit: TrainDone

    @abstractmethod
    async def train(self, progress: RunProgress) -> bool:
        """Trains `progress.steps_to_go` steps, or a few more, and updates `progress.done`.

        Returns False if there was nothing to train, or if the data ended first.
        """

    async def commit(self) -> TrainDone:
        """Commits the trained steps. By default `train` has done so, and set `last_commit`."""
        return self.last_commit


class BatchDriver(StepDriver):
    """Sends the batches from this process, one per step.

    It keeps one batch more in flight than the network can use, so that the network never waits. If
    a batch fails, the results of the earlier ones are still reported before the error is raised.

    Args:
        on_step: called in order, with the batch and the result of each step.
    """

    def __init__(
        self,
        queue: StepQueue,
        batches: AsyncGenerator[tuple[Any, Any], None],
        on_step: Callable[[QueuedBatch, StepResult], Awaitable[None]] | None = None,
    ) -> None:
        self._queue, self._batches, self._on_step = queue, batches, on_step

    async def train(self, progress: RunProgress) -> bool:
        window = (await self._queue.network.graph()).window
        first, steps = progress.done, progress.steps_to_go
        in_flight: deque[QueuedBatch] = deque()
        failure: Exception | None = None
        for _ in range(steps):
            try:
                in_flight.append(await self._queue.give(*await anext(self._batches)))
            except StopAsyncIteration:
                break
            except Exception as error:
                failure = error
                break
            if len(in_flight) > window:
                await self._await_result(in_flight.popleft(), progress)
        for batch in in_flight:
            await self._await_result(batch, progress)
        if failure is not None:
            raise failure
        return progress.done - first == steps > 0

    async def commit(self) -> TrainDone:
        return await self._queue.commit()

    async def _await_result(self, batch: QueuedBatch, progress: RunProgress) -> None:
        result = await batch.result
        progress.done += 1
        if self._on_step is not None:
            await self._on_step(batch, result)
