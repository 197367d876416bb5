"""Trains whole networks alone, for a round at a time, while their orchestrators ask for it.

This host reads a network's log itself. What it computes follows from that, from the data that the
log names and from this host's own name: a caller only says which commit to begin with, and how many
samples to use. Between two rounds it keeps nothing that others could not have. See `rounds`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Coroutine, Sequence
from functools import partial
from typing import Any

from p2pnet.base import keys
from p2pnet.base.clock import wall_ms
from p2pnet.base.driver import Alarm, TaskSet, loop_time
from p2pnet.base.keys import short
from p2pnet.errors import (
    ForgedError,
    MalformedError,
    P2PNetError,
    RefusedError,
    UnreachableError,
    UsageError,
)
from p2pnet.features.diloco import outer_step, rounds
from p2pnet.features.diloco.inner_loop import InnerLoop, RoundStart
from p2pnet.features.diloco.shard_data import Data, load_shard, parts_of
from p2pnet.features.diloco.worker_state import FETCHED_AT_ONCE, Part, RoundBase, WorkerNetwork
from p2pnet.graph.compiled import CompiledGraph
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
from p2pnet.records.datasets import open_dataset
from p2pnet.records.keyspace import dataset_key
from p2pnet.records.manifest import network_id_of
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2
from p2pnet.vnode.executor import ComputeThread
from p2pnet.vnode.hosting.admission import Limits, reserve_or_refuse, validate_history
from p2pnet.vnode.hosting.breakpoints import Breakpoints
from p2pnet.vnode.hosting.extensions import RoundWorker
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.hosting.reservations import Reservations, Use

logger = logging.getLogger(__name__)

NETWORKS_MAX = 4
LEASE_S = 60.0  # after the last call
IDLE_S = 15.0  # without a call, after which a network gives way to another: its job is likely over
WAITS_S = 5.0  # for something to tell; after that the caller asks again
LOOKUP_TIMEOUT_S = 5.0


class DilocoWorker(RoundWorker):
    """The networks that this host trains in rounds. Lives on the gRPC thread.

    Args:
        faults: of tests.
    """

    def __init__(
        self,
        swarm: Peers,
        blobs: BlobService,
        limits: Limits,
        compute: ComputeThread,
        memory: Reservations,
        faults: Breakpoints,
    ) -> None:
        self._swarm = swarm
        self._blobs = blobs
        self._limits = limits
        self._compute = compute
        self._memory = memory
        self._faults = faults
        self._trained: dict[str, WorkerNetwork] = {}
        self._logs = LogCache(swarm)
        self._alarm = Alarm(self._expire)
        self._tasks = TaskSet("networks trained in rounds")

    async def close(self) -> None:
        """Stops training."""
        self._alarm.stop()
        self.end_all()
        await self._tasks.close()

    def end_all(self) -> None:
        """Gives up what is under way, until somebody asks again."""
        for network_id in list(self._trained):
            self._end(network_id)

    async def round(self, request: pnode_pb2.RoundRequest, caller: str) -> pnode_pb2.RoundReply:
        """Does this host's part of a round, and says how far it is; see `RoundRequest`.

        Raises:
            MalformedError, ForgedError: the manifest is invalid.
            RefusedError: this host does not take part, or not yet.
        """
        network_id = network_id_of(request.manifest)
        if self._compute.paused:
            raise RefusedError("this peer has paused", code=DRAINING)
        if request.steps > rounds.STEPS_MAX or request.samples > rounds.SAMPLES_MAX:
            raise RefusedError("a round has fewer steps and samples", code=BAD_REQUEST)
        it = self._trained.get(network_id)
        if it is None:
            if len(self._trained) >= NETWORKS_MAX and not self._end_idlest():
                why = f"this peer trains {NETWORKS_MAX} networks in rounds already"
                raise RefusedError(why, code=NO_MEMORY)
            log = self._logs.open(network_id, request.manifest, request.keepers)
            alone = InnerLoop(self._compute, self._faults.make_runner)
            it = self._trained[network_id] = WorkerNetwork(log, alone)
        elif it.log.is_stuck:
            it.log = self._logs.open(network_id, request.manifest, request.keepers)
        if caller != it.caller:
            try:
                await self._check_caller(it, caller)
            except RefusedError:
                if not it.caller:
                    self._trained.pop(network_id, None)
                raise
        it.until = loop_time() + LEASE_S
        self._alarm.by(it.until)
        self._go_on(network_id, it, request)
        works = (it.part.work, it.part.trains, it.again)
        under_way = [work for work in works if work is not None and not work.done()]
        if under_way:
            await asyncio.wait(under_way, timeout=WAITS_S, return_when=asyncio.FIRST_COMPLETED)
            self._go_on(network_id, it, request)  # the next thing to do, if there is one
        part = it.part
        if part.problem is not None:
            problem, part.problem = part.problem, None
            raise problem
        reply = pnode_pb2.RoundReply(
            ready=part.begun is not None,
            steps=part.steps,
            seconds=part.seconds,
            unit=part.unit,
            fingerprint=self._compute.fingerprint,
        )
        if request.over and part.folded is not None:
            reply.MergeFrom(part.folded)
        if it.repeated is not None and request.repeat.payload == it.repeats:
            reply.repeated.CopyFrom(it.repeated)
        return reply

    async def _check_caller(self, it: WorkerNetwork, caller: str) -> None:
        """Refuses whoever does not orchestrate the network: he could end others' work."""
        try:
            history = await it.log.history()
        except P2PNetError as error:
            raise RefusedError(clip(str(error)), code=FAILED) from None
        if history.orchestrator != caller:
            why = "the caller does not orchestrate that network"
            raise RefusedError(why, code=NOT_GRANTED)
        it.caller = caller

    def _go_on(self, network_id: str, it: WorkerNetwork, request: pnode_pb2.RoundRequest) -> None:
        """Begins what is asked for, unless it is done or under way."""
        if self._trained.get(network_id) is not it:  # paused or evicted while the caller waited
            raise RefusedError("this peer has stopped training it: ask again", code=BUSY)
        part = it.part
        if part.problem is not None:
            return
        if request.HasField("repeat") and request.repeat.payload != it.repeats:
            if it.again is not None:
                it.again.cancel()
            it.repeats, it.repeated = request.repeat.payload, None
            it.again = self._do(None, self._repeat(network_id, it, request.repeat))
        other = part.begun is not None and request.base not in (b"", part.begun.base)
        # A new orchestrator shares the round out anew: smaller units count, larger ones do not.
        too_large = 0 < request.samples < part.samples
        if request.after_step != part.after_step or other or too_large:
            part = it.turn_to(int(request.after_step))
        busy = part.work is not None and not part.work.done()
        if part.begun is None:
            if not busy:
                part.work = self._do(part, self._begin(network_id, it, part))
            return
        if request.over:
            asked = tuple(unit.payload for unit in request.units)
            if asked != part.asked:
                # It is too late for a unit of its own, or others count.
                for work in filter(None, (part.work, part.trains)):
                    work.cancel()
                it.drop_ahead()
                part.asked, part.folded = asked, None
                busy = False
            if part.folded is None and not busy:
                part.work = self._do(part, self._fold(it, part, part.begun, request))
            return
        if request.samples and part.unit is None and (part.trains is None or part.trains.done()):
            unit = self._train_own(it, part, part.begun, request.steps, request.samples)
            part.trains = self._do(part, unit)
        if not busy and len(request.units) > len(part.updates):
            part.work = self._do(part, self._fetch(part, part.begun, request.units))

    def _do(self, part: Part | None, work: Coroutine[Any, Any, object]) -> asyncio.Task[None]:
        """Works on this host's part of a round; None: on another's."""

        async def run() -> None:
            try:
                await work
            except P2PNetError as error:
                if part is not None:
                    part.problem = refused(error)
                else:  # the caller asks somebody else
                    logger.info("cannot repeat what a peer has trained: %s", error)
            except Exception as error:  # from torch, probably
                logger.exception("a round failed here")
                if part is not None:
                    why = clip(f"{type(error).__name__}: {error}")
                    part.problem = RefusedError(why, code=BAD_REQUEST)

        return self._tasks.spawn(run())

    def _expire(self) -> float:
        now = loop_time()
        for network_id in [name for name, it in self._trained.items() if it.until <= now]:
            self._end(network_id)
        return min((it.until for it in self._trained.values()), default=math.inf)

    def _end_idlest(self) -> bool:
        """Gives up the network that has been idle longest; False: none is idle."""
        network_id = min(self._trained, key=lambda name: self._trained[name].until)
        is_idle = self._trained[network_id].until - LEASE_S + IDLE_S <= loop_time()
        if is_idle:
            self._end(network_id)
        return is_idle

    def _end(self, network_id: str) -> None:
        it = self._trained.pop(network_id)
        self._logs.evict(self._trained.__contains__)
        self._memory.release(Use.ROUNDS, network_id)
        it.drop_ahead()
        it.part.cancel()
        if it.again is not None:
            it.again.cancel()

    # The beginning of a round

    async def _begin(self, network_id: str, it: WorkerNetwork, part: Part) -> None:
        history = await it.log.history()
        commit, job = history.commit, history.job
        if history.closing is not None:
            why = "the network's owner has closed it"
            raise RefusedError(why, code=CLOSED)
        if history.orchestrator != it.caller or history.genesis is None:
            raise RefusedError("the caller does not orchestrate that network", code=NOT_GRANTED)
        if commit is None or commit.step != part.after_step or job is None or job.end is not None:
            raise RefusedError("this peer knows no such round of the network yet", code=BUSY)
        net = self._examined(network_id, it, history)
        net.check_dataset(job.begin.dataset)
        await self._data(it, net.graph, job.begin.dataset, self._swarm.keypair.peer_id)
        foreseen = part.foreseen
        is_so = foreseen is not None and foreseen.base == rounds.base_in(history, commit)
        if foreseen is None or not is_so or foreseen.net.guard != net.guard:
            if part.trains is not None:
                part.trains.cancel()
            part.trains = part.unit = None
            part.samples = part.steps = 0
            foreseen = await self._start(it, net, history, commit)
        part.begun = foreseen
        needed = {ref.digest for ref in commit.states.values()}
        for old in it.stored[:-1]:  # others may still ask for what the last round has made
            await self._blobs.release([it for it in old if it not in needed], network_id)
        del it.stored[:-1]

    async def _start(
        self, it: WorkerNetwork, net: HostedNetwork, history: History, commit: log_pb2.Commit
    ) -> RoundBase:
        """Fetches the states of a commit, but for those that are here already."""
        turns = asyncio.Semaphore(FETCHED_AT_ONCE)

        async def fetch(vnode: str) -> bytes:
            async with turns:
                ref = commit.states[vnode]
                return await self._blobs.fetch(ref, net.network_id, net.state_url, net.guard)

        here = net.graph.is_frozen if it.alone.has_frozen else lambda vnode: False
        wanted = [vnode for vnode in commit.states if not here(vnode)]
        states = await asyncio.gather(*map(fetch, wanted))
        await self._compute.warm()
        found = dict(zip(wanted, states, strict=True))
        start = RoundStart(net.graph, int(commit.step), found, history.terms)
        dataset = "" if history.job is None else history.job.begin.dataset
        return RoundBase(net, start, dataset, dict(commit.states), rounds.job_statements(history))

    def _examined(self, network_id: str, it: WorkerNetwork, history: History) -> HostedNetwork:
        offer = validate_history(history, self._limits, wall_ms())
        if not offer.graph.rounds:
            raise RefusedError("that network does not train in rounds")
        evict = partial(self._end, network_id)
        reserve_or_refuse(self._memory, Use.ROUNDS, network_id, offer.size_bytes, evict)
        net = offer.network(it.part.after_step)
        if history.access is not None:
            net.access_changed(history.access)
        return net

    async def _data(
        self, it: WorkerNetwork, graph: CompiledGraph, dataset_id: str, peer: str
    ) -> Data:
        """A peer's share of a dataset, as the network takes it."""
        me = self._swarm.keypair.peer_id
        known = it.dataset if it.dataset and it.dataset.dataset_id == dataset_id else None
        if known is not None and parts_of(known, peer) == parts_of(known, me):
            assert it.data is not None
            return it.data
        found = await self._swarm.find_records(dataset_key(dataset_id), timeout_s=LOOKUP_TIMEOUT_S)
        holders = [record.author for record in found]
        if not found:
            raise UnreachableError(f"no peer that is here now keeps the dataset {dataset_id}")
        dataset = open_dataset(common_pb2.Signed.FromString(found[0].body))
        if dataset.dataset_id != dataset_id:
            raise ForgedError("a peer says that it keeps a dataset, but shows another")

        async def fetch(number: int) -> bytes:
            turned = [*holders[number % len(holders) :], *holders[: number % len(holders)]]
            ref = common_pb2.BlobRef(digest=dataset.about.parts[number], holders=turned)
            return await self._blobs.fetch(ref, dataset_id, "")

        made = await load_shard(graph, dataset, peer, fetch)
        if peer == me:
            it.dataset, it.data = dataset, made
        return made

    # Training and folding

    async def _train(
        self,
        it: WorkerNetwork,
        begun: RoundBase,
        peer: str,
        steps: int,
        samples: int,
        stated: pnode_pb2.Unit | None = None,
        part: Part | None = None,
    ) -> common_pb2.Signed:
        """Makes a peer's update from the commit: this host's, or another's to see if it is true.

        `stated`: what the other has made of it; `part`: this host's own.
        """

        def told(done: int) -> None:
            self._compute.steps += 1
            if part is not None:
                part.steps, part.seconds = done, loop_time() - began

        data = await self._data(it, begun.net.graph, begun.dataset, peer)
        async with it.turn:
            began = loop_time()
            update, unit = await it.alone.train(begun.start, peer, data, steps, samples, told)
        if part is not None:
            ref = await self._blobs.store(update, begun.net.network_id, (), "", begun.net.guard)
            part.stored.append(ref.digest)
        else:
            ref, unit.trainer = common_pb2.BlobRef(digest=keys.sha256(update)), peer
        if stated is not None and unit.fingerprint != stated.fingerprint:
            theirs = await self._update_of(it.part, begun, peer, stated)
            near, start = outer_step.is_near, begun.start
            if await asyncio.to_thread(near, start.graph, start.states, update, theirs):
                ref.digest = stated.update.digest
        unit.update.CopyFrom(ref)
        unit.network_id, unit.base = begun.net.network_id, begun.base
        return self._swarm.keypair.sign(keys.UNIT, unit.SerializeToString(deterministic=True))

    async def _train_own(
        self, it: WorkerNetwork, part: Part, begun: RoundBase, steps: int, samples: int
    ) -> None:
        me, part.samples = self._swarm.keypair.peer_id, samples
        part.unit = await self._train(it, begun, me, steps, samples, part=part)

    async def _repeat(self, network_id: str, it: WorkerNetwork, signed: common_pb2.Signed) -> None:
        """Trains what another peer has trained, in this round or one before."""
        history = await it.log.history()
        commits = {rounds.base_in(history, it): it for it in history.commits.commits}
        peer, unit = rounds.open_unit(signed, network_id, commits)
        begun = it.part.begun
        if begun is None or begun.base != unit.base:
            net = self._examined(network_id, it, history)
            begun = await self._start(it, net, history, commits[unit.base])
        it.repeated = await self._train(it, begun, peer, unit.steps, unit.samples, unit)

    async def _fetch(
        self, part: Part, begun: RoundBase, units: Sequence[common_pb2.Signed]
    ) -> list[str]:
        """Fetches the updates that are not here yet; returns whose can't be had."""
        wanted: dict[str, asyncio.Task[None]] = {}
        for signed in units[: rounds.TRAINERS_MAX]:
            peer, unit = rounds.open_unit(signed, begun.net.network_id, (begun.base,))
            if peer in part.updates:
                continue
            if peer not in part.coming or part.coming[peer].done():
                part.coming[peer] = self._tasks.spawn(self._fetch_one(part, begun, peer, unit))
            wanted[peer] = part.coming[peer]
        if wanted:
            await asyncio.wait(wanted.values())
        return [peer for peer in wanted if peer not in part.updates]

    async def _fetch_one(
        self, part: Part, begun: RoundBase, peer: str, unit: pnode_pb2.Unit
    ) -> None:
        async with part.turns:
            try:
                data = await self._update_of(part, begun, peer, unit)
            except P2PNetError as error:
                logger.info("peer %s does not send its update: %s", short(peer), error)
            else:
                part.updates[peer] = unit.samples * unit.steps, data

    async def _update_of(
        self, part: Part, begun: RoundBase, peer: str, unit: pnode_pb2.Unit
    ) -> bytes:
        """What a peer has made, from itself if it is not here yet."""
        ref = common_pb2.BlobRef(digest=unit.update.digest, holders=[peer])
        data = await self._blobs.fetch(ref, begun.net.network_id, "", begun.net.guard)
        part.stored.append(unit.update.digest)
        return data

    async def _fold(
        self, it: WorkerNetwork, part: Part, begun: RoundBase, request: pnode_pb2.RoundRequest
    ) -> None:
        """Makes the states after the round from all updates that count."""
        if missing := await self._fetch(part, begun, request.units):
            part.folded = pnode_pb2.RoundReply(missing=sorted(missing))
            return
        counted = [keys.peer_id_of(unit.public_key) for unit in request.units]
        counted_updates = {peer: part.updates[peer] for peer in counted}
        step, net = part.after_step + request.steps, begun.net
        try:
            states, invalid = await asyncio.to_thread(
                outer_step.apply_outer_step, net.graph, begun.start.states, counted_updates, step
            )
        except (MalformedError, UsageError) as error:
            # A refusal would take this host out of the vote, and leave it to the updates' authors.
            logger.warning("the updates of a round cannot be applied: %s", error)
            part.folded = pnode_pb2.RoundReply(missing=counted, invalid=counted)
            return
        if request.next_samples:
            # Storing and committing them takes a second or more.
            then = await asyncio.to_thread(begun.then, step, states)
            ahead = it.ahead = Part(step, foreseen=then)
            work = self._train_own(it, ahead, then, request.steps, request.next_samples)
            ahead.trains = self._do(ahead, work)
        refs = {
            vnode: await self._blobs.store(data, net.network_id, (), net.state_url, net.guard)
            for vnode, data in states.items()
        }
        part.stored += [ref.digest for ref in refs.values()]
        part.folded = pnode_pb2.RoundReply(states=refs, invalid=sorted(invalid))
