"""Training in rounds (DiLoCo), as clients and the job feeder see it."""

from __future__ import annotations

import asyncio
from contextlib import closing

from p2pnet.client.network_handle import NetworkHandle
from p2pnet.errors import BatchError, RefusedError, UnreachableError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import BAD_REQUEST
from p2pnet.hops.timings import TRAIN_TIMEOUT_S
from p2pnet.rounds.algorithm.inner_loop import time_inner_step
from p2pnet.training.feeder.drivers import RunProgress, StepDriver
from p2pnet.training.feeder.feeder_events import with_cure
from p2pnet.training.strategy import TrainingStrategy
from p2pnet.v1 import log_pb2
from p2pnet.v1 import orchestrator_pb2 as pb
from p2pnet.vnode.executor import ComputePool


class DilocoStrategy(TrainingStrategy):
    """Each peer trains the whole network on its own shard of a stored dataset."""

    name = "diloco"
    hosts_read_data = True

    async def job_driver(self, network: NetworkHandle, terms: log_pb2.JobBegin) -> StepDriver:
        return _RoundsDriver(network)

    def measure_step_s(self, graph: CompiledGraph, batch_size: int) -> float:
        """Times an inner step with one thread, which is the default of nodes."""
        with closing(ComputePool()) as compute:
            return asyncio.run(compute.run(time_inner_step, graph, batch_size))


class _RoundsDriver(StepDriver):
    """Tells the orchestrator which step to reach, and waits until that is committed.

    It opens the stream of synchronous training, but sends no batches, since hosts read the dataset
    themselves. The last round may end after that step.
    """

    def __init__(self, network: NetworkHandle) -> None:
        self._network = network

    async def train(self, progress: RunProgress) -> bool:
        status, after = await self._network.status(), int(progress.terms.after_step)
        progress.done = before = max(0, int(status.committed_step) - after)
        last_step = after + before + progress.steps_to_go
        self.last_commit = await self._train_to(status.orchestrator, last_step)
        progress.done = int(self.last_commit.step) - after
        return progress.done > before

    async def _train_to(self, orchestrator: str, step: int) -> pb.TrainDone:
        begin = pb.TrainBegin(network_id=self._network.info.network_id, for_job=True)
        async with self._network.session.stream(
            orchestrator, "Orchestrator/Train", pb.TrainEvent, timeout_s=TRAIN_TIMEOUT_S
        ) as stream:
            await stream.write(pb.TrainCommand(begin=begin))
            await stream.write(pb.TrainCommand(end=pb.TrainEnd(last_step=step)))
            while (event := await stream.read()) is not None:
                if event.refused.code == BAD_REQUEST:
                    raise BatchError(with_cure(self._network.name, event.refused.detail))
                if event.HasField("refused"):
                    raise RefusedError(event.refused.detail, code=event.refused.code)
                if event.HasField("done"):
                    return event.done
        raise UnreachableError("the orchestrator closed the stream")
