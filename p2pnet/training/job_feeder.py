"""Feeds the detached training jobs of the networks that this node orchestrates.

A job therefore does not need the client that started it: after a leader takeover, the new
orchestrator resumes it from the last commit, with the same batches. A job waits for offline peers,
and the network's status names them. It also waits for memory or disk space. It only fails on data
that the network cannot take, on facts that it does not learn, or on a program error that every
retry of the same step repeats.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from p2pnet.base.backoff import Backoff
from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import TaskSet
from p2pnet.base.keys import KeyPair
from p2pnet.client.inference.routing import InferenceRouter
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.release_checks import digest_of
from p2pnet.client.session import LocalNodeError, NetworkInfo, Session
from p2pnet.data.arrays import Samples
from p2pnet.data.fitting import fit, for_evaluation
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import (
    BatchError,
    MalformedError,
    NotFoundError,
    P2PNetError,
    RefusedError,
    RolledBackError,
    UnreachableError,
    UsageError,
    reraised,
)
from p2pnet.graph.packed import scores_whole_samples
from p2pnet.hops.refusals import Meaning, clip, meaning
from p2pnet.log.jobs import DONE, FAILED, STOPPED, OpenJob, sign_end, sign_extension
from p2pnet.records.manifest import open_manifest
from p2pnet.storage.blob_store import BlobStore
from p2pnet.training import jobs
from p2pnet.training.commits import logs_digest
from p2pnet.training.evaluation import ErrorMetrics, evaluate
from p2pnet.training.fact_check import end_after
from p2pnet.training.feeder.drivers import RunProgress
from p2pnet.training.job_queue import wait_for_turn
from p2pnet.training.loop import TrainingLoop
from p2pnet.training.reward_check import checked_prompts, describe_change
from p2pnet.training.strategy import fetch_job_data, fit_job_data
from p2pnet.training.strategy_choice import strategy_of
from p2pnet.v1 import log_pb2

logger = logging.getLogger(__name__)

JOB_RETRY_S, JOB_RETRY_MAX_S = 1.0, 30.0
JOB_TRIES = 3  # of one step, for errors that waiting does not cure
VALIDATION_SLOWDOWN_MAX = (
    256  # how many times longer than expected a host may take to validate a batch
)


class Feeding:
    """The jobs that a node feeds. Runs on an asyncio loop.

    Args:
        connect: creates a session that authenticates as the node, the networks' orchestrator.
        key: the node's key.
        store: the node's states.
    """

    def __init__(
        self, connect: Callable[[], Session], key: KeyPair, store: BlobStore | None = None
    ) -> None:
        self._connect, self._key, self._store = connect, key, store
        self._running: dict[bytes, asyncio.Task[None]] = {}  # by the job's statement
        self._tasks = TaskSet("feeding jobs")

    async def feed_only(self, open_jobs: Sequence[OpenJob]) -> None:
        """Feeds these jobs from now on, and no others."""
        wanted = {opened.job.signed.payload: opened for opened in open_jobs}
        for key in [key for key in self._running if key not in wanted]:
            self._running.pop(key).cancel()
        for key, opened in wanted.items():
            if key not in self._running:
                self._running[key] = self._tasks.spawn(self._feed_one(opened))

    async def _feed_one(self, opened: OpenJob) -> None:
        session = self._connect()
        try:
            await feed_job(session, self._key, opened, self._store)
        finally:
            await session.close()


@dataclass(frozen=True, slots=True)
class _NodeClient:
    """The node as a client: it signs the job's statements with its own key."""

    session: Session
    key: KeyPair

    def owner(self) -> KeyPair:
        return self.key


async def feed_job(
    session: Session, key: KeyPair, opened: OpenJob, store: BlobStore | None
) -> None:
    """Feeds one job until it is done or has failed permanently, and logs its end.

    A job on facts may be extended instead. That is a new statement, which gets its own feeder.
    """
    url = open_manifest(opened.manifest).state_url
    record = opened.network_id, opened.name, key.peer_id, opened.vnodes, opened.term, url
    info = NetworkInfo(*record, manifest=opened.manifest)
    network = NetworkHandle(_NodeClient(session, key), info)
    backoff = Backoff(JOB_RETRY_S, JOB_RETRY_MAX_S)
    feeder = _JobFeeder(network, opened, store)
    crashes, crashed_at = 0, -1
    while True:
        try:
            end = await feeder.feed()
        except BatchError as error:  # other data or settings would be needed
            end = _failed(str(error))
        except P2PNetError as error:
            feeder.waits(str(error))
            await asyncio.sleep(backoff.failed())
            continue
        except (MemoryError, OSError) as error:
            cause = error.strerror if isinstance(error, OSError) else "out of memory"
            feeder.waits(
                f"its orchestrator's machine has a problem: {cause or type(error).__name__}"
            )
            await asyncio.sleep(backoff.failed())
            continue
        except Exception as error:
            logger.exception("the job of network %s failed here", opened.name)
            crashes = crashes + 1 if feeder.progress.done == crashed_at else 1
            crashed_at = feeder.progress.done
            if crashes < JOB_TRIES:
                await asyncio.sleep(backoff.failed())
                continue
            end = _failed(f"every retry fails: {type(error).__name__}: {error}")
        if isinstance(end, log_pb2.FactCheck):
            signed = sign_extension(key, opened.network_id, opened.job, end)
        else:
            signed = sign_end(key, opened.network_id, wall_ms(), opened.job.signed, end)
        try:
            await jobs.write(session, info, signed)
            return
        except P2PNetError as error:  # if somebody else has ended the job, this task is cancelled
            logger.info("the end of a job is not in the log yet: %s", error)
            await asyncio.sleep(backoff.failed())


