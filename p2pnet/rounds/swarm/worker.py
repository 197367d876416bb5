"""A peer's side of rounds in a swarm: it trains, replays, and applies the outer step."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from dataclasses import dataclass, field
from typing import Any

from p2pnet.base import keys
from p2pnet.base.driver import TaskSet
from p2pnet.errors import MalformedError, RefusedError, UsageError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BUSY
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm import assignments, update_comparison
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.inner_loop import Progress
from p2pnet.rounds.host.round_trainer import RoundTrainer, refusal_of
from p2pnet.rounds.host.starting_point import StartingPoint
from p2pnet.rounds.host.worker_updates import HeldUpdates, WorkerUpdates
from p2pnet.rounds.timings import POLL_WAIT_S
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.vnode.hosting.breakpoints import Breakpoints

logger = logging.getLogger(__name__)


@dataclass
class LocalRound(HeldUpdates):
    """This host's work on one round.

    Attributes:
        point: the starting point; None until it is loaded. `expected`: its prediction.
        work: the task that fetches, or applies the outer step.
        trains: the task that runs the inner loop of `assignment`.
        progress, report: the inner loop's progress and signed result.
        counted, result: the new step and the reports of the requested outer step, and its result.
    """

    after_step: int = -1
    point: StartingPoint | None = None
    expected: StartingPoint | None = None
    work: asyncio.Task[None] | None = None
    trains: asyncio.Task[None] | None = None
    assignment: Assignment | None = None
    progress: Progress = field(default_factory=Progress)
    report: common_pb2.Signed | None = None
    counted: tuple[object, ...] = ()
    result: pnode_pb2.RoundReply | None = None
    problem: RefusedError | None = None

    def conflicts_with(self, wanted: Assignment | None, *, keep_work: bool) -> bool:
        """Whether the inner loop must start again, because the orchestrator wants another."""
        if wanted is None or self.assignment is None:
            return False
        if wanted.positions:
            return wanted != self.assignment and not keep_work
        # A new orchestrator divides the batch again: a smaller update still counts, a larger one
        # does not.
        return wanted.samples < self.assignment.samples

    def cancel(self) -> None:
        for work in filter(None, (self.work, self.trains)):
            work.cancel()
        super().cancel()


class OpenSwarmWorker:
    """This host's work on one network of a swarm. Runs on the gRPC thread."""

    def __init__(
        self,
        network_id: str,
        trainer: RoundTrainer,
        swarm: Peers,
        blobs: BlobService,
        tasks: TaskSet,
        faults: Breakpoints,
    ) -> None:
        self._network_id = network_id
        self._trainer = trainer
        self._swarm = swarm
        self._blobs = blobs
        self._tasks = tasks
        self._faults = faults
        self._updates = WorkerUpdates(blobs, tasks)
        self._local = LocalRound()  # the current round
        self._ahead: LocalRound | None = None  # the next one, while the current one is committed
        self._replaying: asyncio.Task[None] | None = None
        self._repeats = b""  # the report of the inner loop that is being replayed
        self._repeated: common_pb2.Signed | None = None  # the result of that replay
        self._stored: list[list[bytes]] = []  # digests of the blobs stored for earlier rounds
        self._is_over = False

    def cancel(self) -> None:
        """Ends all work on this network."""
        self._is_over = True
        self._drop_ahead()
        self._local.cancel()
        if self._replaying is not None:
            self._replaying.cancel()

    async def round(self, request: pnode_pb2.RoundRequest) -> pnode_pb2.RoundReply:
        """Like `DilocoWorker.round`, for a request of the network's orchestrator."""
        if request.wrap_up:
            for local in filter(None, (self._local, self._ahead)):
                local.progress.wraps_up |= local.after_step == request.after_step
            return pnode_pb2.RoundReply()
        self._advance(request)
        works = self._local.work, self._local.trains, self._replaying
        if under_way := [work for work in works if work is not None and not work.done()]:
            await asyncio.wait(under_way, timeout=POLL_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
            self._advance(request)  # starts the next phase, if any
        local = self._local
        if local.problem is not None:
            problem, local.problem = local.problem, None
            raise problem
        reply = self._trainer.reply(local.progress)
        reply.MergeFrom(pnode_pb2.RoundReply(ready=local.point is not None, report=local.report))
        if request.over and local.result is not None:
            reply.MergeFrom(local.result)
        if self._repeated is not None and request.repeat.payload == self._repeats:
            reply.repeated.CopyFrom(self._repeated)
        return reply

    def _advance(self, request: pnode_pb2.RoundRequest) -> None:
        """Starts the requested work, unless it is done or in progress."""
        if self._is_over:  # paused or evicted while the caller waited
            raise RefusedError("this peer has stopped training it: ask again", code=BUSY)
        local = self._local
        if local.problem is not None:
            return
        if request.HasField("repeat") and request.repeat.payload != self._repeats:
            if self._replaying is not None:
                self._replaying.cancel()
            self._repeats, self._repeated = request.repeat.payload, None
            self._replaying = self._spawn(None, self._replay(request.repeat))
        other = local.point is not None and request.start_digest not in (
            b"",
            local.point.digest,
        )
        wanted = assignments.assignment_in(request)
        conflicts = local.conflicts_with(wanted, keep_work=request.keep_work)
        if request.after_step != local.after_step or other or conflicts:
            local = self._switch_to(int(request.after_step))
        busy = local.work is not None and not local.work.done()
        if local.point is None:
            if not busy:
                local.work = self._spawn(local, self._begin(local))
            return
        if request.over:
            # After a takeover, the same reports may lead to another step.
            counted = request.new_step, *(report.payload for report in request.reports)
            if counted != local.counted:
                # It is too late for this host's own result, or the set of counted results has
                # changed.
                for work in filter(None, (local.work, local.trains)):
                    work.cancel()
                self._drop_ahead()
                local.counted, local.result = counted, None
                busy = False
            if local.result is None and not busy:
                local.work = self._spawn(local, self._outer_step(local, local.point, request))
            return
        if wanted and local.report is None and (local.trains is None or local.trains.done()):
            local.trains = self._spawn(local, self._train_own(local, local.point, wanted))
        if not busy and len(request.reports) > len(local.updates):
            local.work = self._spawn(
                local, self._updates.fetch(local, local.point, request.reports)
            )

    def _spawn(
        self, local: LocalRound | None, work: Coroutine[Any, Any, object]
    ) -> asyncio.Task[None]:
        """Spawns work on this host's own round, or on a replay if `local` is None."""

        async def run() -> None:
            problem = await refusal_of(work)
            if problem is not None and local is not None:
                local.problem = problem
            elif problem is not None:  # the caller asks another peer
                logger.info("cannot replay a peer's inner loop: %s", problem)

        return self._tasks.spawn(run())

    def _switch_to(self, after_step: int) -> LocalRound:
        """Switches to another round, and adopts the work on it that was started ahead."""
        ahead, before = self._drop_ahead(after_step), self._local
        before.cancel()
        self._stored.append(before.stored)
        self._local = ahead or LocalRound(after_step)
        return self._local

    def _drop_ahead(self, but: int = -1) -> LocalRound | None:
        """Cancels the round started ahead, unless it follows step `but`; then returns it."""
        ahead, self._ahead = self._ahead, None
        if ahead is None or ahead.after_step == but:
            return ahead
        ahead.cancel()
        self._stored.append(ahead.stored)
        return None

    # The work

    async def _begin(self, local: LocalRound) -> None:
        history, point = await self._trainer.open_job(local.after_step)
        expected = local.expected
        if expected is None or (expected.digest, expected.net.guard) != (
            point.digest,
            point.net.guard,
        ):
            if local.trains is not None:
                local.trains.cancel()
            local.trains = local.report = local.assignment = None
            local.progress = Progress()
            expected = await self._trainer.with_states(point)
        local.point = expected
        needed = {ref.digest for ref in history.states.values()}
        needed.update(local.stored, *self._stored[-1:])
        for old in self._stored[:-1]:  # others may still fetch the last round's blobs
            await self._blobs.release(
                [each for each in old if each not in needed], self._network_id
            )
        del self._stored[:-1]

    async def _train_own(
        self, local: LocalRound, point: StartingPoint, assignment: Assignment
    ) -> None:
        me, local.assignment, local.progress = self._swarm.keypair.peer_id, assignment, Progress()
        update, report = await self._trainer.train(point, me, assignment, local.progress)
        update = self._faults.pseudo_gradient(update, has_standing=False)
        local.report = await self._trainer.publish(point, report, update, local.stored)

    async def _replay(self, signed: common_pb2.Signed) -> None:
        """Replays another peer's inner loop, of this round or an earlier one."""
        trainer, point = self._trainer, self._local.point
        history = await trainer.log.history()
        commits = {
            rounds.start_digest_in(history, commit): commit for commit in history.commits.commits
        }
        peer, stated = rounds.open_update(signed, self._network_id, commits)
        if point is None or point.digest != stated.start_digest:
            point = await trainer.with_states(
                await trainer.load(history, commits[stated.start_digest])
            )
        assignment, progress = assignments.assignment_of(stated), Progress(steps_max=stated.steps)
        update, report = await trainer.train(point, peer, assignment, progress)
        report.trainer, report.update.digest = peer, keys.sha256(update)
        if report.fingerprint != stated.fingerprint:
            theirs = await self._updates.read(self._local, point, peer, stated)
            near, start = update_comparison.is_near, point.start
            if await asyncio.to_thread(near, start.graph, start.states, update, theirs):
                report.update.digest = stated.update.digest
        self._repeated = trainer.sign(report)

    async def _outer_step(
        self,
        local: LocalRound,
        point: StartingPoint,
        request: pnode_pb2.RoundRequest,
    ) -> None:
        """Applies the outer step to the pseudo-gradients that count, and stores the new states."""
        if missing := await self._updates.fetch(local, point, request.reports):
            local.result = pnode_pb2.RoundReply(missing=sorted(missing))
            return
        counted = [keys.peer_id_of(report.public_key) for report in request.reports]
        step, net = request.new_step or local.after_step + request.steps, point.net
        try:
            states, outer = await self._updates.combine(local, point, counted, step)
        except (MalformedError, UsageError) as error:
            # A refusal would remove this host from the vote, and leave it to the updates' authors.
            logger.warning("the updates of a round cannot be applied: %s", error)
            local.result = pnode_pb2.RoundReply(missing=counted, invalid=counted)
            return
        if assignment := assignments.next_assignment_in(request):
            # Start the next inner loop now: storing and committing the states takes a second or
            # more.
            next_point = await asyncio.to_thread(point.next_point, step, states)
            ahead = self._ahead = LocalRound(step, expected=next_point)
            ahead.trains = self._spawn(ahead, self._train_own(ahead, next_point, assignment))
        refs = await self._updates.store(local, net, states)
        local.result = pnode_pb2.RoundReply(states=refs, invalid=sorted(outer.invalid))
