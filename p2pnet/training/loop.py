"""The training loop: epochs, validation, early stopping, metrics and callbacks.

Attached runs and detached jobs both use it. They differ in their `StepDriver`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

from p2pnet.client.callbacks import Callback, report_step, run_callbacks
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.inspection.job_json import score_json
from p2pnet.training import jobs
from p2pnet.training.batches import async_batches
from p2pnet.training.epochs import EpochBatches
from p2pnet.training.feeder.drivers import BatchDriver, RunProgress, StepDriver
from p2pnet.training.feeder.feeder_events import StepResult
from p2pnet.training.feeder.step_queue import QueuedBatch, StepQueue
from p2pnet.v1 import log_pb2
from p2pnet.v1.orchestrator_pb2 import TrainDone


class EpochMetrics:
    """Accumulates the loss, accuracy and throughput of an epoch. Lost results are left out."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._began = time.perf_counter()
        self._samples = self._tokens = 0
        self._predictions = 0  # one per sample, or per token
        self._loss = 0.0
        self._correct = 0

    def add(self, batch: QueuedBatch, result: StepResult) -> None:
        self._samples += batch.samples
        self._tokens += batch.tokens
        if result.known:
            self._loss += result.loss * result.samples
            self._correct += result.correct
            self._predictions += result.samples

    def row(self, graph: CompiledGraph) -> dict[str, Any]:
        """Returns epoch, mean loss, accuracy (None unless the loss classifies) and samples_per_s.

        A packed network also has tokens_per_s.

        Raises:
            UsageError: the epoch had no batches.
        """
        if not self._samples:
            raise UsageError("there is nothing to train on: the data has no batches")
        predictions, seconds = self._predictions or math.nan, time.perf_counter() - self._began
        return {
            "epoch": self._number,
            "loss": self._loss / predictions,
            "accuracy": self._correct / predictions if graph.class_dim else None,
            "samples_per_s": self._samples / seconds,
            **({"tokens_per_s": self._tokens / seconds} if graph.is_packed else {}),
        }


class TrainingLoop:
    """Runs or resumes one training run.

    Args:
        evaluate: computes the validation score of a committed step; None without validation data.
    """

    def __init__(
        self,
        network: NetworkHandle,
        progress: RunProgress,
        evaluate: Callable[[int], Awaitable[log_pb2.JobScore]] | None,
        callbacks: Sequence[Callback] = (),
    ) -> None:
        self._network, self._progress = network, progress
        self._evaluate, self._callbacks = evaluate, callbacks
        self._last_score: dict[str, Any] = {}
        self._tokens = 0

    async def run(self, driver: StepDriver) -> None:
        """Alternates training and validation until the run is over or the driver's data ends."""
        while await driver.train(self._progress) or self._progress.is_validation_due:
            await self._validate(driver.commit)
            if not self._progress.steps_to_go:
                return

    async def run_epochs(self, queue: StepQueue, epochs: EpochBatches) -> list[dict[str, Any]]:
        """Calls `run` with each epoch's remaining batches. Returns a row of metrics per epoch."""
        progress, callbacks = self._progress, self._callbacks
        count, skip = int(progress.terms.epochs), progress.done
        await run_callbacks(each.on_begin(epochs.steps * count or None, skip) for each in callbacks)
        graph, history = await self._network.graph(), []
        if progress.is_validation_due:  # the run was interrupted during it
            await self._validate(queue.commit)
        for number in range(1, count + 1):
            if epochs.steps and skip >= epochs.steps:
                skip -= epochs.steps
                continue
            metrics, before, is_resumed = EpochMetrics(number), progress.done, skip > 0
            async with aclosing(async_batches(epochs.of(number))) as batches:
                while skip and await anext(batches, None) is not None:
                    skip -= 1
                driver = BatchDriver(queue, batches, partial(self._step_done, metrics))
                await self.run(driver)
            if is_resumed and progress.done == before:
                continue  # the whole epoch was trained before the interruption
            if not progress.terms.validate_every:  # the length of an epoch was unknown
                await self._validate(driver.commit)
            history.append(metrics.row(graph) | self._last_score)
            stops = await run_callbacks(each.on_epoch(history[-1]) for each in callbacks)
            if stops or progress.stop_reason:
                break
        return history

    async def _step_done(
        self, metrics: EpochMetrics, batch: QueuedBatch, result: StepResult
    ) -> None:
        metrics.add(batch, result)
        self._tokens += batch.tokens
        done, callbacks = self._progress.done, self._callbacks
        await run_callbacks(each.on_progress(done, self._tokens) for each in callbacks)
        await report_step(callbacks, done, result.step, result.loss)

    async def _validate(self, commit: Callable[[], Awaitable[TrainDone]]) -> None:
        """Scores the network, if there is validation data, and appends the score to its log."""
        if self._evaluate is None:
            self._progress.validated = self._progress.done
            return
        score = await self._evaluate(int((await commit()).step))  # scores are of commits
        await jobs.append(self._network, score=score)
        self._progress.losses[int(score.step)] = score.loss
        self._progress.validated = self._progress.done
        row = score_json(score, await self._network.graph())
        self._last_score = {"val_loss": row["loss"], "val_accuracy": row["accuracy"]}
        await run_callbacks(each.on_validation(row) for each in self._callbacks)
