"""Feeds the training jobs of networks that this node orchestrates.

So a job needs nobody who began it: whoever takes the network over goes on with its job, from the
last commit, with the same batches. It waits for what is away; the network's status says for
what. Only data that the network cannot take ends it, or an error that every retry repeats.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import aclosing
from itertools import islice
from pathlib import Path

import numpy as np

from p2pnet.base.backoff import Backoff
from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import TaskSet
from p2pnet.base.keys import KeyPair
from p2pnet.client import datasets
from p2pnet.client.inference.routing import Passes
from p2pnet.client.network import fetch_weights
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.training import jobs
from p2pnet.client.training.batches import checked, named
from p2pnet.client.training.evaluation import evaluate
from p2pnet.client.training.feeder_shell import (
    STREAM_TIMEOUT_S,
    QueuedBatch,
    TrainingRun,
    in_flight,
)
from p2pnet.client.training.runs import Course
from p2pnet.data.datasets import batches
from p2pnet.data.fitting import fit
from p2pnet.data.shards import Assembled
from p2pnet.errors import (
    BatchError,
    MalformedError,
    NotFoundError,
    P2PNetError,
    RefusedError,
    RolledBackError,
    UnreachableError,
    UsageError,
)
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import BAD_REQUEST
from p2pnet.hops.tensors import Array
from p2pnet.log.jobs import DONE, FAILED, STOPPED, Job, OpenJob, sign_job
from p2pnet.net.bridge import AsyncioThread
from p2pnet.records.manifest import open_manifest
from p2pnet.v1 import log_pb2, orchestrator_pb2
from p2pnet.vnode.state import model_digest

logger = logging.getLogger(__name__)

RETRY_S, RETRY_MAX_S = 1.0, 30.0
TRIES = 3  # of what fails although nothing is away


class Feeding:
    """The jobs that a node feeds. Lives on an asyncio loop.

    Args:
        connect: makes a session that proves the node's identity, by which its networks know it.
        key: that identity.
    """

    def __init__(self, connect: Callable[[], Session], key: KeyPair) -> None:
        self._connect, self._key = connect, key
        self._running: dict[bytes, asyncio.Task[None]] = {}  # by the job's statement
        self._tasks = TaskSet("feeding jobs")

    async def feed_only(self, open_jobs: Sequence[OpenJob]) -> None:
        """Feeds these jobs from now on, and no others."""
        wanted = {it.job.signed.payload: it for it in open_jobs}
        for key in [key for key in self._running if key not in wanted]:
            self._running.pop(key).cancel()
        for key, it in wanted.items():
            if key not in self._running:
                self._running[key] = self._tasks.spawn(self._feed_one(it))

    async def close(self) -> None:
        """Feeds nothing any more."""
        self._running.clear()
        await self._tasks.close()

    async def _feed_one(self, it: OpenJob) -> None:
        session = self._connect()
        try:
            await feed_job(session, self._key, it)
        finally:
            await session.close()


class Feeder:
    """Feeds a node's jobs on a thread of its own; `socket` is the node's control socket."""

    def __init__(self, socket: Path, key: KeyPair) -> None:
        self._thread = AsyncioThread("p2pnet-jobs")
        self._thread.start()
        self._feeding = Feeding(lambda: Session(socket, [key]), key)

    def feed(self, open_jobs: Sequence[OpenJob]) -> None:
        """Feeds these jobs from now on, and no others. Thread-safe."""
        self._thread.submit(self._feeding.feed_only, open_jobs)

    def close(self) -> None:
        """Stops; whoever orchestrates the networks then goes on."""
        self._thread.stop()


async def feed_job(session: Session, key: KeyPair, it: OpenJob) -> None:
    """Feeds one job until it is done or has failed for good, which the log then says."""
    state_url = open_manifest(it.manifest).state_url
    me = key.peer_id
    network = NetworkInfo(
        it.network_id, it.name, me, it.vnodes, it.epoch, state_url, manifest=it.manifest
    )
    backoff = Backoff(RETRY_S, RETRY_MAX_S)
    told, crashes = "", 0
    while True:
        try:
            end = await _feed(session, key, network, it)
        except BatchError as error:  # other data or settings would be needed
            end = _failed(str(error))
        except P2PNetError as error:
            it.waits(str(error))
            if str(error) != told:
                told = str(error)
                logger.warning("the job of network %s waits: %s", it.name, told)
            await asyncio.sleep(backoff.failed())
            continue
        except Exception as error:
            logger.exception("the job of network %s failed here", it.name)
            crashes += 1
            if crashes < TRIES:
                await asyncio.sleep(backoff.failed())
                continue
            end = _failed(f"every retry fails: {type(error).__name__}: {error}")
        try:
            await jobs.write(session, network, sign_job(key, it.network_id, wall_ms(), end=end))
            return
        except P2PNetError as error:  # others may have ended it; then nobody asks for it again
            logger.info("the end of a job is not in the log yet: %s", error)
            await asyncio.sleep(backoff.failed())


def _failed(reason: str) -> log_pb2.JobEnd:
    return log_pb2.JobEnd(state=FAILED, detail=reason[:200])


async def _feed(
    session: Session, key: KeyPair, network: NetworkInfo, opened: OpenJob
) -> log_pb2.JobEnd:
    """Feeds what the network has not committed yet; returns how it ended.

    If the job is to be validated, training pauses for that, so that the score is of a commit.
    """
    job, begin = opened.job, opened.job.begin
    graph = CompiledGraph.from_json((await session.status(network)).graph)
    data = None if graph.rounds else await _fetch(session, begin.dataset, key.peer_id)
    unseen = await _fetch(session, begin.validation, key.peer_id) if begin.validation else None
    opened.waits("")
    course = Course(begin, {int(it.step): it.loss for it in job.scores})
    while True:
        try:
            if data is None:
                before, result = await _in_rounds(session, network, course)
            else:
                before, result = await _in_batches(session, network, job, data, course)
        except RolledBackError as error:
            logger.warning("the job of network %s goes back: %s", network.name, error)
            continue
        done = int(result.step - begin.after_step)
        if unseen is not None and done > before:
            passes = Passes(session, network, graph)
            score = await _validate(passes, unseen, int(result.step))
            signed = sign_job(key, network.network_id, wall_ms(), score=score)
            await jobs.write(session, network, signed)
            course.losses[int(score.step)] = score.loss
        if not course.steps_to_go(done):
            digest = model_digest(await fetch_weights(session, network, result.states))
            if done == begin.steps:
                return log_pb2.JobEnd(state=DONE, model_digest=digest)
            return log_pb2.JobEnd(state=STOPPED, detail=course.why_over, model_digest=digest)


async def _validate(passes: Passes, data: Assembled, step: int) -> log_pb2.JobScore:
    """The score after a step; raises BatchError if hosts or the loss keep refusing it."""
    x, y = _fitting(passes.graph, data, passes.graph.micro_batches)
    for _ in range(TRIES):
        try:
            return await evaluate(passes, x, y, step)
        except (MalformedError, RefusedError) as error:
            reason = str(error)
    raise BatchError(f"every retry of the validation fails: {reason}")


async def _in_batches(
    session: Session, network: NetworkInfo, job: Job, data: Assembled, course: Course
) -> tuple[int, orchestrator_pb2.TrainDone]:
    """Feeds batches until the network is to be judged; returns how many steps were done before."""
    run = TrainingRun(session, network, logger.info, for_job=True)
    try:
        graph = await run.start()
        done = run.asked - int(job.begin.after_step)
        x, y = _fitting(graph, data, job.begin.batch_size)
        part = islice(_rest(job, graph, x, y, done), course.steps_to_go(done))

        async def give(x: Array, y: Array) -> QueuedBatch:
            result = await run.give(named(graph, x), y)
            return QueuedBatch(len(y), run.asked, result)

        async with aclosing(in_flight(give, graph.window, part)) as results:
            async for _ in results:
                pass
        return done, await run.finish()
    finally:
        await run.close()


async def _in_rounds(
    session: Session, network: NetworkInfo, course: Course
) -> tuple[int, orchestrator_pb2.TrainDone]:
    """Has peers train apart until then, and likely some steps more; see
    `p2pnet.features.diloco.rounds`.
    """
    status = await session.status(network)
    after = int(course.begin.after_step)
    done = max(0, int(status.committed_step) - after)
    begin = orchestrator_pb2.TrainBegin(network_id=network.network_id, for_job=True)
    end = orchestrator_pb2.TrainEnd(last_step=after + done + course.steps_to_go(done))
    method, event_type = "Orchestrator/Train", orchestrator_pb2.TrainEvent
    async with session.stream(
        status.orchestrator, method, event_type, timeout_s=STREAM_TIMEOUT_S
    ) as stream:
        await stream.write(orchestrator_pb2.TrainCommand(begin=begin))
        await stream.write(orchestrator_pb2.TrainCommand(end=end))
        while (event := await stream.read()) is not None:
            if event.refused.code == BAD_REQUEST:
                raise BatchError(event.refused.detail)
            if event.HasField("refused"):
                raise RefusedError(event.refused.detail, code=event.refused.code)
            if event.HasField("done"):
                return done, event.done
    raise UnreachableError("the orchestrator closed the stream")


async def _fetch(session: Session, dataset: str, here: str) -> Assembled:
    """A job's data, for whose keepers it waits."""
    try:
        return await datasets.fetch_near(session, dataset, here)
    except NotFoundError:
        raise UnreachableError(
            f"no peer that is here now keeps its dataset {dataset}; it goes on once one is back"
        ) from None


def _fitting(graph: CompiledGraph, data: Assembled, batch_size: int) -> tuple[Array, Array]:
    """Samples and targets as the network takes them; raises BatchError if it never will."""
    try:
        x, y = fit(graph, data.x, data.y)
        one, its_target = (np.repeat(it[:1], batch_size, axis=0) for it in (x, y))
        checked(graph, named(graph, one), its_target)
    except UsageError as error:
        raise BatchError(str(error)) from None
    return x, y


def _rest(
    job: Job, graph: CompiledGraph, x: Array, y: Array, done: int
) -> Iterator[tuple[Array, Array]]:
    """The job's batches after the first `done`."""
    begin = job.begin
    in_epoch = int(begin.steps // begin.epochs)
    first, skip = divmod(done, in_epoch)
    for epoch in range(first + 1, int(begin.epochs) + 1):
        yield from batches(
            x,
            y,
            begin.batch_size,
            begin.seed,
            epoch,
            smallest=graph.micro_batches,
            skip=skip if epoch == first + 1 else 0,
        )
