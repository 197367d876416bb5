"""Loads a network's job on this host, and runs its inner loops: the host's own, and replays."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from importlib import metadata

from p2pnet.base import clock, keys, source_code
from p2pnet.base.units import CPU
from p2pnet.compute.weights.disk_state import DamagedStateError
from p2pnet.data.job_packs import job_pack_tokens
from p2pnet.errors import NotFoundError, P2PNetError, RefusedError, UsageError
from p2pnet.graph.streaming import streamed_vnodes
from p2pnet.graph.training_mode import mode_of
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import BAD_REQUEST, BUSY, CLOSED, FAILED, NOT_GRANTED, clip, refused
from p2pnet.log.entries import FINGERPRINT_CHARS_MAX
from p2pnet.log.history import History
from p2pnet.log.jobs import GRPO, Job, has_own_loss
from p2pnet.log.network_log import Log
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm import outer_step
from p2pnet.rounds.algorithm.assignments import Assignment, ranges_of
from p2pnet.rounds.algorithm.inner_loop import InnerLoop, Progress, RoundStart
from p2pnet.rounds.host.round_memory import reserve_inner_loop, reserve_on_gpu
from p2pnet.rounds.host.starting_point import StartingPoint
from p2pnet.rounds.host.worker_data import WorkerData
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.hosting.admission import Offer
from p2pnet.vnode.hosting.device_choice import devices_with_room
from p2pnet.vnode.hosting.hosted_network import HostedNetwork
from p2pnet.vnode.hosting.loading import load_vnode, loading_order, reserve_kernels
from p2pnet.vnode.hosting.reservations import Reservations, Use
from p2pnet.vnode.hosting.streamed_loading import load_streamed
from p2pnet.vnode.training.objective import Objective
from p2pnet.vnode.training.stage_runner import StageRunner

logger = logging.getLogger(__name__)

FETCHED_AT_ONCE = 4
REPAIRS_MAX = 2  # of streamed weights, in one inner loop
PREEMPTED_S = 600.0  # for which a reply may be the reason that work is late


@cache
def _software() -> str:
    """Identifies the code that computes here. A fingerprint covers only a few of its operations."""
    return f"{source_code.pin()} {metadata.version('torch')}"[:FINGERPRINT_CHARS_MAX]


@dataclass(frozen=True, slots=True)
class _Reserved:
    """The job that memory is reserved for: its `longest` sample, and the `tokens` of a pack.

    With `is_float16`, the memory is enough only for a `GpuTrainer`.
    """

    offer: Offer
    job: log_pb2.JobBegin
    longest: int
    tokens: int
    on_disk: tuple[str, ...] = ()  # the VNodes whose weights stay there
    is_float16: bool = False


class RoundTrainer:
    """Trains one network on this host. Runs on the gRPC thread. Methods raise P2PNetError.

    Args:
        admit: validates the network of a log.
        evict: ends this host's part, because other work needs its memory.
        make_room: ends its part in another network, whose job seems over; False if there is none.
        trusted: the trusted nodes of a community's network; otherwise empty.

    Attributes:
        caller: the network's orchestrator; "" until a caller has proven to be it.
    """

    def __init__(
        self,
        network_id: str,
        swarm: Peers,
        blobs: BlobService,
        compute: ComputePool,
        memory: Reservations,
        log: Log,
        inner_loop: InnerLoop,
        admit: Callable[[History], Offer],
        evict: Callable[[], None],
        make_room: Callable[[], bool],
        trusted: tuple[str, ...],
    ) -> None:
        self.log, self.trusted, self.caller = log, trusted, ""
        self._swarm, self._blobs, self._compute, self._memory = swarm, blobs, compute, memory
        self._inner_loop, self._admit = inner_loop, admit
        self._evict, self._make_room = evict, make_room
        self._data = WorkerData(swarm, blobs, network_id, trusted)
        self._objective: tuple[bytes, Objective] | None = None  # with its job's statement
        self._reserved: _Reserved | None = None
        self._lock = asyncio.Lock()  # there is only memory for one inner loop

    @property
    def software(self) -> str:
        return _software() if self.trusted else ""

    @property
    def is_computing(self) -> bool:
        """Whether an inner loop is running."""
        return self._lock.locked()

    async def check_caller(self, caller: str) -> None:
        """Refuses callers other than the orchestrator, which could otherwise cancel its rounds."""
        if caller == self.caller:
            return
        try:
            history = await self.log.history()
        except P2PNetError as error:
            raise RefusedError(clip(str(error)), code=FAILED) from None
        if history.orchestrator != caller:
            raise RefusedError("the caller does not orchestrate that network", code=NOT_GRANTED)
        self.caller = caller

    async def open_job(self, after_step: int | None = None) -> tuple[History, StartingPoint]:
        """Reads the log, and `load`s its last commit, which must be that of `after_step`."""
        history = await self.log.history()
        commit, job = history.commit, history.job
        if history.closing is not None:
            raise RefusedError("the network's owner has closed it", code=CLOSED)
        if history.orchestrator != self.caller or history.genesis is None:
            raise RefusedError("the caller does not orchestrate that network", code=NOT_GRANTED)
        is_open = job is not None and job.end is None
        if commit is None or after_step not in (None, commit.step) or not is_open:
            raise RefusedError("this peer knows no such round of the network yet", code=BUSY)
        return history, await self.load(history, commit)

    async def load(self, history: History, commit: log_pb2.Commit) -> StartingPoint:
        """A commit as a starting point without states. Loads the data and frozen VNodes, once."""
        offer = self._admit(history)
        net = offer.network(0 if history.commit is None else int(history.commit.step))
        net.access_changed(history.access)
        job = log_pb2.JobBegin() if history.job is None else history.job.begin
        net.check_dataset(job)
        if self._reserved is None or job != self._reserved.job:
            longest = await self._data.longest(job) if net.graph.is_packed else 0
            tokens = job_pack_tokens(net.graph, job, longest)
            async with self._lock:
                await self._reserve(net, _Reserved(offer, job, longest, tokens))
        if net.graph.is_packed:  # its hosted VNodes reserve less, and anew in each term
            self._memory.protect_rounds(net.network_id)
        await self._data.prepare(net.graph, job)
        await self._load_frozen(net, commit.states)
        objective = await self._objective_of(net, history.job)
        start = RoundStart(net.graph, int(commit.step), {}, history.terms, objective)
        statements, digest = rounds.job_statements(history), rounds.start_digest_in(history, commit)
        return StartingPoint(net, start, job, dict(commit.states), statements, digest)

    async def _reserve(
        self, net: HostedNetwork, wanted: _Reserved, *, may_move: bool = False
    ) -> None:
        """Changes the reservation while no inner loop runs. `_load_frozen` must follow."""
        before, loop = self._reserved, self._inner_loop
        if self._compute.device != CPU:
            await self._compute.warm()
        # Within a job the device stays, since it sets the fingerprint.
        is_same_job = before is not None and before.job == wanted.job and not may_move
        devices = (loop.device,) if is_same_job else self._compute.devices
        if wanted.job.objective.kind == GRPO and CPU in devices:
            devices = (CPU,)  # only the CPU's kernels sample the same tokens on all machines
        given = self._memory, wanted.offer, wanted.job, wanted.tokens
        device, on_disk = devices[0], None
        if await loop.may_use_float16(net.graph, device):
            on_disk = reserve_on_gpu(*given, device, self._evict)
        is_float16 = on_disk is not None
        if on_disk is None:
            aggregates = not self.trusted or self._swarm.keypair.peer_id in self.trusted
            streams = reserve_inner_loop(
                *given, self._evict, self._make_room, aggregates=aggregates
            )
            on_disk = tuple(streamed_vnodes(net.graph)) if streams else ()
            await self._compute.warm()
            device = CPU if self._compute.device == CPU else self._place(net, devices)
        if device != loop.device or (before and before.on_disk != on_disk):
            await loop.move_to(device)
        self._reserved = replace(wanted, on_disk=on_disk, is_float16=is_float16)
        loop.pack_tokens = wanted.tokens

    async def _load_frozen(
        self, net: HostedNetwork, states: Mapping[str, common_pb2.BlobRef]
    ) -> None:
        async def load(runner: StageRunner, vnodes: Sequence[str]) -> None:
            if mode_of(net.graph).keeps_quantized:
                runner.kernels = reserve_kernels(self._memory, runner.device, net)
            on_disk: set[str] = set()
            if self._reserved and (wanted := self._reserved.on_disk):
                on_disk = await load_streamed(
                    self._compute, self._blobs, runner, net, states, wanted
                )
            for vnode in loading_order(net.graph, [v for v in vnodes if v not in on_disk]):
                await load_vnode(self._compute, self._blobs, runner, net, vnode, states.get(vnode))

        await self._inner_loop.load_frozen(net.graph, load)
        if self._reserved and self._reserved.is_float16 and self._inner_loop.backend is None:
            await self._reserve(net, self._reserved, may_move=True)  # it has failed its check
            await self._inner_loop.load_frozen(net.graph, load)

    def _place(self, net: HostedNetwork, devices: Sequence[str]) -> str:
        """On a node with a GPU, decides where a job trains."""
        device, *_ = devices_with_room(
            devices, self._memory, Use.ROUNDS, net.network_id, net.graph, net.graph.vnodes()
        )
        self._memory.place(device, Use.ROUNDS, net.network_id)
        return device

    def reserve_states(self, size_bytes: int) -> bool:
        """Reserves free memory for rounds' results. An eviction shows in the next call."""
        return self._memory.reserve(Use.STATES, self, size_bytes, evict=lambda: None)

    def release(self) -> None:
        """Frees the spare memory that training has used, because this host's part has ended."""
        self._inner_loop.release()
        self._memory.release(Use.STATES, self)

    async def _objective_of(self, net: HostedNetwork, job: Job | None) -> Objective | None:
        """Loads a job's objective, once. Raises UsageError if this machine cannot train it."""
        from p2pnet.language.objectives.loading import load_objective

        if job is None or not has_own_loss(job.begin):
            self._objective = None
            return None
        if self._objective is None or self._objective[0] != job.signed.payload:
            data = WorkerData(self._swarm, self._blobs, net.network_id, self.trusted)
            reference = None
            if job.reference is not None:
                reference = await self._fetch_trained(net, job.reference.states)
            loaded = await load_objective(net.graph, job.begin, reference, data.whole)
            await self._inner_loop.check(loaded)
            self._objective = job.signed.payload, loaded
        return self._objective[1]

    async def with_states(self, point: StartingPoint) -> StartingPoint:
        """Adds the trained states to a starting point, from this disk or from their holders."""
        return point.at(
            point.start.step,
            point.digest,
            await self._fetch_trained(point.net, point.refs),
        )

    async def _fetch_trained(
        self, net: HostedNetwork, refs: Mapping[str, common_pb2.BlobRef]
    ) -> dict[str, bytes]:
        fetch_slots = asyncio.Semaphore(FETCHED_AT_ONCE)

        async def fetch(ref: common_pb2.BlobRef) -> bytes:
            async with fetch_slots:
                return await self._blobs.fetch(ref, net.network_id, net.state_url, net.guard)

        wanted = outer_step.trained(net.graph)
        distinct = {refs[vnode].digest: refs[vnode] for vnode in wanted}
        fetched = await asyncio.gather(*map(fetch, distinct.values()))
        states = dict(zip(distinct, fetched, strict=True))
        return {vnode: states[refs[vnode].digest] for vnode in wanted}

    async def train(
        self, point: StartingPoint, peer: str, assignment: Assignment, progress: Progress
    ) -> tuple[bytes, pnode_pb2.UpdateReport]:
        """Runs a peer's inner loop. Returns its update, and its report without that."""
        data = await self._data.load(point.net.graph, point.job, peer, assignment)
        async with self._lock:
            reserved = self._reserved
            assert reserved is not None  # `load` has made the starting point
            tokens = job_pack_tokens(
                point.net.graph, point.job, reserved.longest, assignment.samples
            )
            if tokens > reserved.tokens:
                await self._reserve(point.net, replace(reserved, tokens=tokens))
            await self._load_frozen(point.net, point.refs)
            run = partial(self._inner_loop.train, point.start, peer, data, assignment, progress)
            update, report = await self._with_repairs(point, progress, run)
        report.network_id, report.start_digest = point.net.network_id, point.digest
        report.software = self.software
        return update, report

    async def _with_repairs(
        self,
        point: StartingPoint,
        progress: Progress,
        run: Callable[[], Awaitable[tuple[bytes, pnode_pb2.UpdateReport]]],
    ) -> tuple[bytes, pnode_pb2.UpdateReport]:
        """Runs an inner loop, and starts over after fetching damaged weights again."""
        net = point.net
        for _ in range(REPAIRS_MAX):
            try:
                return await run()
            except DamagedStateError as error:
                logger.warning("%s, so it is fetched again", error)
            progress.steps, progress.step_share = 0, 0.0
            for vnode in filter(point.refs.__contains__, streamed_vnodes(net.graph)):
                await self._blobs.hold(point.refs[vnode], net.network_id, net.guard)  # verifies it
        return await run()

    async def sample_lengths(self, point: StartingPoint, positions: Sequence[int]) -> list[int]:
        """The tokens of the job's samples at these positions, with what its objective adds."""
        if not positions:
            return []
        lengths = await self._data.lengths(point.net.graph, point.job, ranges_of(positions))
        if (objective := point.start.objective) is None:
            return lengths
        added = await asyncio.to_thread(list, map(objective.added_tokens, positions))
        return [own + more for own, more in zip(lengths, added, strict=True)]

    async def publish(
        self,
        point: StartingPoint,
        report: pnode_pb2.UpdateReport,
        update: bytes,
        stored: list[bytes],
    ) -> common_pb2.Signed:
        """Stores a report's update, adds its digest to `stored`, and signs the report."""
        ref = await self._blobs.store(update, point.net.network_id, (), "", point.net.guard)
        stored.append(ref.digest)
        report.update.CopyFrom(ref)
        return self.sign(report)

    def sign(self, report: pnode_pb2.UpdateReport) -> common_pb2.Signed:
        """Signs the result of an inner loop."""
        return self._swarm.keypair.sign(
            keys.ROUND_UPDATE, report.SerializeToString(deterministic=True)
        )

    def reply(self, progress: Progress) -> pnode_pb2.RoundReply:
        """A reply with the progress of this host's inner loop."""
        return pnode_pb2.RoundReply(
            steps=progress.steps,
            micro_batches=progress.micro_batches,
            step_share=progress.step_share,
            seconds=progress.seconds,
            fixed_seconds=progress.fixed_s,
            fingerprint=self._inner_loop.fingerprint,
            software=self.software,
            preempted=clock.now() < self._compute.preempted_at + PREEMPTED_S,
        )


async def refusal_of(work: Awaitable[object]) -> RefusedError | None:
    """Awaits work on a round. If that fails, returns what the orchestrator should be told."""
    try:
        await work
    except NotFoundError as error:  # a state or dataset whose holders may come back
        return refused(error)
    except (MemoryError, OSError) as error:  # the job waits until this machine has room again
        return RefusedError(clip(f"{type(error).__name__}: {error}"), code=FAILED)
    except UsageError as error:  # the job's own fault, which no retry cures
        return RefusedError(clip(str(error)), code=BAD_REQUEST)
    except P2PNetError as error:
        return refused(error)
    except Exception as error:  # from torch, probably
        logger.exception("a round failed here")
        return RefusedError(clip(f"{type(error).__name__}: {error}"), code=BAD_REQUEST)
    return None
