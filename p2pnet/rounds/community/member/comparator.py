"""The aggregator's side of verification: holds peers' updates, and compares them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Container, Sequence

from p2pnet.base import keys
from p2pnet.base.driver import TaskSet
from p2pnet.base.keys import short
from p2pnet.errors import P2PNetError, RemoteError, ResourceError
from p2pnet.hops.refusals import clip
from p2pnet.rounds.algorithm import outer_step, update_comparison
from p2pnet.rounds.community.member.sketches import sketch_of
from p2pnet.rounds.host.starting_point import StartingPoint
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, pnode_pb2

logger = logging.getLogger(__name__)

HEADER_BYTES = 64 << 10  # by which an update may be larger than the states that it changes


class UpdateComparator:
    """Runs one network's inspections. Runs on the gRPC thread.

    All downloads run at once, to the disk, so that a slow peer delays no other.

    Args:
        like: given the digest of starting weights, returns any weights of the same shapes.
        stored_for: given that digest, returns the list of the updates that are kept for it.
    """

    def __init__(
        self,
        blobs: BlobService,
        tasks: TaskSet,
        like: Callable[[bytes], Awaitable[StartingPoint]],
        stored_for: Callable[[bytes], list[bytes]],
    ) -> None:
        self._blobs, self._tasks, self._like, self._stored_for = blobs, tasks, like, stored_for
        self._work: dict[bytes, asyncio.Task[None]] = {}
        self._found: dict[bytes, pnode_pb2.Inspected] = {}
        self._reading = asyncio.Lock()  # so that at most two updates are in memory

    @property
    def under_way(self) -> list[asyncio.Task[None]]:
        """The tasks of the unfinished inspections."""
        return [task for task in self._work.values() if not task.done()]

    def start(self, wanted: Sequence[pnode_pb2.Inspection]) -> None:
        """Starts the new inspections, and forgets others."""
        asked = {_key(each): each for each in wanted}
        self.cancel(but=asked)
        for key, each in asked.items():
            if key not in self._work:
                self._work[key] = self._tasks.spawn(self._inspect(each))

    def cancel(self, but: Container[bytes] = ()) -> None:
        for key in [key for key in self._work if key not in but]:
            self._work.pop(key).cancel()
            self._found.pop(key, None)

    def results(self, wanted: Sequence[pnode_pb2.Inspection]) -> list[pnode_pb2.Inspected]:
        """The outcomes of those that are done."""
        results = []
        for index, each in enumerate(wanted):
            if (found := self._found.get(_key(each))) is not None:
                results.append(pnode_pb2.Inspected(index=index))
                results[-1].MergeFrom(found)
        return results

    async def _inspect(self, asked: pnode_pb2.Inspection) -> None:
        try:
            found = await self._fetch_and_compare(asked)
        except P2PNetError as error:
            found = pnode_pb2.Inspected(problem=clip(str(error)))
        self._found[_key(asked)] = found

    async def _fetch_and_compare(self, asked: pnode_pb2.Inspection) -> pnode_pb2.Inspected:
        """Raises P2PNetError only for failures that are not the fault of the update's signer."""
        async with self._reading:
            point = await self._like(
                pnode_pb2.UpdateReport.FromString(asked.report.payload).start_digest
            )
        graph, states = point.start.graph, point.start.states
        try:
            ref = await self._hold(asked.report, point)
        except RemoteError as error:
            return _undelivered(asked.report, error)
        reference = (
            await self._hold(asked.reference, point) if asked.HasField("reference") else None
        )
        async with self._reading:
            theirs = await self._read(ref, point)
            try:
                if reference is None and asked.sketch:  # decoding it for that checks it too
                    changes = outer_step.parameter_changes(graph, states, theirs)
                    sketch = await asyncio.to_thread(sketch_of, changes)
                    return pnode_pb2.Inspected(held=True, sketch=sketch)
                await asyncio.to_thread(outer_step.check_update, graph, states, theirs)
            except P2PNetError as error:
                return _undelivered(asked.report, error)
            if reference is None:
                return pnode_pb2.Inspected(held=True)
            ours = await self._read(reference, point)
            tolerance = update_comparison.COMMUNITY_DISTANCE_MAX
            is_near = await asyncio.to_thread(
                update_comparison.is_near, graph, states, ours, theirs, tolerance
            )
        return pnode_pb2.Inspected(held=True, near=is_near)

    async def _hold(self, signed: common_pb2.Signed, point: StartingPoint) -> common_pb2.BlobRef:
        """Fetches a report's update from its signer, whatever size and holders it states."""
        net, most = (
            point.net,
            sum(map(len, point.start.states.values())) + HEADER_BYTES,
        )
        report = pnode_pb2.UpdateReport.FromString(signed.payload)
        digest = report.update.digest
        holders = [keys.peer_id_of(signed.public_key)]
        ref = common_pb2.BlobRef(digest=digest, size_bytes=most, holders=holders)
        await self._blobs.hold(ref, net.network_id, net.guard, bytes_max=most)
        if not await self._blobs.adopt(ref, net.network_id):
            raise ResourceError("its disk or its quota is full")
        self._stored_for(report.start_digest).append(digest)
        return common_pb2.BlobRef(digest=digest)

    async def _read(self, ref: common_pb2.BlobRef, point: StartingPoint) -> bytes:
        return await self._blobs.fetch(ref, point.net.network_id, "", point.net.guard)


def _undelivered(signed: common_pb2.Signed, error: P2PNetError) -> pnode_pb2.Inspected:
    peer = keys.peer_id_of(signed.public_key)
    logger.info("peer %s does not deliver a usable update: %s", short(peer), error)
    return pnode_pb2.Inspected(held=False)


def _key(inspection: pnode_pb2.Inspection) -> bytes:
    return inspection.report.signature + inspection.reference.signature
