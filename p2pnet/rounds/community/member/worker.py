"""A member's side of rounds in a community.

Each request names all the work that the member should be doing: its inner loop, a replay, weights
to fetch ahead, and for the aggregator inspections, an outer step and copies. They run side by side,
and work that a request no longer names is cancelled.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from itertools import count

from p2pnet.base.driver import TaskSet, loop_time
from p2pnet.errors import RefusedError, RemoteError, UnreachableError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BUSY, clip
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm import outer_step, update_comparison
from p2pnet.rounds.algorithm.assignments import Assignment, assignment_in, assignment_of
from p2pnet.rounds.algorithm.inner_loop import Progress
from p2pnet.rounds.community.member.aggregator import Aggregator
from p2pnet.rounds.community.member.comparator import UpdateComparator
from p2pnet.rounds.community.member.observed_address import observed_address
from p2pnet.rounds.community.member.weights import RoundWeights
from p2pnet.rounds.host.round_trainer import RoundTrainer, refusal_of
from p2pnet.rounds.host.starting_point import StartingPoint
from p2pnet.rounds.timings import POLL_WAIT_S
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1.pnode_pb2 import RoundReply, RoundRequest, UpdateReport
from p2pnet.vnode.hosting.breakpoints import Breakpoints

logger = logging.getLogger(__name__)

READ_EVERY_S = 60.0  # how often the log is read, in case the job or this host's part has ended
RETRY_S = 5.0
RETRIES_MAX = 3  # of work that another member could do instead


class Kind(Enum):
    """The kinds of work, of which one each can be in progress."""

    PREPARE = auto()
    FETCH = auto()
    REPLAY = auto()
    TRAIN = auto()
    AGGREGATE = auto()
    COPY = auto()


@dataclass(slots=True)
class _Work:
    """Work that `key` identifies. Once `task` is done, it has a `result` or a `problem`."""

    key: object
    task: asyncio.Task[None] = field(init=False)
    result: RoundReply | None = None
    problem: RefusedError | None = None
    waits_for: str = ""  # why its last attempt failed, while it keeps trying


@dataclass(slots=True)
class _Stored:
    """The digests of the blobs that stay on this disk while some starting weights are in use."""

    states: list[bytes] = field(default_factory=list)
    updates: list[bytes] = field(default_factory=list)


class CommunityWorker:
    """This host's work on one network of its community. Runs on the gRPC thread."""

    def __init__(
        self,
        network_id: str,
        trainer: RoundTrainer,
        swarm: Peers,
        blobs: BlobService,
        tasks: TaskSet,
        faults: Breakpoints,
    ) -> None:
        self._network_id, self._trainer, self._swarm = network_id, trainer, swarm
        self._blobs, self._tasks, self._faults = blobs, tasks, faults
        self._weights = RoundWeights(blobs)
        self._comparator = UpdateComparator(blobs, tasks, self._any_weights, self._updates_for)
        self._aggregator = Aggregator(trainer, self._weights, blobs, tasks)
        self._work: dict[Kind, _Work] = {}
        self._job: StartingPoint | None = None  # the last commit that was read, without states
        self._wanted_job = b""
        self._reading = asyncio.Lock()  # the log
        self._loaded: StartingPoint | None = None  # the starting point that was used last
        self._stored: dict[bytes, _Stored] = {}  # by the digest of the starting weights
        self._last_request = RoundRequest()
        self._spared: set[bytes] = set()  # pinned states, which a commit may rely on
        self._progress, self._after_step = Progress(), 0  # of this host's inner loop
        self._replay_progress = Progress()
        self._woken = asyncio.Event()
        self._is_over = False

    @property
    def activity(self) -> str:
        """What this host is doing, for its owner; see `RoundWork`."""
        running = {kind for kind, work in self._work.items() if not work.task.done()}
        if self._trainer.is_computing:
            return "verifying" if Kind.REPLAY in running else "training"
        if running & {Kind.AGGREGATE, Kind.COPY}:
            return "aggregating"
        return "loading" if running else "waiting"

    def cancel(self) -> None:
        self._is_over = True
        for kind in Kind:
            self._want(kind, None)
        self._comparator.cancel()

    async def tidy(self) -> None:
        """Deletes the weights and updates, after `cancel`. A trusted node keeps its states."""
        if self._swarm.keypair.peer_id in self._trainer.trusted:
            for point in filter(None, (self._job, self._loaded)):
                self._spared.update(ref.digest for ref in point.refs.values())
        await self._blobs.pin(self._network_id, (), self._spared)

    async def round(self, request: RoundRequest) -> RoundReply:
        """Like `DilocoWorker.round`, for a request of the network's orchestrator."""
        if request.wrap_up:
            self._progress.wraps_up |= self._after_step == request.after_step
            return RoundReply()
        if request.wake:
            self._woken.set()
            return RoundReply()
        if request.challenge:
            witnesses = sorted(self._trainer.trusted, key=lambda peer: peer != self._trainer.caller)
            return RoundReply(
                observed_address=await observed_address(self._swarm, witnesses, request.challenge)
            )
        self._advance(request)
        await self._pin()
        if (under_way := self._awaited()) and not self._has_news(request):
            woken = asyncio.ensure_future(self._woken.wait())
            try:
                waits = [woken, *under_way]
                await asyncio.wait(waits, timeout=POLL_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
            finally:
                woken.cancel()
        self._woken.clear()
        await self._pin()
        return self._reply(request)

    def _advance(self, request: RoundRequest) -> None:
        """Starts the requested work, unless it is done or in progress."""
        self._wanted_job = request.job
        self._last_request = request
        self._follow_starts(request)

        self._want(Kind.PREPARE, (request.job, loop_time() // READ_EVERY_S), self._prepare)

        # A download continues although newer weights exist, or a slow link would never finish one.
        starts, digest = self._weights.starts, request.start_digest
        fetching = self._work.get(Kind.FETCH)
        if fetching is None or fetching.task.done() or fetching.key not in starts:
            is_needed = digest in starts and not request.publish
            self._want(Kind.FETCH, digest if is_needed else None, partial(self._fetch, digest))

        replay = (request.replay, request.stability_test) if request.HasField("replay") else None
        if self._want(Kind.REPLAY, replay, partial(self._replay, request)):
            self._replay_progress = Progress()

        if (assignment := assignment_in(request)) is None:
            self._want(Kind.TRAIN, None)
        elif self._want(
            Kind.TRAIN, (digest, assignment), partial(self._train, request, assignment)
        ):
            self._progress = Progress()
            self._after_step = int(request.after_step)

        # The rest is asked only of trusted nodes.
        outer = (request.new_step, list(request.reports)) if request.over else None
        aggregated = digest if request.publish else outer
        self._want(Kind.AGGREGATE, aggregated, partial(self._aggregate, request))
        self._want(Kind.COPY, request.commit or None, self._copy)
        self._comparator.start(request.inspect)

    def _follow_starts(self, request: RoundRequest) -> None:
        """Lets go of the weights, states and updates that the orchestrator no longer needs."""
        self._weights.follow(request.starts)
        starts = self._weights.starts
        self._aggregator.follow(request.starts)
        self._stored = {digest: kept for digest, kept in self._stored.items() if digest in starts}
        for start in request.starts:
            if start.is_settled:
                self._stored.pop(start.digest, None)

    def _want(
        self, kind: Kind, key: object, run: Callable[[], Awaitable[RoundReply | None]] | None = None
    ) -> bool:
        """Replaces the work of a kind, unless it has this key. Returns whether `run` is started."""
        if kind in self._work and self._work[kind].key != key:
            if kind is Kind.PREPARE and key is not None and not self._work[kind].task.done():
                return False  # loading a large base model may take many rounds
            self._work.pop(kind).task.cancel()
        if kind in self._work or key is None or run is None:
            return False

        async def finish() -> None:
            for failures in count(1):
                try:
                    work.result = await run()
                    return
                except RemoteError as error:
                    if not self._should_retry(kind, error, failures):
                        raise
                    work.waits_for = clip(str(error))
                await asyncio.sleep(RETRY_S)

        async def attempt() -> None:
            work.problem = await refusal_of(finish())

        work = self._work[kind] = _Work(key)
        work.task = self._tasks.spawn(attempt())
        return True

    def _should_retry(self, kind: Kind, error: RemoteError, failures: int) -> bool:
        """Whether to wait for other peers, since a refusal would cost this host all of its work."""
        if kind is Kind.COPY and not self._last_request.copy_to:
            # It repeats an outer step, for which the commit should not wait for ever.
            return isinstance(error, UnreachableError) and failures <= RETRIES_MAX
        if kind is Kind.COPY and isinstance(error, RefusedError):
            return error.code == BUSY  # no other trusted node has taken a copy
        if not isinstance(error, UnreachableError):
            return False
        if kind in (Kind.FETCH, Kind.REPLAY, Kind.TRAIN) or not self._has_job:
            return failures <= RETRIES_MAX
        return True  # for as long as the orchestrator asks for it

    def _awaited(self) -> list[asyncio.Task[None]]:
        """The tasks whose end a poll waits for: those with a result, or else any."""
        running = {kind: work.task for kind, work in self._work.items() if not work.task.done()}
        results = [task for kind, task in running.items() if kind not in (Kind.PREPARE, Kind.FETCH)]
        return [*results, *self._comparator.under_way] or list(running.values())

    def _has_news(self, request: RoundRequest) -> bool:
        """Whether there is a result or a problem, so that the reply should not wait."""
        if any(work.result is not None or work.problem is not None for work in self._work.values()):
            return True
        return bool(self._comparator.results(request.inspect))

    def _reply(self, request: RoundRequest) -> RoundReply:
        if self._is_over:  # paused or evicted while the caller waited
            raise RefusedError("this peer has stopped training it: ask again", code=BUSY)
        reply = self._trainer.reply(self._progress if Kind.TRAIN in self._work else Progress())
        reply.ready, reply.loaded_start = self._has_job, self._weights.newest
        if Kind.REPLAY in self._work:
            reply.replayed_micro_batches = self._replay_progress.micro_batches
        reply.inspected.extend(self._comparator.results(request.inspect))
        for kind, work in self._work.items():
            if work.result is not None:
                reply.MergeFrom(work.result)
            elif work.problem is not None and kind is Kind.REPLAY:
                logger.info("cannot replay a peer's inner loop: %s", work.problem)
                reply.replay_failed = True
            elif work.problem is not None:
                del self._work[kind]
                raise work.problem
            elif work.waits_for and kind in (Kind.AGGREGATE, Kind.COPY):
                reply.waits_for = work.waits_for
        return reply

    # Blobs

    def _updates_for(self, start_digest: bytes) -> list[bytes]:
        return self._stored_for(start_digest).updates

    def _stored_for(self, start_digest: bytes) -> _Stored:
        return self._stored.setdefault(start_digest, _Stored())

    async def _pin(self) -> None:
        if not self._is_over:
            made = set(self._aggregator.digests())
            pinned = [*made, *self._weights.digests()]
            for stored in self._stored.values():
                pinned += stored.states + stored.updates
                made.update(stored.states)  # only trusted nodes have any
            spared, self._spared = self._spared, made
            await self._blobs.pin(self._network_id, pinned, spared)

    # Starting points

    @property
    def _has_job(self) -> bool:
        job = self._job
        return job is not None and self._wanted_job in (b"", rounds.job_digest(job.statements))

    async def _prepare(self) -> None:
        async with self._reading:
            _, self._job = await self._trainer.open_job()

    async def _current_job(self) -> StartingPoint:
        if not self._has_job:
            async with self._reading:
                if not self._has_job:
                    _, self._job = await self._trainer.open_job()
        if self._job is None or not self._has_job:
            raise RefusedError("this peer knows no such job of the network yet", code=BUSY)
        return self._job

    async def _find(self, start_digest: bytes) -> StartingPoint:
        """A commit, or an outer step's result, as a starting point. Its states stay pinned."""
        found = await self._aggregator.find(await self._current_job(), start_digest)
        if found is None:
            raise RefusedError("this peer knows no such round of the network yet", code=BUSY)
        trained = outer_step.trained(found.net.graph)
        self._stored_for(start_digest).states = [found.refs[vnode].digest for vnode in trained]
        return found

    async def _load(self, start_digest: bytes) -> StartingPoint:
        """A starting point with at least its weights."""
        job, loaded = await self._current_job(), self._loaded
        if loaded is None or loaded.digest != start_digest:
            self._loaded = loaded = None  # frees its memory first
            loaded = await self._weights.load(job, start_digest)
        self._loaded = replace(loaded, net=job.net)
        return self._loaded

    async def _any_weights(self, start_digest: bytes) -> StartingPoint:
        """Any starting point, for the shapes of its weights; `start_digest` if none is loaded."""
        return await self._load(start_digest if self._loaded is None else self._loaded.digest)

    # The work

    async def _fetch(self, start_digest: bytes) -> None:
        await self._weights.hold((await self._current_job()).net, start_digest)

    async def _train(self, request: RoundRequest, assignment: Assignment) -> RoundReply:
        me, progress = self._swarm.keypair.peer_id, self._progress
        point = await self._load(request.start_digest)
        update, report = await self._trainer.train(point, me, assignment, progress)
        update = self._faults.pseudo_gradient(update, has_standing=request.has_standing)
        stored = self._updates_for(point.digest)
        return RoundReply(report=await self._trainer.publish(point, report, update, stored))

    async def _replay(self, request: RoundRequest) -> RoundReply:
        """Replays another peer's inner loop. Its update is fetched only if the digests differ."""
        if Kind.AGGREGATE in self._work:  # all trainers wait for the outer step
            await asyncio.wait([self._work[Kind.AGGREGATE].task])
        task, point = request.replay, await self._load(request.replay.start_digest)
        tests_stability, start = request.HasField("stability_test"), point.start
        if tests_stability:
            states = await asyncio.to_thread(
                update_comparison.perturbed, start.states, request.perturbs_float16
            )
            point = replace(point, start=replace(start, states=states, unperturbed=start.states))
        progress = self._replay_progress = Progress(steps_max=task.steps)
        update, report = await self._trainer.train(
            point, task.trainer, assignment_of(task), progress
        )
        if tests_stability:
            ref, net = (
                UpdateReport.FromString(request.stability_test.payload).update,
                point.net,
            )
            first = await self._blobs.fetch(ref, net.network_id, "", net.guard)
            is_stable = await asyncio.to_thread(
                update_comparison.is_near,
                start.graph,
                start.states,
                first,
                update,
                update_comparison.stability_tolerance(report),
            )
            return RoundReply(repeated=request.stability_test, unstable=not is_stable)
        report.trainer, stored = task.trainer, self._updates_for(point.digest)
        return RoundReply(repeated=await self._trainer.publish(point, report, update, stored))

    async def _aggregate(self, request: RoundRequest) -> RoundReply:
        await self._prepare()  # the log says who may fetch the new weights
        if request.publish:
            point = await self._find(request.start_digest)
            tokens = await self._trainer.sample_lengths(point, request.upcoming)
            return RoundReply(start=await self._weights.publish(point), upcoming_tokens=tokens)
        digest = UpdateReport.FromString(request.reports[0].payload).start_digest
        point, like = await self._find(digest), await self._any_weights(digest)
        point = point.at(point.start.step, digest, like.start.states)
        return await self._aggregator.outer_step(point, request)

    async def _copy(self) -> RoundReply:
        """Each attempt uses the last request, since trusted nodes come and go."""
        return await self._aggregator.copy(await self._current_job(), self._last_request)
