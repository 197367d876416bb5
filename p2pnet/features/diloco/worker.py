"""A host's side of DiLoCo: runs inner loops and outer steps on the orchestrator's request.

This host reads a network's log itself. Its results depend only on that log, the dataset that it
names, and this host's id; a caller only chooses the starting commit and the assignment.
Between rounds it keeps no state that other peers lack. See `rounds`, and for a community's networks
`p2pnet.features.diloco.community.worker`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Coroutine
from copy import copy
from functools import partial
from typing import Any

from p2pnet.base import keys
from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import Alarm, TaskSet, loop_time
from p2pnet.base.text import printable
from p2pnet.errors import MalformedError, RefusedError, UsageError
from p2pnet.features.diloco import assignments, outer_step, rounds
from p2pnet.features.diloco.assignments import Assignment
from p2pnet.features.diloco.community.worker import CommunityWorker
from p2pnet.features.diloco.inner_loop import InnerLoop, Progress
from p2pnet.features.diloco.round_base import RoundBase
from p2pnet.features.diloco.round_trainer import RoundTrainer, refusal_of
from p2pnet.features.diloco.timings import EVICTABLE_S, NOTICE_S, POLL_LEASE_S, POLL_WAIT_S
from p2pnet.features.diloco.worker_state import LocalRound, WorkerNetwork
from p2pnet.features.diloco.worker_updates import WorkerUpdates
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, DRAINING, NO_MEMORY
from p2pnet.log.cache import LogCache
from p2pnet.log.history import History
from p2pnet.log.trusted_nodes import trusted_nodes
from p2pnet.log.verdicts import QUARANTINE_MS
from p2pnet.records.manifest import network_id_of, open_manifest
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.admission import Limits, reserve_or_refuse, validate_history
from p2pnet.vnode.hosting.breakpoints import Breakpoints
from p2pnet.vnode.hosting.extensions import RoundWorker
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.hosting.reservations import Reservations, Use
from p2pnet.vnode.hosting.spare_memory import SpareMemory

logger = logging.getLogger(__name__)

TRAINED_MAX = 4
NOTICE_CHARS_MAX = 400


class DilocoWorker(RoundWorker):
    """Trains networks in rounds on this host. Runs on the gRPC thread.

    Args:
        faults: fault injection, for tests.
    """

    def __init__(
        self,
        swarm: Peers,
        blobs: BlobService,
        limits: Limits,
        compute: ComputePool,
        memory: Reservations,
        faults: Breakpoints,
    ) -> None:
        self._swarm = swarm
        self._blobs = blobs
        self._limits = limits
        self._compute = compute
        self._memory = memory
        self._faults = faults
        self._networks: dict[str, WorkerNetwork] = {}
        self._communities: dict[str, CommunityWorker] = {}  # for those of a community
        self._logs = LogCache(swarm)
        self._alarm = Alarm(self._expire)
        self._tasks = TaskSet("networks trained in rounds")
        self._updates = WorkerUpdates(blobs, self._tasks)
        self._notice, self._noticed_at = common_pb2.Notice(), -math.inf

    async def close(self) -> None:
        self._alarm.stop()
        ended = list(self._communities.values())
        self.end_all()
        await self._tasks.close()
        for worker in ended:
            await worker.tidy()

    def activities(self) -> dict[str, str]:
        return {network_id: worker.activity for network_id, worker in self._communities.items()}

    def notice(self) -> common_pb2.Notice | None:
        notice, age_s = copy(self._notice), loop_time() - self._noticed_at
        if age_s >= (notice.seconds_left or NOTICE_S):
            return None
        notice.seconds_left = max(0.0, notice.seconds_left - age_s)
        return notice

    def end_all(self) -> None:
        for network_id in list(self._networks):
            self._end(network_id)

    async def round(self, request: pnode_pb2.RoundRequest, caller: str) -> pnode_pb2.RoundReply:
        """Advances this host's work on a round, and reports its progress; see `RoundRequest`.

        Raises:
            MalformedError, ForgedError: the manifest or an assignment is invalid.
            RefusedError: this host does not take part, or not yet.
        """
        network_id = network_id_of(request.manifest)
        if request.HasField("notice"):
            self._take_notice(request.notice, caller)
        if self._compute.paused:
            raise RefusedError("this peer has paused", code=DRAINING)
        if request.steps > assignments.LOOP_STEPS_MAX or request.samples > assignments.ASSIGNED_MAX:
            raise RefusedError("the round has too many steps or samples", code=BAD_REQUEST)
        entry = self._networks.get(network_id)
        if entry is None:
            entry = self._add(network_id, request)
        elif entry.trainer.log.is_stuck:
            entry.trainer.log = self._logs.open(network_id, request.manifest, request.keepers)
        try:
            await entry.trainer.check_caller(caller)
        except RefusedError:
            if not entry.trainer.caller:
                self._networks.pop(network_id, None)
                self._communities.pop(network_id, None)
            raise
        entry.until = loop_time() + POLL_LEASE_S
        self._alarm.by(entry.until)
        if (worker := self._communities.get(network_id)) is not None:
            return await worker.round(request)
        if request.wrap_up:
            for local in filter(None, (entry.local, entry.ahead)):
                local.progress.wraps_up |= local.after_step == request.after_step
            return pnode_pb2.RoundReply()
        self._advance(network_id, entry, request)
        works = entry.local.work, entry.local.trains, entry.replay
        if under_way := [work for work in works if work is not None and not work.done()]:
            await asyncio.wait(under_way, timeout=POLL_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
            self._advance(network_id, entry, request)  # starts the next phase, if any
        local = entry.local
        if local.problem is not None:
            problem, local.problem = local.problem, None
            raise problem
        reply = entry.trainer.reply(local.progress)
        reply.MergeFrom(pnode_pb2.RoundReply(ready=local.base is not None, unit=local.unit))
        if request.over and local.result is not None:
            reply.MergeFrom(local.result)
        if entry.repeated is not None and request.repeat.payload == entry.repeats:
            reply.repeated.CopyFrom(entry.repeated)
        return reply

    def _take_notice(self, notice: common_pb2.Notice, caller: str) -> None:
        """Keeps a trusted node's notice, even if this node cannot read that network."""
        if caller in self._swarm.policy().trusted:
            self._notice, self._noticed_at = common_pb2.Notice(), loop_time()
            for name in ("standing", "why", "advice"):
                setattr(self._notice, name, printable(getattr(notice, name)[:NOTICE_CHARS_MAX]))
            self._notice.seconds_left = min(max(0.0, notice.seconds_left), QUARANTINE_MS / 1000)
            self._notice.rounds_left, self._notice.reason = notice.rounds_left, notice.reason

    def _add(self, network_id: str, request: pnode_pb2.RoundRequest) -> WorkerNetwork:
        trusted = trusted_nodes(open_manifest(request.manifest))
        if len(self._networks) >= TRAINED_MAX and not self._end_idlest():
            why = f"this peer trains {TRAINED_MAX} networks in rounds already"
            raise RefusedError(why, code=NO_MEMORY)
        spare = SpareMemory(self._memory, self._compute.workers)  # released once idle
        trainer = RoundTrainer(
            self._swarm,
            self._blobs,
            self._compute,
            self._memory,
            self._logs.open(network_id, request.manifest, request.keepers),
            InnerLoop(self._compute, self._faults.make_runner, spare),
            self._admit,
            trusted,
        )
        if trusted:
            self._communities[network_id] = CommunityWorker(
                network_id, trainer, self._swarm, self._blobs, self._tasks, self._faults
            )
        entry = self._networks[network_id] = WorkerNetwork(trainer)
        return entry

    def _admit(self, history: History) -> HostedNetwork:
        """Reserves the memory for a network, if this host's limits and policy allow it."""
        offer, network_id = validate_history(history, self._limits, wall_ms()), history.network_id
        if not offer.graph.rounds:
            raise RefusedError("that network does not train in rounds")
        evict = partial(self._end, network_id)
        reserve_or_refuse(
            self._memory, Use.ROUNDS, network_id, offer.size_bytes, evict, offer.weights
        )
        net = offer.network(0 if history.commit is None else int(history.commit.step))
        net.access_changed(history.access)
        return net

    def _advance(
        self, network_id: str, entry: WorkerNetwork, request: pnode_pb2.RoundRequest
    ) -> None:
        """Starts the requested work, unless it is done or in progress."""
        if self._networks.get(network_id) is not entry:  # paused or evicted while the caller waited
            raise RefusedError("this peer has stopped training it: ask again", code=BUSY)
        local = entry.local
        if local.problem is not None:
            return
        if request.HasField("repeat") and request.repeat.payload != entry.repeats:
            if entry.replay is not None:
                entry.replay.cancel()
            entry.repeats, entry.repeated = request.repeat.payload, None
            entry.replay = self._spawn(None, self._replay(network_id, entry, request.repeat))
        other = local.base is not None and request.base not in (b"", local.base.digest)
        wanted = assignments.assignment_in(request)
        conflicts = local.conflicts_with(wanted, keep_work=request.keep_work)
        if request.after_step != local.after_step or other or conflicts:
            local = entry.switch_to(int(request.after_step))
        busy = local.work is not None and not local.work.done()
        if local.base is None:
            if not busy:
                local.work = self._spawn(local, self._begin(network_id, entry, local))
            return
        if request.over:
            # After a takeover, the same units may lead to another step.
            counted = request.new_step, *(unit.payload for unit in request.units)
            if counted != local.counted:
                # It is too late for this host's own result, or the set of counted results has
                # changed.
                for work in filter(None, (local.work, local.trains)):
                    work.cancel()
                entry.drop_ahead()
                local.counted, local.result = counted, None
                busy = False
            if local.result is None and not busy:
                local.work = self._spawn(local, self._outer_step(entry, local, local.base, request))
            return
        if wanted and local.unit is None and (local.trains is None or local.trains.done()):
            local.trains = self._spawn(local, self._train_own(entry, local, local.base, wanted))
        if not busy and len(request.units) > len(local.updates):
            local.work = self._spawn(local, self._updates.fetch(local, local.base, request.units))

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

    def _expire(self) -> float:
        now = loop_time()
        for network_id in [name for name, entry in self._networks.items() if entry.until <= now]:
            self._end(network_id)
        return min((entry.until for entry in self._networks.values()), default=math.inf)

    def _end_idlest(self) -> bool:
        """Evicts the network that has been idle longest. Returns False if none is idle."""
        network_id = min(self._networks, key=lambda name: self._networks[name].until)
        is_idle = self._networks[network_id].until - POLL_LEASE_S + EVICTABLE_S <= loop_time()
        if is_idle:
            self._end(network_id)
        return is_idle

    def _end(self, network_id: str) -> None:
        self._networks.pop(network_id).cancel()
        self._logs.evict(self._networks.__contains__)
        self._memory.release(Use.ROUNDS, network_id)
        if (worker := self._communities.pop(network_id, None)) is not None:
            worker.cancel()
            self._tasks.spawn(worker.tidy())

    # A round among equal peers

    async def _begin(self, network_id: str, entry: WorkerNetwork, local: LocalRound) -> None:
        history, base = await entry.trainer.open_job(local.after_step)
        expected = local.expected
        if expected is None or (expected.digest, expected.net.guard) != (
            base.digest,
            base.net.guard,
        ):
            if local.trains is not None:
                local.trains.cancel()
            local.trains = local.unit = local.assignment = None
            local.progress = Progress()
            expected = await entry.trainer.with_states(base)
        local.base = expected
        needed = {ref.digest for ref in history.states.values()}
        needed.update(local.stored, *entry.stored[-1:])
        for old in entry.stored[:-1]:  # others may still fetch the last round's blobs
            await self._blobs.release([each for each in old if each not in needed], network_id)
        del entry.stored[:-1]

    async def _train_own(
        self, entry: WorkerNetwork, local: LocalRound, base: RoundBase, assignment: Assignment
    ) -> None:
        me, local.assignment, local.progress = self._swarm.keypair.peer_id, assignment, Progress()
        update, unit = await entry.trainer.train(base, me, assignment, local.progress)
        update = self._faults.pseudo_gradient(update, has_standing=False)
        local.unit = await entry.trainer.publish(base, unit, update, local.stored)

    async def _replay(
        self, network_id: str, entry: WorkerNetwork, signed: common_pb2.Signed
    ) -> None:
        """Replays another peer's inner loop, of this round or an earlier one."""
        trainer, base = entry.trainer, entry.local.base
        history = await trainer.log.history()
        commits = {rounds.base_in(history, commit): commit for commit in history.commits.commits}
        peer, stated = rounds.open_update(signed, network_id, commits)
        if base is None or base.digest != stated.base:
            base = await trainer.with_states(await trainer.load(history, commits[stated.base]))
        assignment, progress = assignments.assignment_of(stated), Progress(steps_max=stated.steps)
        update, unit = await trainer.train(base, peer, assignment, progress)
        unit.trainer, unit.update.digest = peer, keys.sha256(update)
        if unit.fingerprint != stated.fingerprint:
            theirs = await self._updates.read(entry.local, base, peer, stated)
            near, start = outer_step.is_near, base.start
            if await asyncio.to_thread(near, start.graph, start.states, update, theirs):
                unit.update.digest = stated.update.digest
        entry.repeated = trainer.sign(unit)

    async def _outer_step(
        self,
        entry: WorkerNetwork,
        local: LocalRound,
        base: RoundBase,
        request: pnode_pb2.RoundRequest,
    ) -> None:
        """Applies the outer step to the pseudo-gradients that count, and stores the new states."""
        if missing := await self._updates.fetch(local, base, request.units):
            local.result = pnode_pb2.RoundReply(missing=sorted(missing))
            return
        counted = [keys.peer_id_of(unit.public_key) for unit in request.units]
        step, net = request.new_step or local.after_step + request.steps, base.net
        try:
            states, outer = await self._updates.combine(local, base, counted, step)
        except (MalformedError, UsageError) as error:
            # A refusal would remove this host from the vote, and leave it to the updates' authors.
            logger.warning("the updates of a round cannot be applied: %s", error)
            local.result = pnode_pb2.RoundReply(missing=counted, invalid=counted)
            return
        if assignment := assignments.next_assignment_in(request):
            # Start the next inner loop now: storing and committing the states takes a second or
            # more.
            next_base = await asyncio.to_thread(base.next_base, step, states)
            ahead = entry.ahead = LocalRound(step, expected=next_base)
            ahead.trains = self._spawn(ahead, self._train_own(entry, ahead, next_base, assignment))
        refs = await self._updates.store(local, net, states, ())
        local.result = pnode_pb2.RoundReply(states=refs, invalid=sorted(outer.invalid))