def _failed(reason: str) -> log_pb2.JobEnd:
    return log_pb2.JobEnd(state=FAILED, detail=clip(reason))


class _JobFeeder:
    """Trains and validates a job, in as many attempts as that takes."""

    def __init__(self, network: NetworkHandle, opened: OpenJob, store: BlobStore | None) -> None:
        self._network, self._opened, self._terms = network, opened, opened.job.begin
        self._store = store
        self.progress = RunProgress(self._terms)
        self._reason = ""
        self._slowdown = 1

    def waits(self, reason: str) -> None:
        """Reports what the job waits for; "" once it no longer does."""
        self._opened.waits(reason)
        if reason and reason != self._reason:
            logger.warning("the job of network %s waits: %s", self._network.name, reason)
        self._reason = reason or self._reason

    async def feed(self) -> log_pb2.JobEnd | log_pb2.FactCheck:
        """Trains the steps that the network has not committed yet.

        Returns how the job ended, or the check of its facts after which it trains on.
        """
        network, terms, progress = self._network, self._terms, self.progress
        await wait_for_turn(network, terms, self.waits)
        driver = await strategy_of(await network.graph()).job_driver(network, terms)
        validate = None
        if terms.validation:
            validate = partial(self._score, await fetch_job_data(network, terms.validation))
            status = await network.status()
            progress.done = max(0, status.committed_step - terms.after_step)
            progress.restore(status.job.scores)
        if not progress.is_validation_due:  # otherwise the last attempt's reason may still hold
            self.waits("")
        while True:
            try:
                await TrainingLoop(network, progress, validate).run(driver)
            except RolledBackError as error:
                logger.warning("the job of network %s is rolled back: %s", network.name, error)
                continue
            if not progress.steps_to_go:
                break
        commit, end = await driver.commit(), log_pb2.JobEnd(state=DONE)
        if progress.done != terms.steps:
            end = log_pb2.JobEnd(state=STOPPED, detail=progress.stop_reason)
        elif terms.HasField("facts"):
            check = await self._check_facts(int(commit.step))
            if (decided := end_after([*terms.facts.checks, check])) is None:
                return check
            end = decided
        elif terms.HasField("start_score"):
            data = await fetch_job_data(network, terms.validation or terms.dataset)
            end.score.CopyFrom(await self._score(checked_prompts(terms, data), int(commit.step)))
            end.detail = describe_change(terms, end.score)
        if logs_digest(await network.graph()):
            end.model_digest = await digest_of(
                network.session, network.info, commit.states, self._store
            )
        return end

    async def _check_facts(self, step: int) -> log_pb2.FactCheck:
        """Counts the replies that the model would give word for word."""
        self._opened.waits("its facts are being checked")
        data, rows = (
            await fetch_job_data(self._network, self._terms.dataset),
            self._terms.facts.rows,
        )
        samples = samples_of(data.x, data.y)
        if samples is None or max(rows) >= len(samples):
            raise BatchError("the job's facts are not in its data")
        facts, errors = samples[list(rows)], ErrorMetrics(await self._network.graph())
        score = await self._score(Samples(facts.x, facts.y), step, errors)
        known = errors.verbatim.values()
        new_rows = self._terms.facts.new_rows
        new = [is_known for at, is_known in errors.verbatim.items() if rows[at] in new_rows]
        return log_pb2.FactCheck(
            asked=len(known),
            known=sum(known),
            loss=score.loss,
            new_asked=len(new),
            new_known=sum(new),
        )

    async def _score(
        self, data: Samples, step: int, errors: ErrorMetrics | None = None
    ) -> log_pb2.JobScore:
        network = self._network
        graph = await network.graph()
        router = InferenceRouter(network.session, network.info, graph, slowdown=self._slowdown)
        objective = self._terms.objective
        try:
            score = await _validate(network.session, router, data, objective, step, errors)
        except UnreachableError as error:
            # Hosts show no progress within a batch, and may merely be slower than expected.
            self._slowdown = min(2 * self._slowdown, VALIDATION_SLOWDOWN_MAX)
            raise UnreachableError(f"step {step} cannot be validated yet: {error}") from None
        self.waits("")
        return score


async def _validate(
    session: Session,
    router: InferenceRouter,
    data: Samples,
    objective: log_pb2.Objective,
    step: int,
    errors: ErrorMetrics | None,
) -> log_pb2.JobScore:
    """Scores a step. Raises BatchError if the hosts or the loss keep rejecting the data."""
    from p2pnet.training.objective_validation import validate

    graph = router.graph
    if scores_whole_samples(graph):
        with reraised(UsageError, as_=BatchError):
            x, y = fit(for_evaluation(graph), data.x, data.y)
    else:
        x, y = fit_job_data(graph, data, graph.micro_batches)
    score: Callable[..., Awaitable[log_pb2.JobScore]] = partial(evaluate, errors=errors)
    if objective.kind:
        score = partial(validate, session, objective)
    for _ in range(JOB_TRIES):
        try:
            return await score(router, x, y, step)
        except P2PNetError as error:
            if not _is_permanent(error):
                raise
            reason = str(error)
    raise BatchError(f"every retry of the validation fails: {reason}")


def _is_permanent(error: P2PNetError) -> bool:
    """Whether a validation's error is one that waiting does not cure."""
    if isinstance(error, RefusedError):
        return meaning(error.code) is Meaning.NEVER
    if isinstance(error, LocalNodeError | NotFoundError):
        return False
    return isinstance(error, MalformedError | UsageError)
