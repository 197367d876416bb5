"""A simulated training job, and the feeder that drives it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import numpy as np

from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import P2PNetError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import TARGET
from p2pnet.log.new_entries import new_cancellation
from p2pnet.sim.sample_networks import OWNER_KEY
from p2pnet.testing.checker import Recording
from p2pnet.testing.environment.event_loop import ProcessLoop
from p2pnet.testing.nodes.compute import batch_of, target_of, tensor_of
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import common_pb2, orchestrator_pb2

SIM_CANCEL_TIMEOUT_S = 5.0
_RETRY_S = 0.5


@dataclass(eq=False)
class Job:
    """One network in training: its feeder, progress and recorded observations."""

    manifest: common_pb2.Signed
    graph: CompiledGraph
    recording: Recording
    steps: int
    began_s: float
    feeder: ProcessLoop = field(init=False)
    session: Session = field(init=False)
    finished_s: float | None = None
    gave_up: str = ""
    claims: int = 0
    commits: int = 0
    relocated: Counter[str] = field(default_factory=Counter)  # number of relocations, by VNode

    @property
    def done(self) -> bool:
        """Whether the job has finished or failed."""
        return self.finished_s is not None or bool(self.gave_up)

    @property
    def network_id(self) -> str:
        return self.recording.network_id


async def feed(job: Job, first: Sequence[str], peers: Sequence[str], timeout_s: float) -> None:
    """Submits the network and trains it, resuming from its last commit if it has one.

    It is submitted to all peers in `first` concurrently, then to `peers` in turn until one accepts.
    """
    request = orchestrator_pb2.SubmitRequest(manifest=job.manifest, graph=job.graph.to_json())
    network_id, session = job.network_id, job.session

    async def submit(peer_id: str) -> NetworkInfo | None:
        try:
            reply = await session.call(peer_id, request, timeout_s=timeout_s)
        except P2PNetError:
            return None
        vnodes, term = job.graph.vnodes(), int(reply.term)
        info = NetworkInfo(
            network_id, job.graph.name, peer_id, vnodes, term, "", manifest=job.manifest
        )
        return None if reply.HasField("refusal") else info

    accepted = [info for info in await asyncio.gather(*map(submit, first)) if info is not None]
    at = peers.index(first[-1])
    while not accepted:
        await asyncio.sleep(_RETRY_S)
        at = (at + 1) % len(peers)
        info = await submit(peers[at])
        accepted = [] if info is None else [info]
    run = TrainingRun(session, accepted[0], lambda text: None)
    try:
        await run.start()
        for step in range(run.last_queued + 1, job.steps + 1):
            parts = range(job.graph.micro_batches)
            inputs = {
                name: np.concatenate([tensor_of(batch_of(name, step, part)) for part in parts])
                for name in job.graph.inputs
            }
            target = np.concatenate([target_of(batch_of(TARGET, step, part)) for part in parts])
            await run.enqueue_batch(inputs, target)
        await run.finish()
        job.finished_s = job.feeder.machine.world.now
    except P2PNetError as error:
        job.gave_up = str(error)
    await run.close()


async def cancel(job: Job, peer_id: str) -> None:
    """Asks an orchestrator to close the job's network. After a failure the caller must retry."""
    cancellation = new_cancellation(
        OWNER_KEY, job.network_id, "it is done", job.feeder.machine.wall_ms
    )
    request = orchestrator_pb2.CancelRequest(cancellation=cancellation)
    with suppress(P2PNetError):
        await job.session.call(peer_id, request, timeout_s=SIM_CANCEL_TIMEOUT_S)
