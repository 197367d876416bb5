"""A trusted node's outer steps, and the copies of their states on the other trusted nodes.

States have 8 or 12 bytes per value, with the optimizer's. Large ones stay on the disk, and are read
one VNode at a time. A small adapter's stay in memory, and are written only for a commit. They are
not uploaded to a trusted node that trains the network: it repeats the aggregator's outer step from
the mean of the updates, which has one byte.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from p2pnet.base import keys
from p2pnet.base.driver import TaskSet
from p2pnet.base.tasks import for_each
from p2pnet.compute.state import StateFile
from p2pnet.errors import MalformedError, P2PNetError, RefusedError, UsageError
from p2pnet.graph.round_needs import IN_MEMORY_MAX, in_memory_bytes
from p2pnet.hops.refusals import BUSY, FAILED, clip
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm.outer_step import trained
from p2pnet.rounds.community.member.weights import RoundWeights
from p2pnet.rounds.host.round_trainer import RoundTrainer
from p2pnet.rounds.host.starting_point import StartingPoint
from p2pnet.rounds.host.worker_updates import HeldUpdates, WorkerUpdates
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.pnode_pb2 import RoundReply, RoundRequest, RoundStart

logger = logging.getLogger(__name__)

COPIED_AT_ONCE = 8  # states, each of which waits for its copies


class Aggregator:
    """One network's outer steps. Runs on the gRPC thread. Methods raise P2PNetError.

    Their argument `job` is any starting point of the current job.
    """

    def __init__(
        self, trainer: RoundTrainer, weights: RoundWeights, blobs: BlobService, tasks: TaskSet
    ) -> None:
        self._trainer, self._weights, self._blobs = trainer, weights, blobs
        self._updates = WorkerUpdates(blobs, tasks, is_verified=True)
        self._made: dict[bytes, StartingPoint] = {}  # by digest, the last one last
        self._in_memory: dict[bytes, Mapping[str, bytes]] = {}  # the states of those not stored
        self._unfinished: dict[str, BlobRef] = {}  # the states of the outer step in progress

    def follow(self, listed: Sequence[RoundStart]) -> None:
        """Forgets the results that are committed or discarded, except for the last one."""
        needed = {start.digest for start in listed if not start.is_settled or start == listed[-1]}
        for digest in list(self._made)[:-1]:
            if digest not in needed:
                del self._made[digest]
                self._in_memory.pop(digest, None)

    def digests(self) -> Iterator[bytes]:
        """The states that were made here, and may still be needed."""
        for refs in (self._unfinished, *map(_trained_refs, self._made.values())):
            yield from (ref.digest for ref in refs.values())

    async def find(self, job: StartingPoint, digest: bytes) -> StartingPoint | None:
        """The starting point with this digest, if it was made here or is a recent commit."""
        if digest in self._made:
            return replace(self._made[digest], net=job.net)
        history = await self._trainer.log.history()
        for commit in history.commits.commits:
            if rounds.start_digest_in(history, commit) == digest:
                return await self._trainer.load(history, commit)
        return None

    async def outer_step(self, point: StartingPoint, request: RoundRequest) -> RoundReply:
        """Applies the outer step to the updates that count, which are held here.

        The weights that `point` has in memory only tell their shapes.
        """
        held = HeldUpdates()
        counted = [keys.peer_id_of(report.public_key) for report in request.reports]
        step = request.new_step or point.start.step + request.steps
        try:
            if missing := await self._updates.fetch(held, point, request.reports):
                return RoundReply(missing=sorted(missing))
            async with self._updates.outer_step(held, point, counted, step) as outer:
                made = await self._make(point, step, outer.apply)
        except (MalformedError, UsageError) as error:
            logger.warning("the updates of a round cannot be applied: %s", error)
            return RoundReply(missing=counted, invalid=counted)
        finally:
            held.cancel()
        made = made.at(step, made.digest, self._in_memory.get(made.digest, {}))
        start = await self._weights.publish(made, point.digest, outer)
        tokens = await self._trainer.sample_lengths(point, request.upcoming)
        return RoundReply(start=start, invalid=sorted(outer.invalid), upcoming_tokens=tokens)

    async def copy(self, job: StartingPoint, request: RoundRequest) -> RoundReply:
        """Has the states of a round stored here, and on the trusted nodes that a request names."""
        if request.commit not in self._made:
            await self._catch_up(job, request.commit)
        made = await self._store(replace(self._made[request.commit], net=job.net))
        return RoundReply(states=await self._upload(made, request))

    async def _make(
        self, point: StartingPoint, step: int, apply: Callable[[str, bytes], bytes]
    ) -> StartingPoint:
        """Changes the state of each VNode by `apply`."""
        if in_memory_bytes(point.net.graph):
            made = await self._make_in_memory(point, step, apply)
        else:
            made = await self._make_on_disk(point, step, apply)
        self._made.pop(made.digest, None)
        self._made[made.digest] = made
        return made

    async def _make_in_memory(
        self, point: StartingPoint, step: int, apply: Callable[[str, bytes], bytes]
    ) -> StartingPoint:
        old = self._in_memory.get(point.digest)
        old = old or (await self._trainer.with_states(point)).start.states
        # The network's own reservation covers only the states before and after this step.
        has_room = self._trainer.reserve_states(in_memory_bytes(point.net.graph))
        while len(self._in_memory) >= (IN_MEMORY_MAX if has_room else 1):
            await self._store(self._made[next(iter(self._in_memory))])
        made = await asyncio.to_thread(
            lambda: point.next_point(step, {vnode: apply(vnode, old[vnode]) for vnode in old})
        )
        self._in_memory[made.digest] = made.start.states
        return made.at(step, made.digest, {})

    async def _store(self, made: StartingPoint) -> StartingPoint:
        """Moves a result's states to the disk, if they are in memory."""
        net, states = made.net, self._in_memory.get(made.digest, {})
        stored: dict[bytes, BlobRef] = {}  # by digest, since VNodes without tensors share a state
        for vnode, state in states.items():
            if (digest := made.refs[vnode].digest) not in stored:
                stored[digest] = await self._blobs.store(
                    state, net.network_id, (), net.state_url, net.guard
                )
        made = made.with_refs(made.start.step, {v: stored[made.refs[v].digest] for v in states})
        if self._in_memory.pop(made.digest, None) is not None:
            self._made[made.digest] = made
        return made

    async def _make_on_disk(
        self, point: StartingPoint, step: int, apply: Callable[[str, bytes], bytes]
    ) -> StartingPoint:
        net, blobs = point.net, self._blobs
        refs = self._unfinished = {}
        empty: dict[bytes, BlobRef] = {}  # VNodes without tensors, as residual sums, share a state
        for vnode, ref in _trained_refs(point).items():
            if ref.digest in empty:
                refs[vnode] = empty[ref.digest]
                continue
            state = await blobs.fetch(ref, net.network_id, net.state_url, net.guard)
            state = await asyncio.to_thread(apply, vnode, state)
            refs[vnode] = await blobs.store(state, net.network_id, (), net.state_url, net.guard)
            if not net.graph.node(vnode).state_bytes:
                empty[ref.digest] = refs[vnode]
        return point.with_refs(step, refs)

    async def _catch_up(self, job: StartingPoint, digest: bytes) -> None:
        """Repeats the outer steps from states on this disk, or else from the last commit."""
        starts, missed = self._weights.starts, list[RoundStart]()
        route: tuple[StartingPoint, list[RoundStart]] | None = None
        while digest in starts and starts[digest].HasField("mean"):
            missed = [starts[digest], *missed]
            digest = starts[digest].previous
            if (point := await self.find(job, digest)) is None:
                continue
            if digest in self._made or await self._is_on_disk(point):
                route = point, missed
                break
            route = route or (point, missed)
        if route is None:
            raise RefusedError("this peer has lost the result of a round", code=FAILED)
        point, missed = route
        for start in missed:
            point = await self._repeat(point, start)

    async def _is_on_disk(self, point: StartingPoint) -> bool:
        for ref in _trained_refs(point).values():
            if not await self._blobs.adopt(ref, point.net.network_id):
                return False
        return True

    async def _repeat(self, point: StartingPoint, result: RoundStart) -> StartingPoint:
        """Repeats the outer step that has led from `point` to `result` on the aggregator."""
        net = point.net
        optimizer = point.outer_optimizer(result.step, is_gradient=result.is_gradient)
        optimizer = replace(optimizer, is_single=result.is_single)
        await self._blobs.hold(result.mean, net.network_id, net.guard)
        with await self._blobs.open(result.mean, net.network_id, net.guard) as file:
            mean = await asyncio.to_thread(StateFile, file)

            def apply(vnode: str, state: bytes) -> bytes:
                return optimizer.apply(vnode, state, mean.tensor)[0]

            made = await self._make(point, result.step, apply)
        if made.digest != result.digest:
            why = "its outer step differs from the aggregator's: test both machines' memory"
            raise RefusedError(why, code=FAILED)
        return made

    async def _upload(self, made: StartingPoint, request: RoundRequest) -> dict[str, BlobRef]:
        """Copies states to `request.copy_to`, and returns them with their holders.

        Raises:
            RefusedError: no other node has them (code BUSY), which a retry may change.
        """
        net, blobs, refs = made.net, self._blobs, _trained_refs(made)
        copy_to = [peer for peer in request.copy_to if peer in self._trainer.trusted]

        async def upload(vnode: str) -> None:
            state = await blobs.fetch(refs[vnode], net.network_id, net.state_url, net.guard)
            refs[vnode] = await blobs.store(
                state, net.network_id, copy_to, net.state_url, net.guard
            )

        try:
            await for_each(list(refs) if copy_to else (), upload, COPIED_AT_ONCE)
        except P2PNetError as error:
            if not request.held_by:
                raise RefusedError(clip(str(error)), code=BUSY) from None
            logger.info("some trusted nodes get no copy of a round: %s", error)
        others = () if net.state_url else request.held_by
        return {
            vnode: BlobRef(
                digest=ref.digest, size_bytes=ref.size_bytes, holders=[*ref.holders, *others]
            )
            for vnode, ref in refs.items()
        }


def _trained_refs(point: StartingPoint) -> dict[str, BlobRef]:
    return {vnode: point.refs[vnode] for vnode in trained(point.net.graph)}
