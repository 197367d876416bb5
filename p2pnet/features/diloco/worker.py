"""A host's side of DiLoCo: runs inner loops and outer steps on the orchestrator's request.

This host reads a network's log itself. Its results depend only on that log, the dataset that it
names, and this host's id; a caller only chooses the starting commit and the assignment.
Between rounds it keeps no state that other peers lack. See `rounds`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Coroutine, Sequence
from functools import partial
from itertools import chain
from typing import Any

from p2pnet.base import keys
from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import Alarm, TaskSet, loop_time
from p2pnet.errors import MalformedError, P2PNetError, RefusedError, UsageError
from p2pnet.features.diloco import assignments, outer_step, rounds
from p2pnet.features.diloco.assignments import Assignment
from p2pnet.features.diloco.community.inspector import Inspector
from p2pnet.features.diloco.community.sighting import get_sighted
from p2pnet.features.diloco.inner_loop import InnerLoop, Progress, RoundStart
from p2pnet.features.diloco.round_base import RoundBase
from p2pnet.features.diloco.worker_data import WorkerData
from p2pnet.features.diloco.worker_state import (
    FETCHED_AT_ONCE,
    LocalRound,
    WorkerNetwork,
)
from p2pnet.features.diloco.worker_updates import WorkerUpdates
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import (
    BAD_REQUEST,
    BUSY,
    CLOSED,
    DRAINING,
    FAILED,
    NO_MEMORY,
    NOT_GRANTED,
    clip,
    refused,
)
from p2pnet.log.cache import LogCache
from p2pnet.log.history import History
from p2pnet.log.trusted_nodes import trusted_nodes
from p2pnet.records.manifest import network_id_of, open_manifest
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.admission import Limits, reserve_or_refuse, validate_history
from p2pnet.vnode.hosting.breakpoints import Breakpoints
from p2pnet.vnode.hosting.extensions import RoundWorker
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.hosting.loading import load_vnode, loading_order, reserve_kernels
from p2pnet.vnode.hosting.reservations import Reservations, Use
from p2pnet.vnode.hosting.spare_memory import SpareMemory
from p2pnet.vnode.training.stage_runner import StageRunner

logger = logging.getLogger(__name__)

NETWORKS_MAX = 4
LEASE_S = 60.0  # after the last call
IDLE_S = 15.0  # without a call, after which a network may be evicted: its job is probably over
WAITS_S = 5.0  # how long a call waits for progress (long polling)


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
        self._logs = LogCache(swarm)
        self._alarm = Alarm(self._expire)
        self._tasks = TaskSet("networks trained in rounds")
        self._updates = WorkerUpdates(blobs, self._tasks)

    async def close(self) -> None:
        """Stops training."""
        self._alarm.stop()
        ended = dict(self._networks)
        self.end_all()
        await self._tasks.close()
        for network_id, entry in ended.items():
            await self._tidy(network_id, entry)

    def end_all(self) -> None:
        """Cancels all work in progress. Later requests start it again."""
        for network_id in list(self._networks):
            self._end(network_id)

    async def round(self, request: pnode_pb2.RoundRequest, caller: str) -> pnode_pb2.RoundReply:
        """Advances this host's work on a round, and reports its progress; see `RoundRequest`.

        Raises:
            MalformedError, ForgedError: the manifest or an assignment is invalid.
            RefusedError: this host does not take part, or not yet.
        """
        network_id = network_id_of(request.manifest)
        if self._compute.paused:
            raise RefusedError("this peer has paused", code=DRAINING)
        if request.steps > assignments.STEPS_MAX or request.samples > assignments.SAMPLES_MAX:
            raise RefusedError("the round has too many steps or samples", code=BAD_REQUEST)
        entry = self._networks.get(network_id)
        if entry is None:
            trusted = trusted_nodes(open_manifest(request.manifest))
            if len(self._networks) >= NETWORKS_MAX and not self._end_idlest():
                why = f"this peer trains {NETWORKS_MAX} networks in rounds already"
                raise RefusedError(why, code=NO_MEMORY)
            log = self._logs.open(network_id, request.manifest, request.keepers)
            spare = SpareMemory(self._memory, self._compute.workers)  # released once idle
            inner_loop = InnerLoop(self._compute, self._faults.make_runner, spare)
            data = WorkerData(self._swarm, self._blobs, trusted)
            entry = WorkerNetwork(
                log, inner_loop, data, Inspector(self._blobs, self._tasks), trusted
            )
            self._networks[network_id] = entry
        elif entry.log.is_stuck:
            entry.log = self._logs.open(network_id, request.manifest, request.keepers)
        if caller != entry.caller:
            try:
                await self._check_caller(entry, caller)
            except RefusedError:
                if not entry.caller:
                    self._networks.pop(network_id, None)
                raise
        entry.until = loop_time() + LEASE_S
        self._alarm.by(entry.until)
        if request.wrap_up:
            for local in filter(None, (entry.local, entry.ahead)):
                local.progress.wraps_up |= local.after_step == request.after_step
            return pnode_pb2.RoundReply()
        if request.challenge:
            witnesses = sorted(entry.trusted, key=lambda peer: peer != caller)
            sighting = await get_sighted(self._swarm, witnesses, request.challenge)
            return pnode_pb2.RoundReply(sighting=sighting)
        self._advance(network_id, entry, request)
        works = (entry.local.work, entry.local.trains, entry.replay, *entry.inspector.under_way)
        under_way = [work for work in works if work is not None and not work.done()]
        if under_way and not (entry.trusted and _has_news(request, self._reply(entry, request))):
            await asyncio.wait(under_way, timeout=WAITS_S, return_when=asyncio.FIRST_COMPLETED)
            self._advance(network_id, entry, request)  # starts the next phase, if any
        local = entry.local
        if local.problem is not None:
            problem, local.problem = local.problem, None
            raise problem
        return self._reply(entry, request)

    def _reply(self, entry: WorkerNetwork, request: pnode_pb2.RoundRequest) -> pnode_pb2.RoundReply:
        local = entry.local
        reply = pnode_pb2.RoundReply(
            ready=local.base is not None,
            steps=local.progress.steps,
            micro_batches=local.progress.micro_batches,
            seconds=local.progress.seconds,
            unit=local.unit,
            fingerprint=self._compute.fingerprint,
            inspected=entry.inspector.results(request.inspect),
        )
        if request.over and local.result is not None:
            reply.MergeFrom(local.result)
        if entry.replay is not None and _replay_in(request) == entry.repeats:
            if entry.repeated is not None:
                reply.repeated.CopyFrom(entry.repeated)
            else:
                reply.replay_failed = request.HasField("replay") and entry.replay.done()
        return reply

    async def _check_caller(self, entry: WorkerNetwork, caller: str) -> None:
        """Refuses callers other than the orchestrator, which could otherwise cancel its rounds."""
        try:
            history = await entry.log.history()
        except P2PNetError as error:
            raise RefusedError(clip(str(error)), code=FAILED) from None
        if history.orchestrator != caller:
            raise RefusedError("the caller does not orchestrate that network", code=NOT_GRANTED)
        entry.caller = caller

    def _advance(
        self, network_id: str, entry: WorkerNetwork, request: pnode_pb2.RoundRequest
    ) -> None:
        """Starts the requested work, unless it is done or in progress."""
        if self._networks.get(network_id) is not entry:  # paused or evicted while the caller waited
            raise RefusedError("this peer has stopped training it: ask again", code=BUSY)
        local = entry.local
        if local.problem is not None:
            return
        if request.HasField("repeat"):
            self._start_replay(network_id, entry, request)
        other = local.base is not None and request.base not in (b"", local.base.digest)
        wanted = assignments.assignment_in(request)
        conflicts = local.conflicts_with(
            wanted, keep_work=request.keep_work, is_exact=bool(entry.trusted)
        )
        if request.after_step != local.after_step or other or conflicts:
            local = entry.switch_to(int(request.after_step))
        busy = local.work is not None and not local.work.done()
        if local.base is None:
            if not busy:
                local.work = self._spawn(local, self._begin(network_id, entry, local))
            return
        if entry.trusted:
            self._advance_in_community(network_id, entry, local.base, request)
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

    def _advance_in_community(
        self,
        network_id: str,
        entry: WorkerNetwork,
        base: RoundBase,
        request: pnode_pb2.RoundRequest,
    ) -> None:
        """Starts replays and inspections, and stops the work that the request no longer names."""
        entry.has_standing = request.has_standing
        if assignments.assignment_in(request) is None and entry.local.trains is not None:
            entry.local.trains.cancel()
        self._start_replay(network_id, entry, request)
        entry.inspector.start(request.inspect, base, entry.keep)

    def _start_replay(
        self, network_id: str, entry: WorkerNetwork, request: pnode_pb2.RoundRequest
    ) -> None:
        if (wanted := _replay_in(request)) != entry.repeats:
            if entry.replay is not None:
                entry.replay.cancel()
            entry.repeats, entry.repeated, entry.replay = wanted, None, None
            if wanted:
                entry.replay = self._spawn(None, self._replay(network_id, entry, request))

    def _spawn(
        self, local: LocalRound | None, work: Coroutine[Any, Any, object]
    ) -> asyncio.Task[None]:
        """Spawns work on this host's own round, or on a replay if `local` is None."""

        async def run() -> None:
            try:
                await work
            except P2PNetError as error:
                if local is not None:
                    local.problem = refused(error)
                else:  # the caller asks another peer
                    logger.info("cannot replay a peer's inner loop: %s", error)
            except Exception as error:  # from torch, probably
                logger.exception("a round failed here")
                if local is not None:
                    why = clip(f"{type(error).__name__}: {error}")
                    local.problem = RefusedError(why, code=BAD_REQUEST)

        return self._tasks.spawn(run())

    def _expire(self) -> float:
        now = loop_time()
        for network_id in [name for name, entry in self._networks.items() if entry.until <= now]:
            self._end(network_id)
        return min((entry.until for entry in self._networks.values()), default=math.inf)

    def _end_idlest(self) -> bool:
        """Evicts the network that has been idle longest. Returns False if none is idle."""
        network_id = min(self._networks, key=lambda name: self._networks[name].until)
        is_idle = self._networks[network_id].until - LEASE_S + IDLE_S <= loop_time()
        if is_idle:
            self._end(network_id)
        return is_idle

    def _end(self, network_id: str) -> None:
        entry = self._networks.pop(network_id)
        self._logs.evict(self._networks.__contains__)
        self._memory.release(Use.ROUNDS, network_id)
        entry.drop_ahead()
        entry.local.cancel()
        entry.inspector.cancel()
        if entry.replay is not None:
            entry.replay.cancel()
        self._tasks.spawn(self._tidy(network_id, entry))

    async def _tidy(self, network_id: str, entry: WorkerNetwork) -> None:
        """Deletes the states and updates of a community's volunteer, on which nobody relies."""
        if entry.trusted and self._swarm.keypair.peer_id not in entry.trusted:
            await self._blobs.release([*chain(*entry.stored), *entry.local.stored], network_id)

    # The start of a round

    async def _begin(self, network_id: str, entry: WorkerNetwork, local: LocalRound) -> None:
        history = await entry.log.history()
        commit, job = history.commit, history.job
        if history.closing is not None:
            raise RefusedError("the network's owner has closed it", code=CLOSED)
        if history.orchestrator != entry.caller or history.genesis is None:
            raise RefusedError("the caller does not orchestrate that network", code=NOT_GRANTED)
        if commit is None or commit.step != local.after_step or job is None or job.end is not None:
            raise RefusedError("this peer knows no such round of the network yet", code=BUSY)
        net = self._admit(network_id, entry, history)
        net.check_dataset(job.begin)
        await entry.data.prepare(net.graph, job.begin)
        expected = local.expected
        is_expected = expected is not None and expected.digest == rounds.base_in(history, commit)
        if expected is None or not is_expected or expected.net.guard != net.guard:
            if local.trains is not None:
                local.trains.cancel()
            local.trains = local.unit = local.assignment = None
            local.progress = Progress()
            expected = await self._start(entry, net, history, commit)
        local.base = expected
        needed = {ref.digest for ref in commit.states.values()}
        needed.update(local.stored, *entry.stored[-1:])
        for old in entry.stored[:-1]:  # others may still fetch the last round's blobs
            await self._blobs.release([each for each in old if each not in needed], network_id)
        del entry.stored[:-1]

    async def _start(
        self, entry: WorkerNetwork, net: HostedNetwork, history: History, commit: log_pb2.Commit
    ) -> RoundBase:
        """Fetches the trained states of a commit, and loads the frozen ones if it must."""
        fetch_slots = asyncio.Semaphore(FETCHED_AT_ONCE)

        async def fetch(vnode: str) -> bytes:
            async with fetch_slots:
                ref = commit.states[vnode]
                if entry.trusted:
                    entry.keep(ref.digest)
                return await self._blobs.fetch(ref, net.network_id, net.state_url, net.guard)

        async def load(runner: StageRunner, vnodes: Sequence[str]) -> None:
            if net.graph.max_length:
                runner.kernels = reserve_kernels(self._memory, self._compute, net)
            for vnode in loading_order(net.graph, vnodes):
                ref = commit.states.get(vnode)
                await load_vnode(self._compute, self._blobs, runner, net, vnode, ref)

        wanted = outer_step.trained(net.graph)
        states = await asyncio.gather(*map(fetch, wanted))
        await self._compute.warm()
        await entry.inner_loop.load_frozen(net.graph, load)
        found = dict(zip(wanted, states, strict=True))
        start = RoundStart(net.graph, int(commit.step), found, history.terms)
        job = log_pb2.JobBegin() if history.job is None else history.job.begin
        return RoundBase(net, start, job, dict(commit.states), rounds.job_statements(history))

    def _admit(self, network_id: str, entry: WorkerNetwork, history: History) -> HostedNetwork:
        offer = validate_history(history, self._limits, wall_ms())
        if not offer.graph.rounds:
            raise RefusedError("that network does not train in rounds")
        evict = partial(self._end, network_id)
        reserve_or_refuse(
            self._memory, Use.ROUNDS, network_id, offer.size_bytes, evict, offer.weights
        )
        net = offer.network(entry.local.after_step)
        net.access_changed(history.access)
        return net

    # Inner loop and outer step

    async def _train(
        self,
        entry: WorkerNetwork,
        base: RoundBase,
        peer: str,
        assignment: Assignment,
        progress: Progress,
        stated: pnode_pb2.Unit | None = None,
        local: LocalRound | None = None,
    ) -> common_pb2.Signed:
        """Runs a peer's inner loop and signs the result: this host's own, or a replay to verify it.

        `stated` is the other peer's result, if it is known, and `local` this host's own round.
        """
        data = await entry.data.load(base.net.graph, base.job, peer, assignment)
        async with entry.lock:
            update, unit = await entry.inner_loop.train(
                base.start, peer, data, assignment, progress
            )
        if local is None:
            unit.trainer = peer
        else:
            update = self._faults.pseudo_gradient(update, has_standing=entry.has_standing)
        if stated is None:
            ref = await self._blobs.store(update, base.net.network_id, (), "", base.net.guard)
            (local or entry.local).stored.append(ref.digest)
        else:
            ref = common_pb2.BlobRef(digest=keys.sha256(update))
        if stated is not None and unit.fingerprint != stated.fingerprint:
            theirs = await self._updates.read(entry.local, base, peer, stated)
            near, start = outer_step.is_near, base.start
            if await asyncio.to_thread(near, start.graph, start.states, update, theirs):
                ref.digest = stated.update.digest
        unit.update.CopyFrom(ref)
        unit.network_id, unit.base = base.net.network_id, base.digest
        return self._swarm.keypair.sign(keys.UNIT, unit.SerializeToString(deterministic=True))

    async def _train_own(
        self, entry: WorkerNetwork, local: LocalRound, base: RoundBase, assignment: Assignment
    ) -> None:
        me, local.assignment, local.progress = self._swarm.keypair.peer_id, assignment, Progress()
        local.unit = await self._train(entry, base, me, assignment, local.progress, local=local)

    async def _replay(
        self, network_id: str, entry: WorkerNetwork, request: pnode_pb2.RoundRequest
    ) -> None:
        """Replays another peer's inner loop, of this round or an earlier one."""
        history = await entry.log.history()
        commits = {rounds.base_in(history, commit): commit for commit in history.commits.commits}
        peer, unit, stated = request.replay.trainer, request.replay, None
        if request.HasField("repeat"):
            peer, stated = rounds.open_unit(request.repeat, network_id, commits)
            unit = stated
        elif unit.base not in commits:
            raise MalformedError("the inner loop to replay starts from an unknown commit")
        base = entry.local.base
        if base is None or base.digest != unit.base:
            net = self._admit(network_id, entry, history)
            base = await self._start(entry, net, history, commits[unit.base])
        assignment, progress = assignments.assignment_of(unit), Progress(steps_max=unit.steps)
        entry.repeated = await self._train(entry, base, peer, assignment, progress, stated)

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
            states, invalid = await self._updates.combine(local, base, counted, step)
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
        copy_to = [peer for peer in request.copy_to if peer in entry.trusted]
        refs = await self._updates.store(local, net, states, copy_to)
        local.result = pnode_pb2.RoundReply(states=refs, invalid=sorted(invalid))


def _replay_in(request: pnode_pb2.RoundRequest) -> bytes:
    """Identifies the replay that a request asks for; empty if none."""
    return request.repeat.payload or request.replay.SerializeToString(deterministic=True)


def _has_news(request: pnode_pb2.RoundRequest, reply: pnode_pb2.RoundReply) -> bool:
    """Whether a reply has a result that the request asks for, so that it should not wait."""
    has_unit = reply.HasField("unit") and assignments.assignment_in(request) is not None
    return has_unit or reply.HasField("repeated") or bool(reply.inspected or reply.states)
