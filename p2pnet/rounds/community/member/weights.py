"""The weights that rounds start from: publishes, fetches and loads them.

The aggregator publishes a `RoundStart` after every outer step. A peer that has the weights before
that step fetches only its delta, and then serves the new weights to those that are further behind.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator, Sequence
from itertools import pairwise

from p2pnet.base.keys import sha256
from p2pnet.compute.state import encode_state, view_state
from p2pnet.errors import MalformedError, P2PNetError
from p2pnet.hops.tensors import Array
from p2pnet.rounds.algorithm import outer_step
from p2pnet.rounds.host.starting_point import StartingPoint
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.vnode.hosting.hosted_network import HostedNetwork

logger = logging.getLogger(__name__)

GROUP_BYTES = 256 << 20  # VNodes share a blob up to this size
_FRESH_BYTES_MAX = 16 << 20  # new weights up to this size stay in memory until they are first used


class RoundWeights:
    """One network's starting weights on this disk.

    Runs on the gRPC thread. Methods raise P2PNetError.

    Attributes:
        starts: by digest, those that the orchestrator lists, and the one last published here.
    """

    def __init__(self, blobs: BlobService) -> None:
        self.starts: dict[bytes, pnode_pb2.RoundStart] = {}
        self._blobs = blobs
        self._published: list[pnode_pb2.RoundStart] = []
        self._held: set[bytes] = set()  # the digests of those that are on this disk
        self._fetching = asyncio.Lock()
        self._fresh: dict[bytes, bytes] = {}  # the blob that was stored last, by its digest

    def follow(self, listed: Sequence[pnode_pb2.RoundStart]) -> None:
        """Takes the orchestrator's list, and forgets all other weights."""
        self.starts = {start.digest: start for start in (*self._published, *listed)}
        self._held &= self.starts.keys()

    @property
    def newest(self) -> bytes:
        """The digest of the latest weights on this disk; empty if there are none."""
        held = (start for start in self.starts.values() if start.digest in self._held)
        return max(held, key=lambda start: start.step, default=pnode_pb2.RoundStart()).digest

    def digests(self) -> Iterator[bytes]:
        """The digests of the blobs that `starts` refers to."""
        for start in self.starts.values():
            refs = (*start.weights, start.delta, start.mean)
            yield from (ref.digest for ref in refs if ref.digest)

    async def publish(
        self,
        point: StartingPoint,
        previous: bytes = b"",
        outer: outer_step.OuterStep | None = None,
    ) -> pnode_pb2.RoundStart:
        """Stores the weights of a starting point, and what leads to them from `previous`.

        It empties the delta and the mean of `outer`, to free their memory.
        """
        start = pnode_pb2.RoundStart(step=point.start.step, digest=point.digest, previous=previous)
        self._published, self.starts[start.digest] = [start], start  # so that its blobs stay

        async def store(tensors: dict[str, Array]) -> common_pb2.BlobRef:
            data = await asyncio.to_thread(encode_state, tensors, start.step)
            tensors.clear()
            return await self._store(point.net, data)

        if outer is not None:
            start.is_gradient = outer.optimizer.takes_gradients
            start.is_single = outer.optimizer.is_single
            start.delta.CopyFrom(await store(outer.delta))
            if outer.mean:
                start.mean.CopyFrom(await store(outer.mean))
        async for group in self._groups(point):
            start.weights.append(await store(group))
        self._held.add(start.digest)
        return start

    async def _groups(self, point: StartingPoint) -> AsyncIterator[dict[str, Array]]:
        """Reads the weights of some VNodes at a time from their states, in memory or stored."""
        net, group, size_bytes = point.net, dict[str, Array](), 0
        for vnode in sorted(outer_step.trained(net.graph)):
            if not net.graph.node(vnode).state_bytes:
                continue
            if vnode in point.start.states:
                own = outer_step.weights_in(vnode, point.start.states[vnode])
            else:
                state = await self._blobs.fetch(
                    point.refs[vnode], net.network_id, net.state_url, net.guard
                )
                own = await asyncio.to_thread(_copied_weights, vnode, state)
            own_bytes = sum(array.nbytes for array in own.values())
            if group and size_bytes + own_bytes > GROUP_BYTES:
                yield group
                group, size_bytes = {}, 0
            group |= own
            size_bytes += own_bytes
        yield group

    async def hold(self, net: HostedNetwork, start_digest: bytes) -> pnode_pb2.RoundStart:
        """Brings the weights with this digest to this disk, by deltas if it can."""
        if start_digest not in self._held:
            async with self._fetching:
                await self._fetch(net, self._start(start_digest))
        return self._start(start_digest)

    async def load(self, job: StartingPoint, start_digest: bytes) -> StartingPoint:
        """The job's starting point with this digest, with its weights in memory."""
        start = await self.hold(job.net, start_digest)
        states: dict[str, dict[str, Array]] = {
            vnode: {} for vnode in outer_step.trained(job.net.graph)
        }
        for ref in start.weights:
            for key, array in view_state(await self._read(job.net, ref))[0].items():
                vnode, _, name = key.partition("/")
                states.setdefault(vnode, {})[name] = array
        encoded = await asyncio.to_thread(
            lambda: {vnode: encode_state(tensors, 0) for vnode, tensors in states.items()}
        )
        return job.at(int(start.step), start_digest, encoded)

    def _start(self, start_digest: bytes) -> pnode_pb2.RoundStart:
        if start_digest not in self.starts:
            raise MalformedError("the inner loop starts from unknown weights")
        return self.starts[start_digest]

    async def _fetch(self, net: HostedNetwork, start: pnode_pb2.RoundStart) -> None:
        chain = [start]
        while chain[0].digest not in self._held and chain[0].previous in self.starts:
            chain.insert(0, self.starts[chain[0].previous])
        try:
            if chain[0].digest in self._held:
                for before, after in pairwise(chain):
                    await self._apply(net, before, after)
        except P2PNetError as error:
            logger.info("fetching all weights, since a delta cannot be applied: %s", error)
        if start.digest not in self._held:
            for ref in start.weights:
                await self._blobs.hold(ref, net.network_id, net.guard)
        self._held.add(start.digest)

    async def _apply(
        self, net: HostedNetwork, before: pnode_pb2.RoundStart, after: pnode_pb2.RoundStart
    ) -> None:
        def applied(old: bytes, wanted: common_pb2.BlobRef) -> bytes:
            new = encode_state(outer_step.apply_delta(view_state(old)[0], delta), after.step)
            if sha256(new) != wanted.digest:
                raise MalformedError("it leads to other weights on this machine")
            return new

        delta = await self._read(net, after.delta)
        for old, new in zip(before.weights, after.weights, strict=True):
            await self._store(
                net, await asyncio.to_thread(applied, await self._read(net, old), new), new.digest
            )
        self._held.add(after.digest)

    async def _read(self, net: HostedNetwork, ref: common_pb2.BlobRef) -> bytes:
        fresh = self._fresh.pop(ref.digest, None)  # from the disk, it would be hashed again
        return fresh or await self._blobs.fetch(ref, net.network_id, "", net.guard)

    async def _store(
        self, net: HostedNetwork, data: bytes, digest: bytes = b""
    ) -> common_pb2.BlobRef:
        ref = await self._blobs.store(data, net.network_id, (), "", net.guard, digest)
        self._fresh = {ref.digest: data} if len(data) <= _FRESH_BYTES_MAX else {}
        return ref


def _copied_weights(vnode: str, state: bytes) -> dict[str, Array]:
    """A state's weights, named `VNODE/NAME`. They are copies, which do not keep it in memory."""
    return {key: each.copy() for key, each in outer_step.weights_in(vnode, state).items()}
