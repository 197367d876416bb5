"""Training strategies, as clients see them. The default is synchronous, step by step."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import aclosing

import numpy as np

from p2pnet.client import datasets
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.data.arrays import Samples
from p2pnet.data.batching import batching_of
from p2pnet.data.datasets import batches
from p2pnet.data.fitting import fit
from p2pnet.errors import (
    BatchError,
    NotFoundError,
    RefusedError,
    UnreachableError,
    UsageError,
    reraised,
)
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.training.batches import async_batches, validate_batch
from p2pnet.training.feeder.drivers import BatchDriver, RunProgress, StepDriver
from p2pnet.training.feeder.step_queue import StepQueue
from p2pnet.v1 import log_pb2

logger = logging.getLogger(__name__)


class TrainingStrategy:
    """Synchronous training: a feeder sends each step's batch. Other strategies inherit from it.

    Attributes:
        hosts_read_data: hosts read a stored dataset and divide each batch among themselves. Then
            only a job can train the network, and `batch_max` does not limit the batch size.
    """

    name = "synchronous"  # as in `p2pnet.wiring`
    hosts_read_data = False

    async def job_driver(self, network: NetworkHandle, terms: log_pb2.JobBegin) -> StepDriver:
        """Returns the driver for a job. It resumes after the network's last step at each call."""
        return _JobBatchDriver(network, await fetch_job_data(network, terms.dataset))

    def measure_step_s(self, graph: CompiledGraph, batch_size: int) -> float:
        """Times a step on this machine if the planner's forecast needs that; otherwise 0."""
        return 0.0


class _JobBatchDriver(StepDriver):
    """Feeds a job's dataset. Nobody waits for its epochs, so batches stay in flight across them."""

    def __init__(self, network: NetworkHandle, data: Samples) -> None:
        self._queue = StepQueue(network, logger.info, for_job=True)
        self._data = data

    async def train(self, progress: RunProgress) -> bool:
        queue, terms = self._queue, progress.terms
        try:
            progress.done = await queue.last_step() - int(terms.after_step)
            rest = self._batches_after(await queue.network.graph(), terms, progress.done)
            async with aclosing(async_batches(rest)) as remaining:
                has_trained = await BatchDriver(queue, remaining).train(progress)
            self.last_commit = await queue.commit()
        finally:
            await queue.abandon()
        return has_trained

    def _batches_after(
        self, graph: CompiledGraph, terms: log_pb2.JobBegin, done: int
    ) -> Iterator[tuple[Array, Array]]:
        x, y = fit_job_data(graph, self._data, terms.batch_size)
        least = batching_of(graph).smallest_batch(min(terms.batch_size, len(y)))
        epochs_done, skip = divmod(done, int(terms.steps // terms.epochs))
        for epoch in range(epochs_done + 1, int(terms.epochs) + 1):
            yield from batches(x, y, terms.batch_size, terms.seed, epoch, smallest=least, skip=skip)
            skip = 0


async def fetch_job_data(network: NetworkHandle, dataset_id: str) -> Samples:
    """Fetches a job's dataset. Raises UnreachableError, so that the job waits for a holder."""
    try:
        here, network_id = network.owner().peer_id, network.info.network_id
        return await datasets.fetch_near(network.session, dataset_id, here, network_id)
    except RefusedError as error:  # its holders may not know of the job or of this term yet
        raise UnreachableError(str(error)) from None
    except NotFoundError:
        raise UnreachableError(
            f"no online peer stores its dataset {dataset_id}; the job resumes when one is back"
        ) from None


def fit_job_data(graph: CompiledGraph, data: Samples, batch_size: int) -> tuple[Array, Array]:
    """Converts a job's dataset for the network. Raises BatchError if it can never fit."""
    with reraised(UsageError, as_=BatchError):
        x, y = fit(graph, data.x, data.y)
        inputs, target = (np.repeat(array[:1], batch_size, axis=0) for array in (x, y))
        validate_batch(graph, inputs, target)
    return x, y
